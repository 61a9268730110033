// The card and the view of one rollout.

import { need } from "./api.js";
import { bytes, clock, count, duration, number, percent, rate, roughly, shortNode, some, sum } from "./format.js";
import { FEW, TINY, graph, trace } from "./graph.js";
import { REGISTRY, progress, summarize, suppliers } from "./pull_model.js";
import { bar, cause, layersOf, legend, otherHosts, pullUrl, took, urlOf, withoutManifest } from "./pull_widgets.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { rolloutWaterfall } from "./waterfall.js";
import { back, dash, fact, icon, imageName, key } from "./widgets.js";

/** In a list, a rollout shows at most this many nodes. Its own view shows all. */
export const MAX_ROWS = 60;
/** With more nodes than this, the rows are in several columns. */
const COLUMN = 24;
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

export function card(rollout, most, dead = new Set()) {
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
