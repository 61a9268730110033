// The view `#/nodes`: the faults that the mirrors' self-test, the doctor, has found, and a table of the nodes.
//
// The API's `NodeList` has all nodes, so the browser does the searching. A `node` is one of its `NodeInfo`s
// (app/admin/documents.py), whose name is `node.node`.

import { clusterResource } from "./api.js";
import { capitalize, formatBytes, formatCount, formatNames, formatNumber, formatRoughDuration } from "./format.js";
import { groupBy, sorted, unique } from "./lists.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import {
  breakable, colourKey, dash, filterButton, findingItem, icon, messageCard, nodeLink, rowLimit, searchField, searchText,
  showMoreFooter, withInlineCode,
} from "./widgets.js";

/** The values of `NodeState` that a mirror reports, the worst first. `tone` selects the icon and its colour. */
export const NODE_STATES = {
  failed: { label: "Failed", tone: "error" },
  unreachable: { label: "Unreachable", tone: "error" },
  unhealthy: { label: "Unhealthy", tone: "error" },
  stopped: { label: "Stopped", tone: "warning" },
  warning: { label: "Warning", tone: "warning" },
  other_version: { label: "Other version", tone: "notice" },
  left_out: { label: "Left out", tone: "notice" },
  pending: { label: "Pending", tone: "waiting" },
  healthy: { label: "Healthy", tone: "good" },
};
const SEVERITY_ORDER = ["error", "warning", "notice"];
/** A fault lists at most this many of its occurrences, unless the view shows a single node. */
const MAX_OCCURRENCES = 3;

export const nodeListResource = clusterResource("nodes", {}, { intervalS: 2 });

export const nodesView = {
  title: "Nodes",
  resources: () => ({ nodeList: nodeListResource }),
  render({ nodeList }, route) {
    const matching = nodeList.nodes.filter((node) => matchesSearch(node, searchText(route)));
    const notHealthy = matching.filter((node) => node.state !== "healthy");
    const shown = route.params.has("unhealthy") ? notHealthy : matching;

    let countText = formatNumber(shown.length);
    if (shown.length < nodeList.nodes.length) countText += ` of ${formatNumber(nodeList.nodes.length)}`;

    const search = searchField(route, "Search by name, zone or finding");
    const filter = filterButton(route, "unhealthy", html`Not healthy <b>${formatNumber(notHealthy.length)}</b>`);
    return html`
      <div class="heading">
        <h1>Nodes</h1><span class="muted">${countText}</span>
        <div class="tools">${search}${filter}</div>
      </div>
      ${faultList(shown)}
      ${shown.length ? nodeTable(shown, nodeList, route) : noNodesMessage(matching)}
    `;
  },
};

/** A node whose mirror does not respond reports no findings. The mirror that we ask has one for it instead. */
function findingsOf(node) {
  return node.problem_finding ? [node.problem_finding, ...node.findings] : node.findings;
}

/** A text in quotes is a node's whole name. */
function matchesSearch(node, text) {
  if (text.startsWith('"')) return `"${node.node}"` === text;

  const findingNames = findingsOf(node).map((finding) => finding.name);
  const fields = [node.node, node.host, node.zone, ...findingNames];
  return fields.some((field) => field.toLowerCase().includes(text.toLowerCase()));
}

function noNodesMessage(matchingNodes) {
  const title = matchingNodes.length ? "All these nodes are healthy" : "No node matches";
  return messageCard(title, "Change the search or the filter to see more.");
}

// -- the findings --

/** Many nodes may find the same fault. Each fault is shown once, with its *occurrences*: `{ nodeName, finding }`. */
function faultList(nodes) {
  const occurrences = nodes.flatMap((node) => findingsOf(node).map((finding) => ({ nodeName: node.node, finding })));
  if (!occurrences.length) return nothing;

  // The first finding of each name stands for its fault, and gives it its severity, meaning and fix.
  const occurrencesByName = groupBy(occurrences, ({ finding }) => finding.name);
  const faults = [...occurrencesByName.values()].map((group) => group[0].finding);
  const worstFirst = sorted(faults, (a, b) => SEVERITY_ORDER.indexOf(a.severity) - SEVERITY_ORDER.indexOf(b.severity));

  const maxShown = nodes.length > 1 ? MAX_OCCURRENCES : Infinity;
  const faultItem = (fault) => findingItem(fault, occurrenceList(occurrencesByName.get(fault.name), maxShown));
  return html`
    <h2 class="visually-hidden">What the doctor has found</h2>
    <ul class="card findings">${repeat(worstFirst, (fault) => fault.name, faultItem)}</ul>
  `;
}

