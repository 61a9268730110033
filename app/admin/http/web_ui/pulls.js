// The view `#/pulls`: a card for each running rollout, and a table of the finished ones. The overview shows them too.
//
// The API lists single pulls, one for each node and attempt. pull_model.js groups those of one image into a `Rollout`.

import { clusterResource, fetchResult } from "./api.js";
import {
  capitalize, formatBytes, formatCount, formatNumber, formatPercent, formatRoughDuration, shortenNodeName,
} from "./format.js";
import { sorted, sumOf } from "./lists.js";
import { asLost, fallbackBytesOf, rolloutsOf, shareFromPeers } from "./pull_model.js";
import { lostTag, pullUrl, rolloutDuration, rolloutUrl, sourceLegend } from "./pull_widgets.js";
import { rolloutCard } from "./rollout.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import {
  icon, imageName, messageCard, missingReportsNote, rowLimit, searchField, searchText, showMoreFooter, sourceBar,
} from "./widgets.js";

/** A rollout keeps its card for this long after its end. */
const CARD_TTL_S = 8;
/** We ask for this many running pulls, and as many finished ones. */
const MAX_PULLS = 200;

/** The mirror does the searching, so that it also finds pulls that are older than the latest `MAX_PULLS`. */
const searchPulls = (text) => clusterResource("pulls", { q: text, limit: MAX_PULLS }, { intervalS: 1 });

export const pullListResource = searchPulls("");

export const pullsView = {
  title: "Pulls",
  // The overview calls its list `pullList`. With the same name, it would at first show the result of our search.
  resources: (route) => ({ foundPulls: searchPulls(searchText(route)) }),
  render({ foundPulls }, route, responses) {
    const tableFooter = (totalRows) => showMoreFooter(route, totalRows);
    const search = responses.foundPulls.resource.params.q; // the list may be that of an earlier search
    const hasFoundNothing = search && !allPullsOf(foundPulls).length;
    return html`
      <div class="heading">
        <h1>Pulls</h1>
        <div class="tools">${searchField(route, "Search by image, node or ID", () => openSearchedPull(route))}</div>
      </div>
      ${hasFoundNothing
        ? noMatchMessage(foundPulls)
        : rolloutSections(foundPulls, { maxRollouts: rowLimit(route), tableFooter, search })}
    `;
  },
};

const allPullsOf = ({ running, finished, lost }) => [...running, ...finished, ...lost.map(asLost)];

/** A search finds whole rollouts. Returns the one pull that it names by its id, if it does. */
const findPullById = (pullList, search) => allPullsOf(pullList).find((pull) => pull.id === search.toLowerCase());

/** Opens the pull with the typed id, or else the only rollout that matches. With several, we stay. */
async function openSearchedPull(route) {
  const text = searchText(route);
  if (!text) return;

  // The list on the screen may still be that of the previous keystroke.
  const pullList = (await fetchResult(searchPulls(text).url))?.body;
  const hasOperatorMovedOn = location.hash !== route.url;
  if (!pullList || hasOperatorMovedOn) return;

  const pull = findPullById(pullList, text);
  const rollouts = rolloutsOf(pullList);
  if (pull) location.assign(pullUrl(pull));
  else if (rollouts.length === 1) location.assign(rolloutUrl(rollouts[0]));
}

function noMatchMessage(pullList) {
  const advice = html`Give a node's name or a pull's ID in full. The mirrors keep only their latest pulls.
    <a href="#/images">Images</a> shows what the nodes have.`;
  return html`${missingReportsNote(pullList, "pulls")}${messageCard("No recent pull matches", advice)}`;
}

/**
 * The cards, and below them the table.
 *
 * @param {PullList} pullList
 * @param {object} options
 * @param {number} options.maxRollouts Limits the cards, and also the table's rows.
 * @param {(totalRows: number) => TemplateResult} options.tableFooter Offers the rows beyond that limit, if any.
 * @param {Set<string>} [options.deadNodes] The names of the nodes that don't respond.
 * @param {string} [options.search] The text by which the list's pulls were found.
 */
export function rolloutSections(pullList, { maxRollouts, tableFooter, deadNodes, search = "" }) {
  const rollouts = rolloutsOf(pullList);
  const finishedNewestFirst = sorted(rollouts.filter(isFinished), (a, b) => b.endedAt - a.endedAt);

  // The cards show what is running or has just ended. In a quiet cluster, the latest rollout keeps its card.
  let cardRollouts = rollouts.filter((rollout) => isCurrent(rollout, pullList.now_at)).slice(0, maxRollouts);
  if (!cardRollouts.length) cardRollouts = finishedNewestFirst.slice(0, 1);

  const footer = tableFooter(finishedNewestFirst.length);
  const isTruncated = pullList.finished.length >= MAX_PULLS;
  return html`
    ${cardSection(cardRollouts, pullList, { deadNodes, search })}
    ${finishedSection(finishedNewestFirst.slice(0, maxRollouts), pullList.now_at, footer)}
    ${isTruncated ? html`<p class="note">Only the latest ${MAX_PULLS} finished pulls are counted.</p>` : nothing}
  `;
}

