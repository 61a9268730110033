// The templates that several views use.
//
// Bytes have the same colour everywhere. It comes from a CSS class for their source: "peers", "registry", or "local"
// for what a node had already. The Content-Security-Policy forbids the attribute `style`, so templates set sizes
// through the element's property, which lit-html writes as `.style=`.
//
// These classes of style.css lay out the columns of all tables:
//
//   medium-up, wide-up           The column is shown only on screens of at least 720 px, or 1100 px
//   width-s, width-m, width-l    The column's width. A column without one takes the rest
//   width-version                The width of a column of versions
//   main                         The cell that names the row. A tag in it gets a margin
//   numeric                      Aligned to the right
//   ellipsis                     A long text is cut off instead of wrapped

import { capitalize, formatBytes, formatCount, formatNumber, shortenDigest } from "./format.js";
import { sumOf } from "./lists.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";

/** A long list begins with this many rows, so that the web UI stays fast in large clusters. */
const INITIAL_ROWS = 100;
const MAX_ROWS = 10_000;
/** A bar with more segments draws them closer together. */
const MAX_SPACED_SEGMENTS = 16;

const CIRCLE_PATH = "M14.25 8a6.25 6.25 0 1 1-12.5 0 6.25 6.25 0 0 1 12.5 0";
const ICON_PATHS = {
  check: "M3.5 8.5l3 3 6-7",
  good: `${CIRCLE_PATH}M5.5 8.25l1.75 1.75 3.25-3.75`,
  error: `${CIRCLE_PATH}M5.9 5.9l4.2 4.2M10.1 5.9l-4.2 4.2`,
  warning: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.01",
  notice: `${CIRCLE_PATH}M8 7.5V11M8 5.1v.01`,
  waiting: `${CIRCLE_PATH}M8 4.75V8l2 1.5`,
  failover: "M2 5h11l-2.5-2.5M14 11H3l2.5 2.5",
  search: "M11.5 7a4.5 4.5 0 1 1-9 0 4.5 4.5 0 0 1 9 0M10.3 10.3L14 14",
  registry: "M4.5 12.5a3 3 0 0 1-.4-5.97 4 4 0 0 1 7.8 0 3 3 0 0 1-.4 5.97z",
  back: "M10 3L5 8l5 5",
};

// -- icons, texts and links --

