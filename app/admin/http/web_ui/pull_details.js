// The view of one pull.

import { need } from "./api.js";
import { bytes, clock, count, duration, percent, rate, roughly, sentence, some, sum } from "./format.js";
import { bar, cause, layersOf, legend, otherHosts, savedShare, withoutManifest } from "./pull_widgets.js";
import { partName } from "./pull_widgets.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { pullWaterfall } from "./waterfall.js";
import { back, dash, fact, icon, imageName, imageUrl, key, nodeLink, prose, segments } from "./widgets.js";

export const pull = {
  title: "Pull",
  needs: (route) => ({ pull: need(`pulls/${encodeURIComponent(route.id)}`, { wait: 1 }, { everyS: 1 }) }),
  render: ({ pull }) => story(pull),
};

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
