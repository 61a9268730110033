// The web UI shows an operator what the mirrors of a cluster are doing: which images are being pulled, where their
// bytes come from, and which nodes are unhealthy. Any mirror serves these files, and collects the data from its peers.
// There is no build step, so the browser loads the modules as they are.
//
// From a URL to the screen. The operator opens `#/pulls/abc`:
//
// 1. `showCurrentUrl` parses the URL into a route, and finds its view, here `pullView`.
// 2. The view names the API resources that it shows. The `Poller` requests them again and again.
// 3. After each response, `renderPage` calls the view, which returns a lit-html template for all of its content.
//    lit-html changes only the DOM nodes that differ. It inserts values as text, so a name from another machine can't
//    become markup.
//
// Views keep no state. What the operator chooses, such as a search text, is a parameter of the URL.
//
// Read the files in this order:
//
// - api.js polls the mirror.
// - nodes.js, images.js and explanation.js are simple views.
// - pull_model.js computes what the views of pulls show: pulls.js (all), rollout.js (one image) and pull_details.js
//   (one node). Their diagrams are in waterfall.js, and in graph.js with graph_layout.js.
// - overview.js shows a summary of the cluster (with traffic_chart.js), and below it the rollouts of pulls.js.
// - format.js, lists.js, widgets.js and pull_widgets.js have shared helpers.
//
// Terms:
//
//   mirror    Rykte's process on a node. The other mirrors are its peers
//   pull      One node gets one image: it resolves the tag, downloads the parts, and unpacks them
//   part      A manifest, config or layer of an image
//   rollout   The pulls of one image at about the same time, usually on many nodes
//   supplier  A node, or the registry, from which a pull gets layers
//   failover  A node gives up the peer from which it was getting a part
//   fallback  A node gets a part from the registry instead of from peers
//   report    What a peer tells our mirror about its own node
//   finding   A fault as one node's self-test, the doctor, has found it
//
// Types such as `PullInfo` are the API's responses, with fields in snake_case. app/admin/documents.py describes them.
// Sizes are in bytes, durations in seconds, and points in time are Unix times.

import { Poller } from "./api.js";
import { explanationView } from "./explanation.js";
import { formatCount, formatTimeOfDay } from "./format.js";
import { imagesView } from "./images.js";
import { minOf, sumOf } from "./lists.js";
import { nodesView } from "./nodes.js";
import { overviewView } from "./overview.js";
import { pullView } from "./pull_details.js";
import { pullsView } from "./pulls.js";
import { rolloutView } from "./rollout.js";
import { html, nothing, render } from "./vendor/lit-html/lit-html.js";
import { icon, messageCard, missingDataNote } from "./widgets.js";

/**
 * @typedef {object} View
 * @property {string} title
 * @property {string} [tab] The tab to mark, if that is not the route's `section`.
 * @property {(route: Route) => Object<string, ApiResource>} resources What to poll, under names of the view's choice.
 * @property {(bodies: object, route: Route, responses: Object<string, ApiResponse>) => TemplateResult} render Gets
 *   the bodies and the whole responses under the same names.
 */

/**
 * @typedef {object} Route A URL of the form `#/SECTION/ID?PARAMS`, and its view.
 * @property {View} view
 * @property {string} url From the `#` on.
 * @property {string} path All between `#/` and `?`.
 * @property {string} section
 * @property {string} id Names one pull, rollout or image. It is empty for a tab.
 * @property {URLSearchParams} params
 * @property {(values: object) => void} setParams Changes parameters of the URL, and renders the view again.
 * @property {(tab: string) => string} urlOfTab The URL that a tab had last, with its search and filters.
 */

/** The views at `#/SECTION`, in the order of the navigation bar. */
const TAB_VIEWS = new Map([
  ["", overviewView],
  ["pulls", pullsView],
  ["nodes", nodesView],
  ["images", imagesView],
]);
/** The views at `#/SECTION/ID`. */
const DETAIL_VIEWS = new Map([
  ["pulls", pullView],
  ["rollouts", rolloutView],
  ["images", explanationView],
]);
const notFoundView = {
  title: "Not found",
  resources: () => ({}),
  render: () => messageCard("There is no such view", html`Go to the <a href="#/">overview</a>.`),
};

const poller = new Poller(renderPage);
/** @type {Route} */
let route;
/** The last URL, scroll position and focus of each view, by its path, so that the operator can return there. */
const places = new Map();
/** Where to scroll and what to focus as soon as the view has its content, or null. */
let pendingPlace = null;

// -- from the URL to a view --

function showCurrentUrl() {
  const previousRoute = route;
  route = parseRoute(location.hash);
  document.title = `${route.view.title} · Rykte`;
  poller.watch(route.view.resources(route));

  // Another path is like a new page. If only the parameters differ, the operator may still be typing a search.
  if (previousRoute && previousRoute.path !== route.path) {
    places.set(previousRoute.path, { url: previousRoute.url, scrollY, focus: describeFocus() });
    const place = places.get(route.path);
    pendingPlace = place?.url === route.url ? place : { scrollY: 0, focus: null };
    document.querySelector("main").focus({ preventScroll: true });
  }
  renderPage();
}

/** A view's elements are made anew when the operator returns, so we know a control again by where it leads. */
const targetOf = (control) => control.getAttribute("href")?.replace(/\?also=.*/, "") ?? control.tagName;
const controlsWith = (target) =>
  [...document.querySelectorAll("main :is(a, input)")].filter((control) => targetOf(control) === target);

function describeFocus() {
  const target = targetOf(document.activeElement);
  return { target, position: controlsWith(target).indexOf(document.activeElement) };
}

