// The views of pulls: all rollouts, one rollout, and the story of one pull.

import { need, needOfCluster } from "./api.js";
import { bytes, clock, count, duration, number, percent, rate, roughly, sentence, shortNode, some, sum } from "./format.js";
import { REGISTRY, layOut, progress, rolloutsOf, summarize, suppliers } from "./rollouts.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing, svg } from "./vendor/lit-html/lit-html.js";
import { pullWaterfall, rolloutWaterfall } from "./waterfall.js";
import { back, dash, empty, fact, icon, imageName, imageUrl, key, more, nodeLink, prose, rows, segments, split, unknownNodes } from "./widgets.js";

/** A finished rollout keeps its place for this many seconds. */
const LINGER_S = 8;
/** The lists ask for this many running pulls, and as many finished ones. */
const MAX_PULLS = 200;
/** In a list, a rollout shows at most this many nodes. Its own view shows all. */
const MAX_ROWS = 60;
/** With more nodes than this, the rows have no details. */
const FEW = 8;
/** With more nodes than this, the rows are in several columns. */
const COLUMN = 24;
/** Names in the graph and in columns have at most this many letters. */
const TINY = 13;
/** At most this many hosts of hosts.toml are named beside the registry, as in the API's sentences. */
const MAX_OTHER_HOSTS = 4;
/**
 * Sizes in the graph, in pixels. A name beside its node needs a row of `label`, and one above or below it needs `between`.
 * In a tree with more than `depth` levels, the names are above and below the lines in turn.
 */
const GRAPH = { row: 32, label: 13, between: 24, perNode: 19, height: 444, depth: 6 };

export const needPulls = () => needOfCluster("pulls", 1, { limit: MAX_PULLS });

export const pulls = {
  title: "Pulls",
  needs: () => ({ pulls: needPulls() }),
  render: ({ pulls }, route) => html`<h1 class="hidden">Pulls</h1>${pullSections(pulls, rows(route), (total) => more(route, total))}`,
};

export const rollout = {
  title: "Rollout",
  needs: (route) => ({ rollout: need(`rollouts/${encodeURIComponent(route.id)}`, { wait: 1 }, { everyS: 1 }) }),
  render({ rollout }) {
    const found = { ...summarize(rollout.pulls), summary: rollout.summary, cause: rollout.cause };
    return html`
      <div class="heading">${back("pulls", "Pulls")}<h1 class="hidden">Rollout</h1>${legend}</div>
      ${card(found, Infinity)}${rolloutWaterfall(found, pullUrl, MAX_ROWS)}
    `;
  },
};

export const pull = {
  title: "Pull",
  needs: (route) => ({ pull: need(`pulls/${encodeURIComponent(route.id)}`, { wait: 1 }, { everyS: 1 }) }),
  render: ({ pull }) => story(pull),
};

const legend = html`<p class="legend">${key("peers", "From peers")}${key("registry", "From the registry")}${key("local", "Already there")}</p>`;
const layersOf = (pull) => pull.parts.filter((part) => part.kind === "layer");
const pullUrl = (pull) => `#/pulls/${encodeURIComponent(pull.id)}`;
const urlOf = (rollout) => (rollout.ids.length > 1 ? `#/rollouts/${encodeURIComponent(rollout.id)}` : pullUrl(rollout));
const took = (rollout) => (rollout.pulls.some((pull) => pull.took_s !== null) ? duration(rollout.ended_at - rollout.began_at) : dash);
const savedShare = ({ from_peers, from_registry }) => from_peers / (from_peers + from_registry) || 0;
const bar = (pull) => segments(layersOf(pull), `${bytes(pull.received)} of ${bytes(pull.size)}`);

// -- all rollouts --

/**
 * Shows the running rollouts, or else the latest one, and below them the finished ones.
 * `rest(total)` ends a list that has more than `most`. `dead` has the names of the nodes that don't respond.
 */
