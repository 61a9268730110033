// The first view: what the mirrors save, whether those that it knows are healthy, and the pulls.

import { bytes, clock, count, number, percent, rate, roughly, shortNode, sum } from "./format.js";
import { STATES, isUnhealthy, needNodes } from "./nodes.js";
import { needPulls, pullSections } from "./pulls.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { icon, key, split } from "./widgets.js";

const MAX_ROLLOUTS = 6;
/** The chart has at most this many bars. It shows the shortest of these times that has all the traffic. */
const BARS = 60;
const WINDOWS_S = [120, 300, 900, 3600];
/** With more nodes, a cell stands for several, and shows the worst of them. */
const MAX_CELLS = 60;

export const overview = {
  title: "Overview",
  needs: () => ({ nodes: needNodes(), pulls: needPulls() }),
  render: ({ nodes, pulls }) => html`
    <h1 class="hidden">Overview</h1>
    <div role="status">${outage(nodes.outages.filter((each) => each.has_worked))}</div>
    <div class="card summary">${saved(nodes)}${chart(nodes)}${health(nodes)}</div>
    ${pullSections(pulls, MAX_ROLLOUTS, showAll, deadNames(nodes))}
  `,
};

const showAll = (total) => (total > MAX_ROLLOUTS ? html`<p class="more"><a href="#/pulls">Show all</a></p>` : nothing);
const deadNames = ({ nodes }) => new Set(nodes.filter((node) => ["failed", "unreachable"].includes(node.state)).map((node) => node.node));

/** Names every registry, so that none can push out another. */
function outage(down) {
  if (!down.length) return nothing;
  const [first, ...others] = down;
  return html`
    <div class="card outage">
      ${icon("error")}
      <div>
        <h2>${first.registry} is down for ${count(first.nodes, "node")}</h2>
        ${others.length ? html`<p><strong>Also down: ${others.map((each) => each.registry).join(", ")}</strong></p>` : nothing}
        <p>Pulls from it may fail or hang, and tags that the cluster resolves may be outdated. Check the registry with a pull secret, since it may fail only behind its login, and check the network to it.</p>
      </div>
    </div>
  `;
}

function saved({ traffic: { saved_share, from_peers, from_registries }, now_at, since_at, incomplete_nodes }) {
  return html`
    <section aria-labelledby="saved">
      <h2 id="saved">Registry traffic saved</h2>
      <p class="big">${saved_share === null ? "–" : percent(saved_share)} <small>in the last ${roughly(now_at - since_at)}</small></p>
      ${split(from_peers, from_registries)}
      <dl class="totals">
        <div><dt>${key("peers", "Peers")}</dt><dd>${bytes(from_peers)}</dd></div>
        <div><dt>${key("registry", "Registries")}</dt><dd>${bytes(from_registries)}</dd></div>
      </dl>
      ${incomplete_nodes ? html`<p class="note">Incomplete: ${count(incomplete_nodes, "node")} may have pulled bytes that were not counted.</p>` : nothing}
    </section>
  `;
}

function chart({ history, history_s, step_s, now_at }) {
  const neededS = now_at - (history[0]?.at ?? now_at) + step_s;
  const windowS = Math.min(history_s, WINDOWS_S.find((seconds) => seconds >= neededS) ?? Infinity);
  const barS = step_s * Math.ceil(windowS / BARS / step_s);
  const last = Math.ceil((Math.floor(now_at / step_s) * step_s) / barS); // the running step has no sample yet
  const bars = Array.from({ length: Math.ceil(windowS / barS) }, (_, age) => ({ at: (last - age) * barS, peers: 0, registry: 0 }));
  for (const sample of history) {
    const bar = bars[last - Math.ceil(sample.at / barS)];
    if (!bar) continue;
    bar.peers += sample.from_peers;
    bar.registry += sample.from_registries;
  }
  const peak = Math.max(...bars.map((bar) => bar.peers + bar.registry));
  const height = (value) => `height:${value ? `max(2px,${(100 * value) / peak}%)` : 0}`;
  const column = ({ at, peers, registry }) => html`
    <span title="${clock(at)}: ${bytes(peers)} from peers, ${bytes(registry)} from registries">
      <i class="peers" .style=${height(peers)}></i><i class="registry" .style=${height(registry)}></i>
    </span>
  `;
  const label = `In the last ${roughly(windowS)}: ${bytes(sum(bars, (bar) => bar.peers))} from peers, ${bytes(sum(bars, (bar) => bar.registry))} from registries`;
  return html`
    <section class="traffic" aria-labelledby="traffic">
      <div class="spread"><h2 id="traffic">Downloads of all nodes</h2><span class="muted">${peak ? `peak ${rate(peak / barS)}` : "none"}</span></div>
      <div class="chart" role="img" aria-label=${label}>${bars.reverse().map(column)}</div>
      <p class="spread axis muted"><span>${roughly(windowS)} ago</span><span>now</span></p>
    </section>
  `;
}

function health({ nodes, outages }) {
  const unreachable = outages.filter((each) => !each.has_worked).map((each) => each.registry);
  const further = unreachable.length > 3 ? ` and ${number(unreachable.length - 3)} more` : "";
  const inState = (state) => nodes.filter((node) => node.state === state).length;
  const others = Object.entries(STATES).filter(([state]) => state !== "healthy" && inState(state));
  const cell = (node) => html`<i class=${STATES[node.state].kind} title="${node.node}: ${STATES[node.state].text}"></i>`;
  const line = (kind, content) => html`<li><span class=${kind}>${icon(kind)}</span><span>${content}</span></li>`;
  const states = others.map(([state, { text }]) => `${number(inState(state))} ${text.toLowerCase()}`).join(", ");
  const only = nodes.length - inState("healthy") === 1 ? `: ${shortNode(nodes[0].node)}` : "";
  return html`
    <section aria-labelledby="health">
      <h2 id="health">Mirrors</h2>
      <p class="big">${number(inState("healthy"))} <small>of ${number(nodes.length)} ${inState("healthy") === 1 ? "is" : "are"} healthy</small></p>
      <div class="cells" aria-hidden="true">${nodes.filter((_, index) => index % Math.ceil(nodes.length / MAX_CELLS) === 0).map(cell)}</div>
      <ul class="lines">
        ${states ? line(nodes.some(isUnhealthy) ? STATES[nodes[0].state].kind : "waiting", html`<a href="#/nodes?unhealthy=true">${states}${only}</a>`) : nothing}
        ${!states && nodes.length > 1 ? line("good", "All known mirrors respond") : nothing}
        ${nodes.length === 1 ? line("notice", html`No peers yet. Start more mirrors, or check <code>--bootstrap</code>.`) : nothing}
        ${unreachable.length ? line("notice", `Down, or a wrong name: ${unreachable.slice(0, 3).join(", ")}${further}`) : nothing}
        ${outages.length ? nothing : line("good", "No registry is known to be down")}
      </ul>
      <p class="note"><span>Nodes without a mirror are not counted. <code>kubectl rykte status</code> lists them.</span></p>
    </section>
  `;
}
