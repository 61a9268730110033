// The card of a rollout, which is the pulls of one image on one or more nodes, and the view `#/rollouts/ID` around it.
//
// The card has a header with the totals. Below it are the graph of who copies from whom, and a row with a progress bar
// for each node. The more nodes there are, the less each row shows. pull_model.js defines `Rollout`.

import { PEER_WAIT_S, apiResource } from "./api.js";
import {
  formatBytes, formatCount, formatDuration, formatNames, formatNumber, formatPercent, formatRate, formatRoughDuration,
  formatTimeOfDay, shortenNodeName,
} from "./format.js";
import { clearHighlight, highlightSupplyPath, supplyGraph } from "./graph.js";
import { maxOf, unique } from "./lists.js";
import {
  REGISTRY, asLost, countFailovers, fallbackNameOf, isOver, layersOf, progressOf, summarizeRollout, suppliesOf,
} from "./pull_model.js";
import {
  SHORT_NAME_LENGTH, causeBox, failoverBadge, lostTag, noManifestCard, otherHostsNote, pullProgressBar, pullUrl,
  rolloutDuration, rolloutUrl, sourceLegend,
} from "./pull_widgets.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { rolloutWaterfall } from "./waterfall.js";
import { backLink, checkMark, dash, fact, icon, imageName, missingDataNote, sourceFacts } from "./widgets.js";

/** With more nodes, the rows lose their second line, which has the suppliers and the speed. */
const MAX_DETAILED_ROWS = 8;
/** With more nodes, the rows stand in several columns, and have shorter names. */
const MAX_SINGLE_COLUMN_ROWS = 24;
/** A card in a list of rollouts shows at most this many nodes. The rollout's own view shows all. */
const MAX_ROWS_IN_LIST = 60;

export const rolloutView = {
  title: "Rollout",
  tab: "pulls",
  resources(route) {
    const path = `rollouts/${encodeURIComponent(route.id)}`;
    const params = { wait: PEER_WAIT_S, also: route.params.get("also") };
    return { rolloutInfo: apiResource(path, params, { intervalS: 1, merge: keepUnreportedPulls }) };
  },
  render({ rolloutInfo }, route) {
    const rollout = summarizeRollout([...rolloutInfo.pulls, ...rolloutInfo.lost.map(asLost)]);
    return html`
      <div class="heading">
        ${backLink(route, "pulls", "Pulls")}<h1 class="visually-hidden">Rollout</h1>${sourceLegend(rollout.pulls)}
      </div>
      ${keptPullsNote(rolloutInfo)}
      ${rolloutCard(rollout, { maxRows: Infinity, outcome: outcomeBox(rolloutInfo) })}
      ${rolloutWaterfall(rollout)}
    `;
  },
};

/**
 * The mirror that we ask remembers the pulls of a node that dies, but not if it restarts itself. The rollout would then
 * lose rows, and look complete. So we keep each pull that we have shown, and name its node in `unreportedNodes`.
 */
function keepUnreportedPulls(shown, next) {
  const knownIds = new Set([...next.pulls, ...next.lost].map((pull) => pull.id));
  const kept = [...shown.pulls, ...shown.lost].filter((pull) => !knownIds.has(pull.id));
  return {
    ...next,
    pulls: [...next.pulls, ...kept.filter(isOver)],
    lost: [...next.lost, ...kept.filter((pull) => !isOver(pull))],
    unreportedNodes: unique(kept.map((pull) => pull.node)),
  };
}

function keptPullsNote({ unreportedNodes }) {
  if (!unreportedNodes?.length) return nothing;
  const headline = `Some pulls on ${formatNames(unreportedNodes)} are no longer reported.`;
  return missingDataNote(headline, "They are shown as they were last seen, but the mirror's summary leaves them out.");
}

/** The mirror's own words on how the rollout went. The list of pulls does not have them. */
function outcomeBox({ summary, cause }) {
  if (!summary && !cause) return nothing;
  return html`<div class="outcome"><p>${summary}</p>${causeBox(cause)}</div>`;
}

/**
 * @param {Rollout} rollout
 * @param {object} options
 * @param {number} [options.maxRows] How many nodes get a row.
 * @param {Set<string>} [options.deadNodes] The names of the nodes that don't respond, for the graph.
 * @param {TemplateResult} [options.outcome] Goes below the header.
 * @param {string} [options.markedId] The id of the pull that the operator has searched for.
 */
export function rolloutCard(rollout, options) {
  const { maxRows = MAX_ROWS_IN_LIST, deadNodes = new Set(), outcome = nothing, markedId } = options;
  const { pulls } = rollout;
  const heading = html`<h3><a href=${rolloutUrl(rollout)}>${imageName(rollout.image)}</a></h3>`;
  const noneHasManifest = pulls.every((pull) => pull.problem);
  if (noneHasManifest) return noManifestCard(pulls, heading);

  return html`
    <article class="card rollout">
      <header>
        <div>${heading}${subheading(rollout)}${otherHostsNote(pulls)}</div>
        <dl class="facts">
          ${nodesDoneFact(rollout)}
          ${sourceFacts(rollout.from_peers, rollout.from_registry, fallbackNameOf(pulls))}
          ${timeFact(rollout)}
        </dl>
      </header>
      ${outcome}
      <div class="body ${pulls.length > MAX_DETAILED_ROWS ? "many" : ""}">
        ${supplyGraph(pulls, deadNodes)}
        ${nodeRows(rollout, maxRows, markedId)}
      </div>
    </article>
  `;
}