export function pullSections(pulls, most, rest, dead) {
  const all = rolloutsOf(pulls);
  const live = all.filter((each) => each.running.length || each.ended_at > pulls.now_at - LINGER_S);
  const finished = all.filter((each) => !each.running.length).sort((a, b) => b.ended_at - a.ended_at);
  const shown = live.length ? live.slice(0, most) : finished.slice(0, 1);
  const beyond = pulls.running_total - sum(shown, (each) => each.running.length);
  return html`
    <section aria-labelledby="running">
      <div class="heading">
        <h2 id="running">${pulls.running_total ? "Pulling now" : all.length ? "Latest pull" : "Pulls"}</h2>
        <span class="muted">${pulls.running_total ? count(pulls.running_total, "pull") : "No pull is running"}</span>
        ${all.length ? legend : nothing}
      </div>
      ${unknownNodes(pulls, "pulls")}
      ${all.length ? repeat(shown, (each) => each.id, (each) => card(each, MAX_ROWS, dead)) : noPulls}
      ${beyond > 0 ? html`<p class="note">${icon("notice")}${count(beyond, "more pull is", "more pulls are")} running.</p>` : nothing}
    </section>
    ${finished.length ? finishedTable(finished.slice(0, most), pulls.now_at, rest(finished.length)) : nothing}
    ${pulls.finished.length >= MAX_PULLS ? html`<p class="note">Only the latest ${MAX_PULLS} finished pulls are counted.</p>` : nothing}
  `;
}

const noPulls = empty(
  "No pulls yet",
  html`Start a pod with an image that its node lacks, or run <code>crictl pull redis:7</code> on a node. The pull appears here within a
    second. If it doesn't, <code>rykte doctor</code> tells you why containerd does not use the mirror.`,
);

function finishedTable(rollouts, now, end) {
  const row = (each) => html`
    <tr>
      <td class="main"><a href=${urlOf(each)}>${imageName(each.image)}</a>
        ${each.failed.length ? html`<span class="tag error">${each.pulls.length > 1 ? number(each.failed.length) : ""} failed</span>` : nothing}
        ${each.failed[0]?.problem ? html`<small>${sentence(each.failed[0].problem)}</small>` : nothing}</td>
      <td class="from-medium cut">${each.pulls.length > 1 ? count(each.pulls.length, "node") : shortNode(each.pulls[0].node)}</td>
      <td><span class="share">${split(each.from_peers, each.from_registry)}${percent(savedShare(each))}</span></td>
      <td class="figure from-medium">${bytes(each.from_peers + each.from_registry)}</td>
      <td class="figure from-medium">${took(each)}</td>
      <td class="figure muted from-wide">${roughly(now - each.ended_at)} ago</td>
    </tr>
  `;
  return html`
    <section aria-labelledby="finished">
      <div class="heading"><h2 id="finished">Finished</h2></div>
      <div class="card">
        <table>
          <thead><tr>
            <th>Image</th><th class="from-medium w-l">Pulled by</th><th class="w-l">From peers</th><th class="figure from-medium w-m">Downloaded</th>
            <th class="figure from-medium w-m">Time</th><th class="figure from-wide w-m">Ended</th>
          </tr></thead>
          <tbody>${repeat(rollouts, (each) => each.id, row)}</tbody>
        </table>
        ${end}
      </div>
    </section>
  `;
}

// -- one rollout --

function card(rollout, most, dead = new Set()) {
  const { pulls, running, done, failed } = rollout;
  if (pulls.every((pull) => pull.problem)) return withoutManifest(pulls, html`<h3><a href=${urlOf(rollout)}>${imageName(rollout.image)}</a></h3>`);
  const left = running.map((pull) => pull.remaining_s).filter((seconds) => seconds !== null);
  const isMany = pulls.length > FEW;
  const nameOf = (pull) => shortNode(pull.node, pulls.length > COLUMN ? TINY : undefined);
  const time = running.length
    ? fact("Time left", left.length ? roughly(Math.max(...left)) : dash)
    : fact("Took", took(rollout));
  return html`
    <article class="card rollout">
      <header>
        <div>
          <h3><a href=${urlOf(rollout)}>${imageName(rollout.image)}</a></h3>
          <p class="muted">
            ${bytes(Math.max(...pulls.map((pull) => pull.size)))} in ${count(Math.max(...pulls.map((pull) => layersOf(pull).length)), "layer")}
            · began at ${clock(rollout.began_at)}
            ${failed.length ? html`<span class="tag error">${number(failed.length)} failed</span>` : nothing}
          </p>
          ${otherHosts(pulls)}
        </div>
        <dl class="facts">
          ${pulls.length > 1 ? fact("Nodes done", html`${number(done.length)} <span class="muted">of ${number(pulls.length)}</span>`) : nothing}
          ${fact(key("peers", "Peers"), bytes(rollout.from_peers))}
          ${fact(key("registry", "Registry"), bytes(rollout.from_registry))}
          ${time}
        </dl>
      </header>
      ${rollout.summary || rollout.cause ? html`<div class="outcome"><p>${rollout.summary}</p>${cause(rollout.cause)}</div>` : nothing}
      <div class="body ${isMany ? "many" : ""}">
        ${graph(pulls, dead)}
        <div class="rows ${pulls.length > COLUMN ? "columns" : ""}" .style="--name:${Math.max(...pulls.map((pull) => nameOf(pull).length))}ch">
          <ul>${repeat(pulls.slice(0, most), (pull) => pull.node, (pull) => row(pull, nameOf(pull), isMany))}</ul>
          ${pulls.length > most ? html`<p class="more"><a href=${urlOf(rollout)}>Show all ${number(pulls.length)} nodes</a></p>` : nothing}
        </div>
      </div>
    </article>
  `;
}