function occurrenceList(occurrences, maxShown) {
  const items = occurrences.slice(0, maxShown).map(occurrenceItem);

  const hiddenCount = occurrences.length - items.length;
  if (hiddenCount) {
    const searchUrl = `#/nodes?q=${encodeURIComponent(occurrences[0].finding.name)}`;
    items.push(html`<li><a href=${searchUrl}>and ${formatNumber(hiddenCount)} more</a></li>`);
  }
  return html`<ul class="occurrences">${items}</ul>`;
}

/** A node may find a fault of other nodes, which `about` then names. */
function occurrenceItem({ nodeName, finding }) {
  const text = finding.about.length ? `about ${formatNames(finding.about)}: ${finding.what}` : finding.what;
  return html`<li>${nodeLink(nodeName)}: ${withInlineCode(text)}</li>`;
}

// -- the table --

function nodeTable(nodes, nodeList, route) {
  const shownNodes = nodes.slice(0, rowLimit(route));
  const rows = repeat(shownNodes, (node) => `${node.node} ${node.host}`, (node) => nodeRow(node, nodeList));
  return html`
    <div class="card">
      <table>
        <thead><tr>
          <th>Node</th>
          <th class="width-m">State</th>
          <th class="wide-up width-l">Address and zone</th>
          <th class="wide-up width-version">Version</th>
          <th class="numeric medium-up width-m">${colourKey("peers", "From peers")}</th>
          <th class="numeric medium-up width-m">${colourKey("registry", "From registries")}</th>
          <th class="numeric medium-up width-s">To peers</th>
        </tr></thead>
        <tbody>${rows}</tbody>
      </table>
      ${showMoreFooter(route, nodes.length)}
    </div>
    <p class="note">The bytes are those of the last ${formatRoughDuration(nodeList.now_at - nodeList.since_at)}.</p>
  `;
}

/** A node that has sent no report has no traffic, version or start time. */
function nodeRow(node, nodeList) {
  const { label, tone } = NODE_STATES[node.state];
  const { traffic } = node;
  const zone = node.zone ? html` <span class="muted">${node.zone}</span>` : nothing;
  return html`
    <tr>
      <td class="main">
        <strong>${breakable(node.node)}</strong>
        ${node.node === nodeList.node ? html`<span class="tag">this node</span>` : nothing}
        ${node.pulling ? html`<span class="tag active">${formatCount(node.pulling, "pull")}</span>` : nothing}
        ${traffic ? narrowScreenTraffic(traffic) : nothing}
        ${problemLine(node)}
      </td>
      <td><span class="status ${tone}">${icon(tone)}${label}</span></td>
      <td class="wide-up ellipsis">${node.host}${zone}</td>
      <td class="wide-up version">${node.version ?? dash} ${uptime(node, nodeList.now_at)}</td>
      <td class="numeric medium-up">${traffic ? formatBytes(traffic.from_peers) : dash}</td>
      <td class="numeric medium-up">${traffic ? formatBytes(traffic.from_registries) : dash}</td>
      <td class="numeric medium-up">${traffic ? formatBytes(traffic.to_peers) : dash}</td>
    </tr>
  `;
}

/** A narrow screen hides the columns of the traffic, and shows this instead. */
function narrowScreenTraffic(traffic) {
  const fromPeers = colourKey("peers", formatBytes(traffic.from_peers));
  const fromRegistries = colourKey("registry", formatBytes(traffic.from_registries));
  return html`<small class="narrow sources">${fromPeers}${fromRegistries}</small>`;
}

/** Says what is wrong with the node itself. Its findings about other nodes don't count. */
function problemLine(node) {
  const ownFindings = node.findings.filter((finding) => !finding.about.length);
  const problems = unique(ownFindings.map((finding) => finding.name));
  if (node.problem) problems.unshift(capitalize(node.problem));

  const text = problems.filter(Boolean).join(" · ");
  return text ? html`<small>${withInlineCode(text)}</small>` : nothing;
}

function uptime(node, nowAt) {
  if (!node.started_at) return nothing;
  return html`<span class="muted uptime">up ${formatRoughDuration(nowAt - node.started_at)}</span>`;
}
