// The views of pulls: all rollouts, one rollout, and the story of one pull.

import { needOfCluster } from "./api.js";
import { bytes, count, number, percent, roughly, sentence, shortNode, sum } from "./format.js";
import { rolloutsOf } from "./pull_model.js";
import { legend, savedShare, took, urlOf } from "./pull_widgets.js";
import { MAX_ROWS, card } from "./rollout.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { empty, icon, imageName, more, rows, split, unknownNodes } from "./widgets.js";

/** A finished rollout keeps its place for this many seconds. */
const LINGER_S = 8;
/** The lists ask for this many running pulls, and as many finished ones. */
const MAX_PULLS = 200;
export const needPulls = () => needOfCluster("pulls", 1, { limit: MAX_PULLS });

export const pulls = {
  title: "Pulls",
  needs: () => ({ pulls: needPulls() }),
  render: ({ pulls }, route) => html`<h1 class="hidden">Pulls</h1>${pullSections(pulls, rows(route), (total) => more(route, total))}`,
};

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
