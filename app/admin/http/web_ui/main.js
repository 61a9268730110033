// The frame of the web UI: it chooses the view from the URL, gets the view's data, and renders it again after each change.
//
// A view has a `title`, says in `needs(route)` which responses of the API it shows, and returns a template from
// `render(data, route)`. Templates escape all values, so no name from another machine can become markup.

import { Api } from "./api.js";
import { clock, count } from "./format.js";
import { explanation } from "./explanation.js";
import { images } from "./images.js";
import { nodes } from "./nodes.js";
import { overview } from "./overview.js";
import { pull } from "./pull_details.js";
import { pulls } from "./pulls.js";
import { rollout } from "./rollout.js";
import { html, nothing, render } from "./vendor/lit-html/lit-html.js";
import { empty, icon } from "./widgets.js";

const TABS = { "": overview, pulls, nodes, images };
/** The views of one item, at `#/KIND/ID`, and the tab that each belongs to. */
const DETAILS = { pulls: [pull, "pulls"], rollouts: [rollout, "pulls"], images: [explanation, "images"] };
const unknown = {
  title: "Not found",
  needs: () => ({}),
  render: () => empty("There is no such view", html`Go to the <a href="#/">overview</a>.`),
};

const api = new Api(draw);
let route;

function readRoute() {
  const [, path, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)/s);
  const [, kind, id] = path.match(/^([^/]*)\/?(.*)/s);
  const table = id ? DETAILS : TABS;
  const [view, tab = kind] = Object.hasOwn(table, kind) ? [table[kind]].flat() : [unknown];
  return { view, tab, path, id: decoded(id), query: new URLSearchParams(query), change };
}

function decoded(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
}

/** Sets parameters of the URL, without a new entry in the history. Empty ones are removed. */
function change(values) {
  for (const [name, value] of Object.entries(values)) {
    if (value) route.query.set(name, value);
    else route.query.delete(name);
  }
  history.replaceState(null, "", `#/${route.path}?${route.query}`.replace(/\?$/, ""));
  follow();
}

function follow() {
  const before = route;
  route = readRoute();
  document.title = `${route.view.title} · Rykte`;
  api.watch(route.view.needs(route));
  draw();
  if (before && before.path !== route.path) {
    scrollTo(0, 0);
    document.querySelector("main").focus({ preventScroll: true });
  }
}

function draw() {
  const tab = ([path, view]) =>
    html`<a href="#/${path}" aria-current=${path === route.tab ? "page" : nothing}>${view.title}</a>`;
  const page = html`
    <header class="top">
      <div>
        <a class="brand" href="#/"><img src="static/icon.svg" alt="" width="24" height="24">Rykte</a>
        <nav aria-label="Views">${Object.entries(TABS).map(tab)}</nav>
        <p class="connection ${api.isLost ? "bad" : "good"}">
          <i class="dot"></i>${api.isLost ? "Offline" : "Live"}
          ${api.node ? html`<span class="muted">via ${api.node}</span>` : nothing}
        </p>
      </div>
      <div role="alert">${api.isLost ? lost() : nothing}</div>
    </header>
    <main tabindex="-1" class=${api.isLost ? "stale" : ""}>${content()}</main>
  `;
  render(page, document.body);
}

function content() {
  const { data, leftOut, error } = api.read();
  if (error) return empty("The mirror can't show this", error);
  if (!data) return html`<h1 class="loading">Loading…</h1>`;
  const gap = html`<p class="note gap">${icon("notice")}<strong>This leaves out ${count(leftOut, "entry", "entries")}, because the response would be too large.</strong></p>`;
  return html`${leftOut ? gap : nothing}${route.view.render(data, route)}`;
}

function lost() {
  return html`
    <p class="lost">
      ${icon("error")}
      <span>
        <strong>The mirror does not respond.</strong>
        ${api.heardAt ? `This is the state of ${clock(api.heardAt)}.` : nothing}
        It may be busy, so the web UI keeps trying. If this lasts, check that <code>rykte ui</code> or your port forwarding still runs.
      </span>
    </p>
  `;
}

addEventListener("hashchange", follow);
follow();