function isFinished(rollout) {
  return rollout.running.length === 0;
}

function isCurrent(rollout, nowAt) {
  return !isFinished(rollout) || rollout.endedAt > nowAt - CARD_TTL_S;
}

// -- the cards --

function cardSection(rollouts, pullList, { deadNodes, search }) {
  const runningCount = pullList.running_total;
  const hasCards = rollouts.length > 0;

  const foundPull = findPullById(pullList, search);
  const { heading, remark } = foundPull ? describeFoundPull(foundPull) : describeCards(runningCount, search);

  const cardOf = (rollout) => rolloutCard(rollout, { deadNodes, markedId: foundPull?.id });
  const cards = repeat(rollouts, (rollout) => rollout.id, cardOf);
  const shownRunningCount = sumOf(rollouts, (rollout) => rollout.running.length);
  return html`
    <section aria-labelledby="running">
      <div class="heading">
        <h2 id="running">${heading}</h2>
        <span class="muted">${remark}</span>
        ${hasCards ? sourceLegend(rollouts.flatMap((rollout) => rollout.pulls)) : nothing}
      </div>
      ${missingReportsNote(pullList, "pulls")}
      ${hasCards ? cards : noPullsMessage(pullList)}
      ${morePullsNote(runningCount - shownRunningCount)}
    </section>
  `;
}

function describeFoundPull(pull) {
  const link = html`<a href=${pullUrl(pull)}>${pull.id} is the pull on ${shortenNodeName(pull.node)}</a>`;
  return { heading: "Found by its ID", remark: link };
}

function describeCards(runningCount, search) {
  if (runningCount) return { heading: "Pulling now", remark: formatCount(runningCount, "pull") };
  if (search) return { heading: "Latest match", remark: "No such pull is running" };
  return { heading: "Latest pull", remark: "No pull is running" };
}

function noPullsMessage({ unknown_nodes }) {
  const advice = html`Start a pod with an image that its node lacks, or run <code>crictl pull redis:7</code> on a node.
    The pull appears here within a second. If it doesn't, <code>rykte doctor</code> tells you why containerd does not
    use the mirror.`;
  return messageCard(unknown_nodes ? "No pulls on the other nodes" : "No pulls yet", advice);
}

function morePullsNote(count) {
  if (count <= 0) return nothing;
  return html`<p class="note">${icon("notice")}${formatCount(count, "more pull is", "more pulls are")} running.</p>`;
}

// -- the table --

function finishedSection(rollouts, nowAt, footer) {
  if (!rollouts.length) return nothing;
  return html`
    <section aria-labelledby="finished">
      <div class="heading"><h2 id="finished">Finished</h2></div>
      <div class="card">
        <table>
          <thead><tr>
            <th>Image</th>
            <th class="medium-up width-l">Pulled by</th>
            <th class="width-l">From peers</th>
            <th class="numeric medium-up width-m">Downloaded</th>
            <th class="numeric medium-up width-m">Time</th>
            <th class="numeric wide-up width-m">Ended</th>
          </tr></thead>
          <tbody>${repeat(rollouts, (rollout) => rollout.id, (rollout) => finishedRow(rollout, nowAt))}</tbody>
        </table>
        ${footer}
      </div>
    </section>
  `;
}

function finishedRow(rollout, nowAt) {
  const { pulls, from_peers, from_registry } = rollout;
  const pulledBy = pulls.length > 1 ? formatCount(pulls.length, "node") : shortenNodeName(pulls[0].node);
  const percentFromPeers = formatPercent(shareFromPeers(rollout));
  const age = `${formatRoughDuration(nowAt - rollout.endedAt)} ago`;
  return html`
    <tr>
      <td class="main">
        <a href=${rolloutUrl(rollout)}>${imageName(rollout.image)}</a> ${lostTag(rollout)} ${failureSummary(rollout)}
        <small class="narrow">${pulledBy} · ${rolloutDuration(rollout)} · ${age}</small>
      </td>
      <td class="medium-up ellipsis">${pulledBy}</td>
      <td><span class="share">${sourceBar(from_peers, fallbackBytesOf(rollout))}${percentFromPeers}</span></td>
      <td class="numeric medium-up">${formatBytes(from_peers + from_registry)}</td>
      <td class="numeric medium-up">${rolloutDuration(rollout)}</td>
      <td class="numeric muted wide-up">${age}</td>
    </tr>
  `;
}

/** Says how many nodes have failed. If the first of them got no manifest, it also says why. */
function failureSummary({ pulls, failed }) {
  if (!failed.length) return nothing;
  const failedCount = pulls.length > 1 ? formatNumber(failed.length) : "";
  const { problem: whyNoManifest } = failed[0];
  return html`
    <span class="tag error">${failedCount} failed</span>
    ${whyNoManifest ? html`<small>${capitalize(whyNoManifest)}</small>` : nothing}
  `;
}