/** The icons that name a *tone*, such as "good" or "error", have a CSS class of the same name for their colour. */
export function icon(name) {
  return html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${ICON_PATHS[name]}/></svg>`;
}

/** A green tick. Screen readers say `meaning` instead. */
export function checkMark(meaning) {
  return html`<span class="good">${icon("check")}<span class="visually-hidden">${meaning}</span></span>`;
}

/** Stands for a value that is missing. */
export const dash = html`<span class="muted">–</span>`;

/** A small square in the colour of this CSS class, followed by a text. */
export const colourKey = (cssClass, text) => html`<span class="key"><i class=${cssClass}></i>${text}</span>`;

/** A value with its label, for a `<dl>`. */
export const fact = (label, value) => html`<div><dt>${label}</dt><dd>${value}</dd></div>`;

/** The facts that say how many bytes come from peers, and how many don't. Without `restName`, only the first. */
export function sourceFacts(bytesFromPeers, restBytes, restName) {
  return html`
    ${fact(colourKey("peers", "Peers"), formatBytes(bytesFromPeers))}
    ${restName ? fact(colourKey("registry", capitalize(restName)), formatBytes(restBytes)) : nothing}
  `;
}

export function backLink(route, tab, text) {
  return html`<a class="back" href=${route.urlOfTab(tab)}>${icon("back")}${text}</a>`;
}

/** The quotes make the search exact, so that the link to `node-1` does not show `node-10`. */
export const nodeUrl = (name) => `#/nodes?q=${encodeURIComponent(`"${name}"`)}`;
export const nodeLink = (name) => html`<a href=${nodeUrl(name)}>${breakable(name)}</a>`;
export const imageUrl = (name) => `#/images/${encodeURIComponent(name)}`;

/** Lets a name wrap behind its separators. To a browser it is one word, which a narrow screen would cut anywhere. */
export const breakable = (name) => name.split(/(?<=[/:@_]|\D\.)/).map((piece) => html`${piece}<wbr>`);

/** The name of an image, with less weight on its registry and path. */
export function imageName(name) {
  const pathLength = name.lastIndexOf("/") + 1;
  const path = name.slice(0, pathLength);
  const rest = name.slice(pathLength);
  return html`<span class="image-name"><span>${breakable(path)}</span>${breakable(shortenDigest(rest))}</span>`;
}

/** Shows what a text has between backticks as code. The mirror's messages mark commands in this way. */
export function withInlineCode(text) {
  return text.split("`").map((piece, index) => {
    const isBetweenBackticks = index % 2 === 1;
    return isBetweenBackticks ? html`<code>${piece}</code>` : piece;
  });
}

/** A card that takes the place of missing content. `message` is a template, or a text that may have backticks. */
export function messageCard(title, message) {
  const content = typeof message === "string" ? withInlineCode(message) : message;
  return html`<div class="card empty"><h2>${title}</h2><p>${content}</p></div>`;
}

// -- bars --

/** A bar that is divided between peers and registries, by their bytes. */
export function sourceBar(bytesFromPeers, bytesFromRegistry) {
  const total = bytesFromPeers + bytesFromRegistry;
  const label = `${formatBytes(bytesFromPeers)} from peers, ${formatBytes(bytesFromRegistry)} from registries`;
  return html`
    <span class="split" role="img" aria-label=${label}>
      ${barFill("peers", bytesFromPeers / total)}${barFill("registry", bytesFromRegistry / total)}
    </span>
  `;
}

/**
 * A progress bar with one segment for each part of an image. A segment is as wide as its part is large, and fills in
 * the colours of its sources.
 *
 * @param {{ size: number, received: number, from_peers: number, from_registry: number, state?: string }[]} parts
 * @param {string} label For screen readers.
 */
export function partsBar(parts, label) {
  const totalSize = sumOf(parts, (part) => part.size) || 1;
  const segments = parts.map((part) => barSegment(part, totalSize));
  const isDense = parts.length > MAX_SPACED_SEGMENTS;
  return html`<span class="segments ${isDense ? "many" : ""}" role="img" aria-label=${label}>${segments}</span>`;
}

function barSegment(part, totalSize) {
  const size = Math.max(part.size, part.received, 1); // `part.size` is 0 while it is unknown

  // `received` includes the bytes that containerd had before the pull. A "present" part was complete already.
  const bytesWithoutSource = Math.max(0, part.received - part.from_peers - part.from_registry);
  const localBytes = part.state === "present" ? size : bytesWithoutSource;

  const fills = [
    barFill("local", localBytes / size),
    barFill("peers", part.from_peers / size),
    barFill("registry", part.from_registry / size),
  ];
  const widthPerMille = (1000 * size) / totalSize;
  return html`<span class=${part.state} .style="flex-grow:${widthPerMille}">${fills}</span>`;
}

/** Fills a share of a bar, from 0 to 1, in the colour of this source. */
function barFill(source, share) {
  const percent = 100 * Math.min(1, share || 0); // a bar without any bytes has the share NaN
  return html`<i class=${source} .style="width:${percent.toFixed(2)}%"></i>`;
}

// -- controls for long lists. They keep their state in the URL, and a new filter resets the parameter `rows` --

export const searchText = (route) => (route.params.get("q") ?? "").trim();

/** A field for the URL's parameter `q`, which it changes at each keystroke. */
export function searchField(route, label, onEnter = () => {}) {
  const onInput = (event) => route.setParams({ q: event.target.value, rows: "" });
  const onSubmit = (event) => {
    event.preventDefault();
    onEnter();
  };
  return html`
    <form class="search" role="search" @submit=${onSubmit}>
      ${icon("search")}
      <input type="search" aria-label=${label} placeholder=${label} spellcheck="false" autocomplete="off"
        autocapitalize="off" maxlength="255" .value=${route.params.get("q") ?? ""} @input=${onInput}>
    </form>
  `;
}

/** A button that turns a parameter of the URL on and off. */
export function filterButton(route, paramName, label) {
  const isOn = route.params.has(paramName);
  const onClick = () => route.setParams({ [paramName]: isOn ? "" : "true", rows: "" });
  return html`<button aria-pressed=${isOn} @click=${onClick}>${label}</button>`;
}

/** Returns how many rows a long list may show. */
export function rowLimit(route) {
  const requestedRows = parseInt(route.params.get("rows")) || 0;
  return Math.min(MAX_ROWS, Math.max(INITIAL_ROWS, requestedRows));
}

/** The footer below a table that is longer than the `rowLimit`. Its button doubles the limit, up to `MAX_ROWS`. */
export function showMoreFooter(route, totalRows) {
  const limit = rowLimit(route);
  if (totalRows <= limit) return nothing;

  // The button may vanish with this click. So the focus goes to the last row, from which Tab leads into the new ones.
  const showMore = (event) => {
    const lastRow = event.target.closest(".card").querySelector("tbody tr:last-child");
    lastRow.tabIndex = -1;
    lastRow.focus({ preventScroll: true });
    route.setParams({ rows: 2 * limit });
  };
  return html`
    <p class="more">
      <span class="muted">${formatNumber(limit)} of ${formatNumber(totalRows)}</span>
      ${limit < MAX_ROWS ? html`<button @click=${showMore}>Show more</button>` : nothing}
    </p>
  `;
}

// -- problems --

/** A line above a view's content that says what this lacks, and why. */
export function missingDataNote(headline, reasons = nothing) {
  return html`<p class="note missing-data">${icon("notice")}<span><strong>${headline}</strong> ${reasons}</span></p>`;
}

/**
 * Says that a list lacks the reports of some nodes, and why.
 *
 * @param {PullList | ImageList} list
 * @param {string} whatMayBeMissing For example "pulls".
 */
export function missingReportsNote(list, whatMayBeMissing) {
  if (!list.unknown_nodes) return nothing;

  // `unknown_nodes` counts the nodes without a report, and `unknown_states` counts them by the reason.
  const { pending = 0, left_out: leftOut = 0, stopped = 0 } = list.unknown_states;
  const silent = list.unknown_nodes - pending - leftOut - stopped;
  const linkToNodes = (text) => html`<a href="#/nodes?unhealthy=true">${text}</a>`;
  return missingDataNote(
    `This leaves out ${formatCount(list.unknown_nodes, "node")}, so ${whatMayBeMissing} may be missing.`,
    html`
      ${pending ? `${formatCount(pending, "report has", "reports have")} not arrived yet.` : nothing}
      ${leftOut ? `The mirror has no room for ${formatCount(leftOut, "report")}.` : nothing}
      ${stopped ? html`${linkToNodes(formatCount(stopped, "mirror has", "mirrors have"))} stopped.` : nothing}
      ${silent ? html`${linkToNodes(formatCount(silent, "node has", "nodes have"))} sent no report.` : nothing}
    `,
  );
}

/**
 * A list item with a fault that the doctor has found, and its fix.
 *
 * @param {FindingInfo} finding
 * @param {TemplateResult} details Says where it was found, and what exactly.
 */
export function findingItem({ name, severity, meaning, fix }, details) {
  const tone = ["warning", "notice"].includes(severity) ? severity : "error";
  return html`
    <li class="finding">
      <span class=${tone}>${icon(tone)}</span>
      <div>
        <div>
          <h3>${name} <span class="tag ${tone}">${severity}</span></h3>
          <p>${withInlineCode(meaning)}</p>
          ${details}
        </div>
        <div><h4>Fix</h4><p>${withInlineCode(fix)}</p></div>
      </div>
    </li>
  `;
}