/** Without this, the first Tab after Back would jump from the middle of a long list to its top. */
function restoreFocus({ target, position }) {
  const hasOperatorMovedOn = document.activeElement !== document.querySelector("main");
  if (!hasOperatorMovedOn) controlsWith(target)[position]?.focus({ preventScroll: true });
}

function urlOfTab(tab) {
  return places.get(tab)?.url ?? `#/${tab}`;
}

/** @returns {Route} */
function parseRoute(hash) {
  const { path, query } = hash.match(/^#?\/?(?<path>[^?]*)\??(?<query>.*)/s).groups;
  const { section, id } = path.match(/^(?<section>[^/]*)\/?(?<id>.*)/s).groups;
  const views = id ? DETAIL_VIEWS : TAB_VIEWS;
  const view = views.get(section) ?? notFoundView;
  const params = new URLSearchParams(query);
  return { view, url: hash || "#/", path, section, id: decodeId(id), params, setParams, urlOfTab };
}

function decodeId(id) {
  try {
    return decodeURIComponent(id);
  } catch {
    return id; // a URL that was typed by hand may have a stray `%`
  }
}

/** Sets parameters of the URL, without a new entry in the browser's history. An empty value removes its parameter. */
function setParams(values) {
  for (const [name, value] of Object.entries(values)) {
    if (value) route.params.set(name, value);
    else route.params.delete(name);
  }

  const query = route.params.toString();
  history.replaceState(null, "", query ? `#/${route.path}?${query}` : `#/${route.path}`);
  showCurrentUrl(); // `replaceState` fires no `hashchange`
}

// -- the frame around the view --

function renderPage() {
  const { isOffline } = poller;
  const { responses, refusal } = poller.latest();
  const page = html`
    <header class="top">
      <div>
        <a class="brand" href="#/"><img src="static/icon.svg" alt="" width="24" height="24">Rykte</a>
        <nav aria-label="Views">${tabLinks()}</nav>
        ${connectionState()}
      </div>
    </header>
    <div role="alert">${isOffline ? offlineAlert(responses) : nothing}</div>
    <main tabindex="-1" class=${isOffline || refusal ? "stale" : ""}>${viewContent(responses, refusal)}</main>
  `;
  render(page, document.body);

  // The browser can't restore the position itself, since the view is still empty when the URL changes.
  if (!pendingPlace) return;
  scrollTo(0, pendingPlace.scrollY);
  if (!responses) return;
  if (pendingPlace.focus) restoreFocus(pendingPlace.focus);
  pendingPlace = null;
}

/** Says neither "Live" nor "Offline" while the view's first request is running, or while the mirror refuses it. */
function connectionState() {
  const via = poller.mirrorNode ? html`<span class="muted">via ${poller.mirrorNode}</span>` : nothing;
  if (poller.isOffline) return html`<p class="connection bad"><i class="dot"></i>Offline ${via}</p>`;
  if (poller.isLive) return html`<p class="connection good"><i class="dot"></i>Live ${via}</p>`;
  return html`<p class="connection">${via}</p>`;
}

function tabLinks() {
  const currentTab = route.view.tab ?? route.section;
  return [...TAB_VIEWS].map(([tab, view]) => {
    const ariaCurrent = tab === currentTab ? "page" : nothing;
    return html`<a href="#/${tab}" aria-current=${ariaCurrent}>${view.title}</a>`;
  });
}

function viewContent(responses, refusal) {
  if (responses) {
    const bodies = Object.fromEntries(Object.entries(responses).map(([name, { body }]) => [name, body]));
    const notes = [refusalNote(responses, refusal), unappliedSearchNote(responses), truncationNote(responses)];
    return html`${notes}${route.view.render(bodies, route, responses)}`;
  }
  if (refusal) return messageCard("The mirror can't show this", refusal);
  if (poller.isOffline) return messageCard("No data for this view", "It appears when the mirror responds.");
  return html`<h1 class="loading">Loading…</h1>`;
}

/** The view stays if the mirror no longer has its data, as when the node of a pull has died. */
function refusalNote(responses, refusal) {
  if (!refusal) return nothing;
  return missingDataNote(describeAge(responses), `The mirror can't update it: ${refusal}.`);
}

/** The mirror does the searching and the filtering in long lists, so without it, we only have the earlier result. */
function unappliedSearchNote(responses) {
  const wanted = route.view.resources(route);
  const isApplied = Object.entries(responses).every(([name, { resource }]) => resource.url === wanted[name].url);
  if (isApplied || !poller.isOffline) return nothing;
  return missingDataNote("This is the earlier list.", "Your search and filters apply when the mirror responds.");
}

function truncationNote(responses) {
  const droppedEntries = sumOf(Object.values(responses), (response) => response.droppedEntries);
  if (!droppedEntries) return nothing;
  const entries = formatCount(droppedEntries, "entry", "entries");
  return missingDataNote(`This leaves out ${entries}, because the response would be too large.`);
}

function describeAge(responses) {
  const receivedAt = minOf(Object.values(responses), (response) => response.receivedAt);
  return `This is the state of ${formatTimeOfDay(receivedAt)}.`;
}

function offlineAlert(responses) {
  return html`
    <p class="offline">
      ${icon("error")}
      <span>
        <strong>The mirror does not respond.</strong>
        ${responses ? describeAge(responses) : nothing}
        It may be down or busy, so the web UI keeps trying. If this lasts, check that the mirror runs, and also
        <code>rykte ui</code> or your port forwarding.
      </span>
    </p>
  `;
}

history.scrollRestoration = "manual";
addEventListener("hashchange", showCurrentUrl);
showCurrentUrl();
