// Draws where the time of a pull or a rollout went, like the network panel of a browser.
//
// Each row has *steps*, which are bars on a common time axis. A later step of a row is drawn over the earlier ones. So
// the row of a download begins with one long "wait" step, which stays visible wherever nothing else happened:
//
//     Layer 4f4fb700ef54    ░░░████████|░░▓▓▓▓▓▓      ░ waiting   █ from peers   | failover   ▓ from the registry

import { formatBytes, formatCount, formatDuration, shortenNodeName } from "./format.js";
import { maxOf, minOf, sorted } from "./lists.js";
import { endOf, layersOf, startOf } from "./pull_model.js";
import { partName, pullUrl } from "./pull_widgets.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { colourKey } from "./widgets.js";

/** The kinds of steps, which are CSS classes, with their names in the legend. Later kinds cover earlier ones. */
const STEP_NAMES = {
  wait: "Waiting",
  peers: "From peers",
  registry: "From the registry",
  unpacking: "Unpacking",
  "failover-mark": "Failover",
};
const STEP_KINDS = Object.keys(STEP_NAMES);
const MAX_ROLLOUT_ROWS = 60;

/** @typedef {{ kind: string, beganAt: number, endedAt: number, text: string }} Step Its times are Unix times. */
/** @typedef {{ label: string | TemplateResult, steps: Step[] }} Row */

/** @param {PullInfo} pull Gets a row for its tag, for each part that was requested, and for the unpacking. */
export function pullWaterfall(pull) {
  const rows = [
    { label: "Tag", steps: tagSteps(pull) },
    ...pull.parts.map((part) => ({ label: partName(part), steps: partSteps(pull, part) })),
    { label: "Unpacking", steps: unpackingSteps(pull) },
  ];
  const rowsWithSteps = rows.filter((row) => row.steps.length);
  return waterfallSection(rowsWithSteps, { beganAt: startOf(pull), endedAt: endOf(pull) });
}

/** @param {Rollout} rollout Gets a row for each node, the slowest first. */
export function rolloutWaterfall({ pulls }) {
  const durationOf = (pull) => endOf(pull) - startOf(pull);
  const slowestPulls = sorted(pulls, (a, b) => durationOf(b) - durationOf(a)).slice(0, MAX_ROLLOUT_ROWS);
  const rows = slowestPulls.map((pull) => ({
    label: html`<a href=${pullUrl(pull)}>${shortenNodeName(pull.node)}</a>`,
    steps: wholePullSteps(pull),
  }));

  let note = "the slowest first";
  if (rows.length < pulls.length) note = `the slowest ${rows.length} of ${formatCount(pulls.length, "node")}`;
  return waterfallSection(rows, { beganAt: minOf(pulls, startOf), endedAt: maxOf(pulls, endOf) }, note);
}

// -- from a pull to its steps --

/** @returns {Step} The API counts `fromS` and `toS` from the start of the pull's download. */
function makeStep(pull, { kind, fromS, toS, text = STEP_NAMES[kind] }) {
  return { kind, beganAt: pull.began_at + fromS, endedAt: pull.began_at + toS, text };
}

/** The tag is resolved before the download, so this step begins at a negative time. */
function tagSteps(pull) {
  if (!pull.resolving_s) return [];
  const times = { fromS: -pull.resolving_s, toS: 0 };
  if (pull.resolver === "registry") {
    return [makeStep(pull, { kind: "registry", ...times, text: "The registry resolves the tag" })];
  }
  return [makeStep(pull, { kind: "peers", ...times, text: "The cluster resolves the tag" })];
}

function unpackingSteps(pull) {
  if (!pull.unpacking_s) return [];
  return [makeStep(pull, { kind: "unpacking", fromS: pull.seconds, toS: pull.seconds + pull.unpacking_s })];
}