/** Names the further hosts of hosts.toml, since the mirror can't see which host has sent the registry's bytes. */
function otherHosts(pulls) {
  const hosts = [...new Set(pulls.flatMap((pull) => pull.other_hosts))].slice(0, MAX_OTHER_HOSTS);
  if (!hosts.length) return nothing;
  return html`<p class="muted">The registry's bytes may have come from ${hosts.join(" or ")}, which hosts.toml also names.</p>`;
}

/** Shows the cause of a slow or failed pull: the headline, the evidence and the hint. */
function cause(found) {
  if (!found) return nothing;
  return html`
    <div class="cause">
      <p class="headline">${found.headline}</p>
      <ul>${found.evidence.map((line) => html`<li>${line}</li>`)}</ul>
      ${found.hint ? html`<p class="muted">Hint: ${found.hint}</p>` : nothing}
    </div>
  `;
}

/** Shows attempts that received no manifest. They have no layers, only a reason. */
function withoutManifest(pulls, title) {
  const nodes = pulls.map((pull) => shortNode(pull.node));
  const reasons = [...new Set(pulls.map((pull) => pull.problem))];
  return html`
    <article class="card story">
      <header>
        <div>
          ${title}
          <p class="muted">
            <span class="tag error">Failed</span> on ${pulls.length > 1 ? some(nodes, nodes.length, 5) : nodeLink(pulls[0].node)}
            · began at ${clock(pulls[0].began_at)}
          </p>
        </div>
      </header>
      <div class="body"><ul>${reasons.map((reason) => html`<li>The pull ${reason}.</li>`)}</ul></div>
    </article>
  `;
}

function row(pull, name, isShort) {
  const all = suppliers(pull);
  const live = all.filter((edge) => edge.isLive);
  const names = (live.length ? live : all).map(({ from }) => (from === REGISTRY ? "the registry" : shortNode(from, TINY)));
  const from = names.length ? `from ${some(names, names.length, 2)}` : (pull.problem ?? "waiting");
  const failovers = sum(pull.parts, (part) => part.failovers);
  const state = {
    running: percent(progress(pull)),
    unpacking: percent(1),
    done: html`<span class="good">${icon("check")}<span class="hidden">done</span></span>`,
    failed: html`<span class="error">${icon("error")}<span class="hidden">failed</span></span>`,
  };
  const time = pull.state !== "running" ? (pull.took_s === null ? "" : duration(pull.took_s)) : pull.remaining_s === null ? "" : `${roughly(pull.remaining_s)} left`;
  const details = html`
    <span class="details muted">
      <span>${from}${failovers ? html`<span class="failover">${icon("failover")}${count(failovers, "failover")}</span>` : nothing}</span>
      <span>${pull.state === "unpacking" ? "unpacking" : rate(pull.bytes_per_s)}${time && ` · ${time}`}</span>
    </span>
  `;
  return html`
    <li>
      <a class="row" href=${pullUrl(pull)} title="${pull.node}: ${from}, ${rate(pull.bytes_per_s)}" data-node=${pull.node}
        @pointerenter=${trace} @pointerleave=${trace} @focus=${trace} @blur=${trace}>
        <span class="node"><bdi>${name}</bdi></span>${bar(pull)}<span class="state">${state[pull.state]}</span>
        ${isShort ? nothing : details}
      </a>
    </li>
  `;
}

