// Draws where the time of a pull or a rollout went, like the network panel of a browser.
//
// Each row has bars on a common time axis. A later bar of a row is drawn over the earlier ones. So the row of a
// download begins with one long "wait" bar, which stays visible wherever nothing else happened:
//
//     Layer 4f4fb700ef54    ░░░████████|░░▓▓▓▓▓▓      ░ waiting   █ from peers   | failover   ▓ from the registry

import { capitalize, formatBytes, formatCount, formatDuration, shortenNodeName } from "./format.js";
import { maxOf, minOf, sorted } from "./lists.js";
import { endOf, fallbackNameOf, layersOf, referenceNounOf, startOf } from "./pull_model.js";
import { partName, pullUrl } from "./pull_widgets.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { colourKey } from "./widgets.js";

/** The kinds of bars, which are CSS classes, with their names in the legend. `wholePullBars` draws in this order. */
const BAR_NAMES = {
  wait: "Waiting",
  peers: "From peers",
  registry: "From the registry",
  unpacking: "Unpacking",
  "failover-mark": "Failover",
};
const BAR_KINDS = Object.keys(BAR_NAMES);
const MAX_ROLLOUT_ROWS = 60;

/** @typedef {{ kind: string, beganAt: number, endedAt: number, text: string }} Bar Its times are Unix times. */
/** @typedef {{ label: string | TemplateResult, bars: Bar[] }} Row */

/** Draws a row for the pull's tag, for each part that was requested, and for the unpacking. */
export function pullWaterfall(pull) {
  const rows = [
    { label: capitalize(referenceNounOf(pull.image)), bars: tagBars(pull) },
    ...pull.parts.map((part) => ({ label: partName(part), bars: partBars(pull, part) })),
    { label: "Unpacking", bars: unpackingBars(pull) },
  ];
  const rowsWithBars = rows.filter((row) => row.bars.length);
  return waterfallSection([pull], rowsWithBars, { beganAt: startOf(pull), endedAt: endOf(pull) });
}

/** Draws a row for each node of a `Rollout`, the slowest first. */
export function rolloutWaterfall({ pulls }) {
  const durationOf = (pull) => endOf(pull) - startOf(pull);
  const slowestPulls = sorted(pulls, (a, b) => durationOf(b) - durationOf(a)).slice(0, MAX_ROLLOUT_ROWS);
  const rows = slowestPulls.map((pull) => ({
    label: html`<a href=${pullUrl(pull)}>${shortenNodeName(pull.node)}</a>${pull.state === "lost" ? " (lost)" : ""}`,
    bars: wholePullBars(pull),
  }));

  let note = "the slowest first";
  if (rows.length < pulls.length) note = `the slowest ${rows.length} of ${formatCount(pulls.length, "node")}`;
  return waterfallSection(pulls, rows, { beganAt: minOf(pulls, startOf), endedAt: maxOf(pulls, endOf) }, note);
}

// -- from a pull to its bars --

/** @returns {Bar} Turns the API's times, which are seconds since the download began, into Unix times. */
function makeBar(pull, { kind, fromS, toS, text = BAR_NAMES[kind] }) {
  return { kind, beganAt: pull.began_at + fromS, endedAt: pull.began_at + toS, text };
}

/** The tag is resolved before the download, so this bar begins at a negative time. */
function tagBars(pull) {
  if (!pull.resolving_s) return [];
  const times = { fromS: -pull.resolving_s, toS: 0 };
  const noun = referenceNounOf(pull.image);
  if (pull.resolver === "registry") {
    return [makeBar(pull, { kind: "registry", ...times, text: `The registry resolves the ${noun}` })];
  }
  return [makeBar(pull, { kind: "peers", ...times, text: `The cluster resolves the ${noun}` })];
}

function unpackingBars(pull) {
  if (!pull.unpacking_s) return [];
  return [makeBar(pull, { kind: "unpacking", fromS: pull.seconds, toS: pull.seconds + pull.unpacking_s })];
}