function partSteps(pull, part) {
  if (part.requested_s === null || part.state === "present") return [];

  // A *segment* is a stretch of bytes from one source. A complete part ends with its last one, and any other part lasts
  // as long as the pull.
  const lastByteS = part.segments.at(-1)?.ended_s;
  const endedS = part.state === "complete" && lastByteS ? lastByteS : pull.seconds;
  return [
    makeStep(pull, { kind: "wait", fromS: part.requested_s, toS: endedS }),
    ...part.segments.map((segment) => segmentStep(pull, segment)),
    ...part.latest_failovers.map((failover) => failoverStep(pull, failover)),
  ];
}

function segmentStep(pull, { source, peers, bytes, began_s, ended_s }) {
  const peerNames = peers.join(", ") || "peers";
  const sender = source === "registry" ? "the registry" : peerNames;
  return makeStep(pull, { kind: source, fromS: began_s, toS: ended_s, text: `${formatBytes(bytes)} from ${sender}` });
}

function failoverStep(pull, { node, at_s, reason }) {
  return makeStep(pull, { kind: "failover-mark", fromS: at_s, toS: at_s, text: `${node} was given up (${reason})` });
}

/** Puts all layers of a pull into one row, with one wait for the whole pull instead of one for each layer. */
function wholePullSteps(pull) {
  const layerSteps = layersOf(pull).flatMap((layer) => partSteps(pull, layer));
  const steps = [
    makeStep(pull, { kind: "wait", fromS: -pull.resolving_s, toS: pull.seconds }),
    ...layerSteps.filter((step) => step.kind !== "wait"),
    ...unpackingSteps(pull),
  ];

  // Layers arrive in parallel, so their steps overlap. Unsorted, one layer's bytes could hide another's failover.
  return sorted(steps, (a, b) => STEP_KINDS.indexOf(a.kind) - STEP_KINDS.indexOf(b.kind));
}

// -- from steps to the chart --

/**
 * @param {Row[]} rows
 * @param {{ beganAt: number, endedAt: number }} axis
 */
function waterfallSection(rows, axis, note = "") {
  if (!rows.length) return nothing;

  const allSteps = rows.flatMap((row) => row.steps);
  const usedKinds = STEP_KINDS.filter((kind) => allSteps.some((step) => step.kind === kind));
  const axisS = axis.endedAt - axis.beganAt;
  const ticks = ["0", formatDuration(axisS / 2), formatDuration(axisS)].map((text) => html`<span>${text}</span>`);
  return html`
    <section aria-labelledby="timeline">
      <div class="heading">
        <h2 id="timeline">Timeline</h2><span class="muted">${note}</span>
        <p class="legend">${usedKinds.map((kind) => colourKey(kind, STEP_NAMES[kind]))}</p>
      </div>
      <ul class="card waterfall">
        ${rows.map((row) => waterfallRow(row, axis))}
        <li class="muted"><span></span><span class="spread">${ticks}</span></li>
      </ul>
    </section>
  `;
}

function waterfallRow({ label, steps }, axis) {
  const description = steps.map((step) => step.text).join(", ");
  const durationS = maxOf(steps, (step) => step.endedAt) - minOf(steps, (step) => step.beganAt);
  return html`
    <li>
      <span class="ellipsis">${label}</span>
      <span class="track" role="img" aria-label=${description}>${steps.map((step) => stepBar(step, axis))}</span>
      <span class="numeric muted">${formatDuration(durationS)}</span>
    </li>
  `;
}

function stepBar(step, axis) {
  const durationS = step.endedAt - step.beganAt;
  const tooltip = durationS > 0 ? `${step.text}: ${formatDuration(durationS)}` : step.text;
  const left = percentOfAxis(step.beganAt - axis.beganAt, axis);
  const width = percentOfAxis(durationS, axis);
  return html`<i class=${step.kind} title=${tooltip} .style="left:${left}%;width:${width}%"></i>`;
}

function percentOfAxis(seconds, axis) {
  const axisS = Math.max(axis.endedAt - axis.beganAt, 0.001); // a pull that has just begun has no length yet
  return ((100 * seconds) / axisS).toFixed(2);
}