/** Marks the way of the bytes to the node under the pointer or the focus. */
function trace({ type, currentTarget }) {
  const body = currentTarget.closest(".body");
  const way = new Set(["pointerenter", "focus"].includes(type) ? [currentTarget.dataset.node] : []);
  const parents = new Map([...body.querySelectorAll("path.tree")].map(({ dataset }) => [dataset.node, dataset.from]));
  for (const node of way) if (parents.has(node)) way.add(parents.get(node));
  body.toggleAttribute("data-tracing", way.size > 0);
  for (const each of body.querySelectorAll("[data-node]")) each.toggleAttribute("data-traced", way.has(each.dataset.node));
}

/** Shows who copies from whom. The bytes flow from left to right. */
function graph(pulls, dead) {
  const { points, edges, rows, depth } = layOut(pulls);
  // The shape of the tree changes during a rollout. The height does not depend on it, so that the page stands still.
  const height = Math.min(GRAPH.height, Math.max(points.size * GRAPH.perNode, Math.min(points.size, FEW) * GRAPH.row));
  const isCrowded = height / rows < GRAPH.label;
  const isDeep = depth > GRAPH.depth;
  const at = (name) => [(100 * points.get(name).depth) / depth, (100 * (points.get(name).row + 0.5)) / rows];
  const line = ({ from, to, isLive, isInTree }) => {
    const [[x1, y1], [x2, y2]] = [at(from), at(to)];
    const bend = 50 / depth;
    const kind = `${from === REGISTRY ? "to-registry" : ""} ${isLive ? "live" : ""} ${isInTree ? "tree" : ""}`;
    return svg`<path class=${kind} data-from=${from} data-node=${to} d="M${x1} ${y1}C${x1 + bend} ${y1} ${x2 - bend} ${y2} ${x2} ${y2}"/>`;
  };
  const point = ({ name, pull, children, depth: own, rows: span }) => {
    const [x, y] = at(name);
    const kind = name === REGISTRY ? "origin" : pull ? `${pull.state} ${savedShare(pull) < 0.5 && pull.received ? "downloads" : ""}` : "holder";
    const side = own === 0 ? "left" : !children.length ? "right" : isDeep && own % 2 === 0 ? "below" : "above";
    const hasName = name === REGISTRY || (height / rows) * span >= (side === "above" || side === "below" ? GRAPH.between : GRAPH.label);
    return html`
      <span class="point ${kind} ${dead.has(name) ? "dead" : ""}" .style="left:${x}%;top:${y}%;--done:${pull ? progress(pull) : 1}" data-node=${name} title=${name || "Registry"}
        @pointerenter=${trace} @pointerleave=${trace}>
        ${name === REGISTRY ? icon("registry") : dead.has(name) ? icon("error") : nothing}
        ${hasName ? html`<span class="node ${side}"><bdi>${name === REGISTRY ? "Registry" : shortNode(name, TINY)}</bdi></span>` : nothing}
      </span>
    `;
  };
  const direct = edges.filter((edge) => edge.from === REGISTRY).length;
  return html`
    <div class="graph ${isCrowded ? "crowded" : ""}" role="img" aria-label="Who copies from whom: ${direct} of ${count(pulls.length, "node")} from the registry">
      ${pulls.length > 1 ? html`<small>Who copies from whom, by each node's main source</small>` : nothing}
      <div .style="height:${height}px;--steps:${isDeep ? depth / 2 : depth}">
        <svg viewBox="0 0 100 100" preserveAspectRatio="none">
          ${repeat(edges.sort((a, b) => a.to.localeCompare(b.to)), (edge) => `${edge.to} ${edge.isInTree ? "" : `<${edge.from}`}`, line)}
        </svg>
        ${repeat([...points.values()].sort((a, b) => a.name.localeCompare(b.name)), (each) => each.name, point)}
      </div>
    </div>
  `;
}

// -- one pull --

const STATES = { running: ["Running", "active"], unpacking: ["Unpacking", "active"], done: ["Done", "good"], failed: ["Failed or cancelled", "error"] };

function story(pull) {
  const title = html`<h1><a href=${imageUrl(pull.image)}>${imageName(pull.image)}</a></h1>`;
  if (pull.problem) return html`<div class="heading">${back("pulls", "Pulls")}</div>${withoutManifest([pull], title)}`;
  const [state, kind] = STATES[pull.state];
  const left = pull.remaining_s === null ? nothing : fact("Time left", roughly(pull.remaining_s));
  return html`
    <div class="heading">${back("pulls", "Pulls")}${legend}</div>
    <article class="card story">
      <header>
        <div>
          ${title}
          <p class="muted"><span class="tag ${kind}">${state}</span> on ${nodeLink(pull.node)} · began at ${clock(pull.began_at)} · <code>${pull.id}</code></p>
          ${otherHosts([pull])}
        </div>
        <dl class="facts">
          ${fact(key("peers", "Peers"), bytes(pull.from_peers))} ${fact(key("registry", "Registry"), bytes(pull.from_registry))}
          ${fact("Speed", rate(pull.bytes_per_s))} ${fact("Time", pull.took_s === null ? dash : duration(pull.took_s))} ${left}
        </dl>
      </header>
      <div class="body">
        ${cause(pull.cause)}
        ${bar(pull)}<ul>${events(pull).map((text) => html`<li>${prose(text)}</li>`)}</ul>
      </div>
    </article>
    ${pullWaterfall(pull, partName)}
    <section aria-labelledby="parts">
      <div class="heading"><h2 id="parts">Parts</h2><span class="muted">in the order of the image</span></div>
      <div class="card">
        <table>
          <thead><tr>
            <th class="w-l">Part</th><th class="from-medium w-l">Progress</th><th>Source</th><th class="figure w-s">Size</th>
            <th class="figure from-wide w-s">Wait</th><th class="figure from-medium w-m">Speed</th>
          </tr></thead>
          <tbody>${pull.parts.map(partRow)}</tbody>
        </table>
      </div>
    </section>
  `;
}

/** Returns what has happened in a pull, as sentences. */
function events(pull) {
  const peers = [...new Set(pull.parts.flatMap((part) => part.peers))];
  const present = layersOf(pull).filter((part) => part.state === "present").length;
  const failovers = sum(pull.parts, (part) => part.failovers);
  const reasons = layersOf(pull).map((part) => part.fallback_text).filter(Boolean);
  return [
    pull.state !== "done" && `${bytes(pull.received)} of ${bytes(pull.size)} have arrived.`,
    pull.from_peers && `${percent(savedShare(pull))} of the bytes came from peers${peers.length ? `: ${some(peers, peers.length, 5)}` : ""}.`,
    !pull.parts.length && "The node's report had no room for the parts of this pull.",
    present && `${count(present, "layer", "layers")} on the node already.`,
    ...[...new Set(reasons)].map((why) => `${count(reasons.filter((each) => each === why).length, "layer", "layers")} fell back to the registry: ${why}.`),
    failovers && `There ${failovers === 1 ? "was" : "were"} ${count(failovers, "failover")}.`,
  ].filter(Boolean);
}

function partRow(part) {
  const sources = [
    part.from_peers ? key("peers", part.peers.join(", ") || "Peers") : nothing,
    part.from_registry || part.source === "registry" ? key("registry", "Registry") : nothing,
    part.state === "present" ? key("local", "Already there") : nothing,
    part.state === "waiting" ? html`<span class="muted">Waiting</span>` : nothing,
    part.state === "failed" ? html`<span class="tag error">incomplete</span>` : nothing,
    part.failovers ? html`<span class="failover">${icon("failover")}${count(part.failovers, "failover")}</span>` : nothing,
  ];
  return html`
    <tr>
      <td>${partName(part)}</td>
      <td class="from-medium">${segments([part], `${bytes(part.received)} of ${bytes(part.size)}`)}</td>
      <td><span class="sources">${sources}</span>${part.fallback_text ? html`<small>${prose(sentence(part.fallback_text))}</small>` : nothing}</td>
      <td class="figure">${part.size ? bytes(part.size) : dash}</td>
      <td class="figure from-wide">${part.wait_s === null ? dash : duration(part.wait_s)}</td>
      <td class="figure from-medium">${part.bytes_per_s && part.kind === "layer" ? rate(part.bytes_per_s) : dash}</td>
    </tr>
  `;
}

export const partName = (part) => html`<span class="kind">${sentence(part.kind)}</span> <code class="digest">${part.digest.replace(/^\w+:/, "").slice(0, 12)}</code>`;
