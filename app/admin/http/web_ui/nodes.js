// The view of the nodes, with the doctor's findings.

import { needOfCluster } from "./api.js";
import { bytes, count, number, roughly, sentence, some } from "./format.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { dash, empty, finding, icon, key, more, nodeLink, prose, rows, search, toggle } from "./widgets.js";

/** The values of `NodeState`, the worst first. `kind` chooses colour and icon. */
export const STATES = {
  failed: { text: "Failed", kind: "error" },
  unreachable: { text: "Unreachable", kind: "error" },
  unhealthy: { text: "Unhealthy", kind: "error" },
  warning: { text: "Warning", kind: "warning" },
  other_version: { text: "Other version", kind: "notice" },
  left_out: { text: "Left out", kind: "notice" },
  pending: { text: "Pending", kind: "waiting" },
  healthy: { text: "Healthy", kind: "good" },
};
const SEVERITIES = ["error", "warning", "notice"];
/** A finding names at most this many nodes. */
const MAX_PLACES = 3;

export const needNodes = () => needOfCluster("nodes", 2);
export const isUnhealthy = (node) => !["healthy", "pending", "left_out"].includes(node.state);

export const nodes = {
  title: "Nodes",
  needs: () => ({ nodes: needNodes() }),
  render({ nodes: all }, route) {
    const text = (route.query.get("q") ?? "").trim().toLowerCase();
    const words = (node) => [node.node, node.host, node.zone, ...node.findings.map((each) => each.name)];
    const found = all.nodes.filter((node) => words(node).some((word) => word.toLowerCase().includes(text)));
    const unhealthy = found.filter((node) => node.state !== "healthy");
    const shown = route.query.has("unhealthy") ? unhealthy : found;
    return html`
      <div class="heading">
        <h1>Nodes</h1><span class="muted">${number(shown.length)}${shown.length < all.nodes.length ? ` of ${number(all.nodes.length)}` : ""}</span>
        <div class="tools">${search(route, "Search by name, zone or finding")}${toggle(route, "unhealthy", html`Not healthy <b>${number(unhealthy.length)}</b>`)}</div>
      </div>
      ${findings(shown)}
      ${shown.length ? table(shown, all, route) : empty(found.length ? "All these nodes are healthy" : "No node matches", "Change the search or the filter to see more.")}
    `;
  },
};

function table(shown, { node: asked, now_at, since_at }, route) {
  const row = (node) => {
    const { text, kind } = STATES[node.state];
    const traffic = (name) => (node.traffic ? bytes(node.traffic[name]) : dash);
    const own = node.findings.filter((each) => !each.about.length);
    const problem = [node.problem && sentence(node.problem), ...new Set(own.map((each) => each.name))].filter(Boolean).join(" · ");
    return html`
      <tr>
        <td class="main">
          <strong>${node.node}</strong>
          ${node.node === asked ? html`<span class="tag">this node</span>` : nothing}
          ${node.pulling ? html`<span class="tag active">${count(node.pulling, "pull")}</span>` : nothing}
          ${node.traffic ? html`<small class="narrow sources">${key("peers", traffic("from_peers"))}${key("registry", traffic("from_registries"))}</small>` : nothing}
          ${problem ? html`<small>${prose(problem)}</small>` : nothing}
        </td>
        <td><span class="status ${kind}">${icon(kind)}${text}</span></td>
        <td class="from-wide cut">${node.host}${node.zone ? html` <span class="muted">${node.zone}</span>` : nothing}</td>
        <td class="from-wide version">${node.version ?? dash} ${node.started_at ? html`<span class="muted uptime">up ${roughly(now_at - node.started_at)}</span>` : nothing}</td>
        <td class="figure from-medium">${traffic("from_peers")}</td>
        <td class="figure from-medium">${traffic("from_registries")}</td>
        <td class="figure from-medium">${traffic("to_peers")}</td>
      </tr>
    `;
  };
  return html`
    <div class="card">
      <table>
        <thead><tr>
          <th>Node</th><th class="w-m">State</th><th class="from-wide w-l">Address and zone</th><th class="from-wide w-version">Version</th>
          <th class="figure from-medium w-m">${key("peers", "From peers")}</th><th class="figure from-medium w-m">${key("registry", "From registries")}</th>
          <th class="figure from-medium w-s">To peers</th>
        </tr></thead>
        <tbody>${repeat(shown.slice(0, rows(route)), (node) => `${node.node} ${node.host}`, row)}</tbody>
      </table>
      ${more(route, shown.length)}
    </div>
    <p class="note">The bytes are those of the last ${roughly(now_at - since_at)}.</p>
  `;
}

/** Shows each kind of finding once, with the nodes that have it. */
function findings(shown) {
  const byName = new Map();
  for (const node of shown) {
    for (const each of node.findings) {
      if (!byName.has(each.name)) byName.set(each.name, { ...each, places: [] });
      byName.get(each.name).places.push([node.node, each.about.length ? `about ${some(each.about)}: ${each.what}` : each.what]);
    }
  }
  if (!byName.size) return nothing;
  const places = ({ name, places }) => html`
    <ul class="places">
      ${places.slice(0, shown.length > 1 ? MAX_PLACES : Infinity).map(([node, what]) => html`<li>${nodeLink(node)}: ${prose(what)}</li>`)}
      ${shown.length > 1 && places.length > MAX_PLACES
        ? html`<li><a href="#/nodes?q=${encodeURIComponent(name)}">and ${number(places.length - MAX_PLACES)} more</a></li>`
        : nothing}
    </ul>
  `;
  const sorted = [...byName.values()].sort((a, b) => SEVERITIES.indexOf(a.severity) - SEVERITIES.indexOf(b.severity));
  return html`
    <h2 class="hidden">What the doctor has found</h2>
    <ul class="card findings">${repeat(sorted, (each) => each.name, (each) => finding(each, places(each)))}</ul>
  `;
}