// -- the header --

function subheading(rollout) {
  const { pulls, failed, beganAt } = rollout;

  // A node may have some layers already, or not know all of them yet, so the largest figures count.
  const size = maxOf(pulls, (pull) => pull.size);
  const layerCount = maxOf(pulls, (pull) => layersOf(pull).length);
  return html`
    <p class="muted">
      ${formatBytes(size)} in ${formatCount(layerCount, "layer")} · began at ${formatTimeOfDay(beganAt)}
      ${failed.length ? html`<span class="tag error">${formatNumber(failed.length)} failed</span>` : nothing}
      ${lostTag(rollout)}
    </p>
  `;
}

function nodesDoneFact({ pulls, done }) {
  if (pulls.length === 1) return nothing;
  const ofAll = html`<span class="muted">of ${formatNumber(pulls.length)}</span>`;
  return fact("Nodes done", html`${formatNumber(done.length)} ${ofAll}`);
}

function timeFact(rollout) {
  if (!rollout.running.length) return fact("Took", rolloutDuration(rollout));

  const estimatedPulls = rollout.running.filter((pull) => pull.remaining_s !== null);
  if (!estimatedPulls.length) return fact("Time left", dash);

  const longestRemainingS = maxOf(estimatedPulls, (pull) => pull.remaining_s);
  return fact("Time left", formatRoughDuration(longestRemainingS));
}

// -- a row for each node --

function nodeRows(rollout, maxRows, markedId) {
  const { pulls } = rollout;
  const hasDetails = pulls.length <= MAX_DETAILED_ROWS;
  const hasColumns = pulls.length > MAX_SINGLE_COLUMN_ROWS;
  const nameOf = (pull) => (hasColumns ? shortenNodeName(pull.node, SHORT_NAME_LENGTH) : shortenNodeName(pull.node));
  const nameWidth = maxOf(pulls, (pull) => nameOf(pull).length); // the same in all rows, so that the bars line up

  const shownPulls = pulls.slice(0, maxRows);
  const rowOf = (pull) => nodeRow(pull, { name: nameOf(pull), hasDetails, isMarked: pull.id === markedId });
  const rows = repeat(shownPulls, (pull) => pull.node, rowOf);
  const showAllLink = html`<a href=${rolloutUrl(rollout)}>Show all ${formatNumber(pulls.length)} nodes</a>`;
  return html`
    <div class="rows ${hasColumns ? "columns" : ""}" .style="--name:${nameWidth}ch">
      <ul>${rows}</ul>
      ${pulls.length > maxRows ? html`<p class="more">${showAllLink}</p>` : nothing}
    </div>
  `;
}

function nodeRow(pull, { name, hasDetails, isMarked }) {
  const suppliersText = describeSuppliers(pull);
  const tooltip = `${pull.node}: ${suppliersText}, ${formatRate(pull.bytes_per_s)}`;
  const nodeName = html`<span class="node"><bdi>${name}</bdi></span>`;
  const details = html`
    <span class="details muted">
      <span>${suppliersText}${failoverBadge(countFailovers(pull))}</span>
      <span>${describeSpeedAndTime(pull)}</span>
    </span>
  `;
  return html`
    <li>
      <a class="row" href=${pullUrl(pull)} title=${tooltip} data-node=${pull.node}
        aria-current=${isMarked || nothing}
        @pointerenter=${highlightSupplyPath} @pointerleave=${clearHighlight}
        @focus=${highlightSupplyPath} @blur=${clearHighlight}>
        ${nodeName}${pullProgressBar(pull)}<span class="state">${stateMark(pull)}</span>
        ${hasDetails ? details : nothing}
      </a>
    </li>
  `;
}

function stateMark(pull) {
  switch (pull.state) {
    case "running":
      return formatPercent(progressOf(pull));
    case "unpacking":
      return formatPercent(1);
    case "done":
      return checkMark("done");
    case "failed":
      return html`<span class="error">${icon("error")}<span class="visually-hidden">failed</span></span>`;
    case "lost":
      return html`<span class="warning">lost</span>`;
  }
}

/** Returns a text such as "from node-1, the registry". It names those that are sending now, or else all suppliers. */
function describeSuppliers(pull) {
  const supplies = suppliesOf(pull);
  if (!supplies.length) return pull.problem ?? "waiting";

  const activeSupplies = supplies.filter((supply) => supply.isActive);
  const shownSupplies = activeSupplies.length ? activeSupplies : supplies;
  return `from ${formatNames(shownSupplies.map((supply) => supplierName(pull, supply)), { maxShown: 2 })}`;
}

function supplierName(pull, { from }) {
  return from === REGISTRY ? `the ${fallbackNameOf([pull])}` : shortenNodeName(from, SHORT_NAME_LENGTH);
}

/** Returns a text such as "25.0 MB/s · 8 s left". */
function describeSpeedAndTime(pull) {
  if (pull.state === "lost") return `last seen at ${formatPercent(progressOf(pull))}`;

  const speed = pull.state === "unpacking" ? "unpacking" : formatRate(pull.bytes_per_s);
  const isRunning = pull.state === "running";
  if (isRunning && pull.remaining_s !== null) return `${speed} · ${formatRoughDuration(pull.remaining_s)} left`;
  if (!isRunning && pull.took_s !== null) return `${speed} · ${formatDuration(pull.took_s)}`;
  return speed;
}
