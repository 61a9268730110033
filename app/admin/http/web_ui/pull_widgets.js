// The parts that several views of pulls use.

import { bytes, clock, duration, sentence, shortNode, some } from "./format.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { dash, key, nodeLink, segments } from "./widgets.js";

/** At most this many hosts of hosts.toml are named beside the registry, as in the API's sentences. */
const MAX_OTHER_HOSTS = 4;
export const legend = html`<p class="legend">${key("peers", "From peers")}${key("registry", "From the registry")}${key("local", "Already there")}</p>`;
export const layersOf = (pull) => pull.parts.filter((part) => part.kind === "layer");
export const pullUrl = (pull) => `#/pulls/${encodeURIComponent(pull.id)}`;
export const urlOf = (rollout) => (rollout.ids.length > 1 ? `#/rollouts/${encodeURIComponent(rollout.id)}` : pullUrl(rollout));
export const took = (rollout) => (rollout.pulls.some((pull) => pull.took_s !== null) ? duration(rollout.ended_at - rollout.began_at) : dash);
export const savedShare = ({ from_peers, from_registry }) => from_peers / (from_peers + from_registry) || 0;
export const bar = (pull) => segments(layersOf(pull), `${bytes(pull.received)} of ${bytes(pull.size)}`);


/** Names the further hosts of hosts.toml, since the mirror can't see which host has sent the registry's bytes. */
export function otherHosts(pulls) {
  const hosts = [...new Set(pulls.flatMap((pull) => pull.other_hosts))].slice(0, MAX_OTHER_HOSTS);
  if (!hosts.length) return nothing;
  return html`<p class="muted">The registry's bytes may have come from ${hosts.join(" or ")}, which hosts.toml also names.</p>`;
}

/** Shows the cause of a slow or failed pull: the headline, the evidence and the hint. */
export function cause(found) {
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
export function withoutManifest(pulls, title) {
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

export const partName = (part) => html`<span class="kind">${sentence(part.kind)}</span> <code class="digest">${part.digest.replace(/^\w+:/, "").slice(0, 12)}</code>`;