function partBars(pull, part) {
  if (part.requested_s === null || part.state === "present") return [];

  // The API's `segments` are stretches of bytes from one source each. A complete part ends with its last one. If that
  // end is missing or 0, or the part is not complete, the part lasts until the pull's download ends.
  const lastByteS = part.segments.at(-1)?.ended_s;
  const endedS = part.state === "complete" && lastByteS ? lastByteS : pull.seconds;
  return [
    makeBar(pull, { kind: "wait", fromS: part.requested_s, toS: endedS }),
    ...part.segments.map((segment) => segmentBar(pull, segment)),
    ...part.latest_failovers.map((failover) => failoverBar(pull, failover)),
  ];
}

function segmentBar(pull, { source, peers, bytes, began_s, ended_s }) {
  const peerNames = peers.join(", ") || "peers";
  const sender = source === "registry" ? `the ${fallbackNameOf([pull])}` : peerNames;
  return makeBar(pull, { kind: source, fromS: began_s, toS: ended_s, text: `${formatBytes(bytes)} from ${sender}` });
}

function failoverBar(pull, { node, at_s, reason }) {
  return makeBar(pull, { kind: "failover-mark", fromS: at_s, toS: at_s, text: `${node} was given up (${reason})` });
}

/** Puts all layers of a pull into one row, with one wait for the whole pull instead of one for each layer. */
function wholePullBars(pull) {
  const layerBars = layersOf(pull).flatMap((layer) => partBars(pull, layer));
  const bars = [
    makeBar(pull, { kind: "wait", fromS: -pull.resolving_s, toS: pull.seconds }),
    ...layerBars.filter((bar) => bar.kind !== "wait"),
    ...unpackingBars(pull),
  ];

  // Layers arrive in parallel, so their bars overlap. Unsorted, one layer's bytes could hide another's failover.
  return sorted(bars, (a, b) => BAR_KINDS.indexOf(a.kind) - BAR_KINDS.indexOf(b.kind));
}

// -- from bars to the chart --

/**
 * @param {PullInfo[]} pulls
 * @param {Row[]} rows
 * @param {{ beganAt: number, endedAt: number }} axis
 */
function waterfallSection(pulls, rows, axis, note = "") {
  if (!rows.length) return nothing;

  const allBars = rows.flatMap((row) => row.bars);
  const usedKinds = BAR_KINDS.filter((kind) => allBars.some((bar) => bar.kind === kind));
  const barNames = { ...BAR_NAMES, registry: `From the ${fallbackNameOf(pulls)}` };
  const axisS = axis.endedAt - axis.beganAt;
  const ticks = ["0", formatDuration(axisS / 2), formatDuration(axisS)].map((text) => html`<span>${text}</span>`);
  return html`
    <section aria-labelledby="timeline">
      <div class="heading">
        <h2 id="timeline">Timeline</h2><span class="muted">${note}</span>
        <p class="legend">${usedKinds.map((kind) => colourKey(kind, barNames[kind]))}</p>
      </div>
      <ul class="card waterfall">
        ${rows.map((row) => waterfallRow(row, axis))}
        <li class="muted"><span></span><span class="spread">${ticks}</span></li>
      </ul>
    </section>
  `;
}

function waterfallRow({ label, bars }, axis) {
  const description = bars.map((bar) => bar.text).join(", ");
  const durationS = maxOf(bars, (bar) => bar.endedAt) - minOf(bars, (bar) => bar.beganAt);
  return html`
    <li>
      <span class="ellipsis">${label}</span>
      <span class="track" role="img" aria-label=${description}>${bars.map((bar) => drawBar(bar, axis))}</span>
      <span class="numeric muted">${formatDuration(durationS)}</span>
    </li>
  `;
}

function drawBar(bar, axis) {
  const durationS = bar.endedAt - bar.beganAt;
  const tooltip = durationS > 0 ? `${bar.text}: ${formatDuration(durationS)}` : bar.text;
  const left = percentOfAxis(bar.beganAt - axis.beganAt, axis);
  const width = percentOfAxis(durationS, axis);
  return html`<i class=${bar.kind} title=${tooltip} .style="left:${left}%;width:${width}%"></i>`;
}

function percentOfAxis(seconds, axis) {
  const axisS = Math.max(axis.endedAt - axis.beganAt, 0.001); // a pull that has just begun has no length yet
  return ((100 * seconds) / axisS).toFixed(2);
}
