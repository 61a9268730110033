// The templates that several views of pulls use. A `pull` is a `PullInfo` of the API, and a `part` one of its
// `PartInfo`s. A `rollout` is a `Rollout` of pull_model.js.

import {
  capitalize, formatBytes, formatCount, formatDuration, formatNames, formatNumber, formatTimeOfDay, shortenNodeName,
} from "./format.js";
import { unique } from "./lists.js";
import { fallbackNameOf, layersOf } from "./pull_model.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { colourKey, dash, icon, nodeLink, nodeUrl, partsBar } from "./widgets.js";

/** The length of a node's name where room is scarce, as in the graph. */
export const SHORT_NAME_LENGTH = 13;
/** At most this many hosts of hosts.toml are named beside the registry, as with `MAX_OTHER_HOSTS` on the server. */
const MAX_OTHER_HOSTS = 4;
/** The link to a rollout has the ids of this many further pulls, which is all that the API accepts. */
const MAX_OTHER_IDS = 3;

/** The mirror can't show a lost pull, so its link leads to the state of its node. */
export function pullUrl(pull) {
  return pull.state === "lost" ? nodeUrl(pull.node) : `#/pulls/${encodeURIComponent(pull.id)}`;
}

/** A rollout with a single attempt leads straight to the pull. */
export function rolloutUrl({ id, attemptCount, pulls, lost }) {
  if (attemptCount === 1 || lost.length === pulls.length) return pullUrl(pulls[0]);

  // Only its own node reports a pull. Without other ids, the link would fail while that node is down.
  const otherIds = pulls.map((pull) => pull.id).filter((otherId) => otherId !== id);
  const query = new URLSearchParams({ also: otherIds.slice(0, MAX_OTHER_IDS) });
  return `#/rollouts/${encodeURIComponent(id)}?${query}`;
}

/** The time that a finished rollout took. It is unknown if the mirrors have missed an end, or all beginnings. */
export function rolloutDuration(rollout) {
  const isKnown = !rollout.lost.length && rollout.pulls.some((pull) => pull.took_s !== null);
  return isKnown ? formatDuration(rollout.endedAt - rollout.beganAt) : dash;
}

export function lostTag({ lost }) {
  if (!lost.length) return nothing;
  const tooltip = `The reports of ${formatNames(lost.map((pull) => pull.node))} ended during the pull`;
  return html`<span class="tag warning" title=${tooltip}>${formatNumber(lost.length)} lost</span>`;
}

export function sourceLegend(pulls) {
  const fallbackName = fallbackNameOf(pulls);
  return html`
    <p class="legend">${[
      colourKey("peers", "From peers"),
      fallbackName ? colourKey("registry", `From the ${fallbackName}`) : nothing,
      colourKey("local", "Already there"),
    ]}</p>
  `;
}

/** Returns a text such as "12.0 MB of 300 MB", for a pull or a part. */
export const formatProgress = ({ received, size }) => `${formatBytes(received)} of ${formatBytes(size)}`;

export const pullProgressBar = (pull) => partsBar(layersOf(pull), formatProgress(pull));

/** Names a part by its kind and the start of its digest, such as "Layer 4f4fb700ef54". */
export function partName(part) {
  const hexDigits = part.digest.replace(/^\w+:/, "");
  return html`<span class="kind">${capitalize(part.kind)}</span> <code class="digest">${hexDigits.slice(0, 12)}</code>`;
}

export function failoverBadge(count) {
  if (!count) return nothing;
  return html`<span class="failover">${icon("failover")}${formatCount(count, "failover")}</span>`;
}

/**
 * containerd's hosts.toml may name further hosts for a registry, such as a cache. The mirror can't see which of them
 * has sent the bytes that it counts for the registry, so this note names them.
 */
export function otherHostsNote(pulls) {
  const hosts = unique(pulls.flatMap((pull) => pull.other_hosts)).slice(0, MAX_OTHER_HOSTS);
  if (!hosts.length) return nothing;
  if (fallbackNameOf(pulls) === "cache") {
    return html`<p class="muted">If no node delivers a part, containerd asks the cache ${hosts.join(" or ")}.</p>`;
  }
  return html`
    <p class="muted">The registry's bytes may have come from ${hosts.join(" or ")}, which hosts.toml also names.</p>
  `;
}

/** @param {?Cause} cause The mirror's explanation of why a pull failed, or where most of its time went. */
export function causeBox(cause) {
  if (!cause) return nothing;
  return html`
    <div class="cause">
      <p class="headline">${cause.headline}</p>
      <ul>${cause.evidence.map((sentence) => html`<li>${sentence}</li>`)}</ul>
      ${cause.hint ? html`<p class="muted">Hint: ${cause.hint}</p>` : nothing}
    </div>
  `;
}

/** The card for pulls that failed before they got a manifest. They have no layers to show, only a `problem`. */
export function noManifestCard(pulls, heading) {
  const nodeNames = pulls.map((pull) => shortenNodeName(pull.node));
  const nodes = pulls.length > 1 ? formatNames(nodeNames, { maxShown: 5 }) : nodeLink(pulls[0].node);
  const problems = unique(pulls.map((pull) => pull.problem));
  return html`
    <article class="card summary-card">
      <header>
        <div>
          ${heading}
          <p class="muted">
            <span class="tag error">Failed</span> on ${nodes} · began at ${formatTimeOfDay(pulls[0].began_at)}
          </p>
        </div>
      </header>
      <div class="body"><ul>${problems.map((problem) => html`<li>The pull ${problem}.</li>`)}</ul></div>
    </article>
  `;
}
