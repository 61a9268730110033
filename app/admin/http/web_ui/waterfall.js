// Draws the steps of a pull, or the pulls of a rollout, on a time axis.

import { bytes, count, duration, shortNode } from "./format.js";
import { endOf, startOf } from "./pull_model.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { key } from "./widgets.js";

/** The kinds of steps, in the order in which they cover each other. */
const KINDS = { wait: "Waiting", peers: "From peers", registry: "From the registry", unpacking: "Unpacking", broken: "Failover" };

const step = (pull, kind, began, ended, text = KINDS[kind]) => ({ kind, from: pull.began_at + began, to: pull.began_at + ended, text });
const unpacking = (pull) => (pull.unpacking_s ? [step(pull, "unpacking", pull.seconds, pull.seconds + pull.unpacking_s)] : []);
const senders = (segment) => (segment.source === "registry" ? "the registry" : segment.peers.join(", ") || "peers");

function partSteps(pull, part) {
  if (part.requested_s === null || part.state === "present") return [];
  const end = (part.state === "complete" && part.segments.at(-1)?.ended_s) || pull.seconds;
  const sent = (each) => step(pull, each.source, each.began_s, each.ended_s, `${bytes(each.bytes)} from ${senders(each)}`);
  const failed = ({ node, at_s, reason }) => step(pull, "broken", at_s, at_s, `${node} was given up (${reason})`);
  return [step(pull, "wait", part.requested_s, end), ...part.segments.map(sent), ...part.latest_failovers.map(failed)];
}

/** One row for the tag, each part that was downloaded, and the unpacking. `nameOf` returns the label of a part. */
export function pullWaterfall(pull, nameOf) {
  const [kind, who] = pull.resolver === "registry" ? ["registry", "registry"] : ["peers", "cluster"];
  const rows = [
    ["Tag", pull.resolving_s ? [step(pull, kind, -pull.resolving_s, 0, `The ${who} resolves the tag`)] : []],
    ...pull.parts.map((part) => [nameOf(part), partSteps(pull, part)]),
    ["Unpacking", unpacking(pull)],
  ];
  return chart("", rows.filter(([, steps]) => steps.length), startOf(pull), endOf(pull));
}

/** One row for each pull, the slowest first. `urlOf` returns the link to a pull. */
export function rolloutWaterfall({ pulls }, urlOf, most) {
  const order = Object.keys(KINDS);
  const row = (pull) => {
    const layers = pull.parts.filter((part) => part.kind === "layer").flatMap((part) => partSteps(pull, part));
    const steps = [step(pull, "wait", -pull.resolving_s, pull.seconds), ...layers.filter(({ kind }) => kind !== "wait"), ...unpacking(pull)];
    return [html`<a href=${urlOf(pull)}>${shortNode(pull.node)}</a>`, steps.sort((a, b) => order.indexOf(a.kind) - order.indexOf(b.kind))];
  };
  const slowest = [...pulls].sort((a, b) => endOf(b) - startOf(b) - (endOf(a) - startOf(a))).slice(0, most);
  const note = pulls.length > most ? `the slowest ${most} of ${count(pulls.length, "node")}` : "the slowest first";
  return chart(note, slowest.map(row), Math.min(...pulls.map(startOf)), Math.max(...pulls.map(endOf)));
}

function chart(note, rows, start, end) {
  if (!rows.length) return nothing;
  const share = (seconds) => `${((100 * seconds) / Math.max(end - start, 0.001)).toFixed(2)}%`;
  const mark = ({ kind, from, to, text }) =>
    html`<i class=${kind} title=${to > from ? `${text}: ${duration(to - from)}` : text} .style="left:${share(from - start)};width:${share(to - from)}"></i>`;
  const kinds = new Set(rows.flatMap(([, steps]) => steps.map(({ kind }) => kind)));
  const row = ([label, steps]) => html`
    <li>
      <span class="cut">${label}</span>
      <span class="track" role="img" aria-label=${steps.map((each) => each.text).join(", ")}>${steps.map(mark)}</span>
      <span class="figure muted">${duration(Math.max(...steps.map(({ to }) => to)) - Math.min(...steps.map(({ from }) => from)))}</span>
    </li>
  `;
  return html`
    <section aria-labelledby="timeline">
      <div class="heading">
        <h2 id="timeline">Timeline</h2><span class="muted">${note}</span>
        <p class="legend">${Object.entries(KINDS).map(([kind, text]) => (kinds.has(kind) ? key(kind, text) : nothing))}</p>
      </div>
      <ul class="card waterfall">
        ${rows.map(row)}
        <li class="muted"><span></span><span class="spread"><span>0</span><span>${duration((end - start) / 2)}</span><span>${duration(end - start)}</span></span></li>
      </ul>
    </section>
  `;
}
