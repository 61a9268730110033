// The parts that several views use.
//
// The Content-Security-Policy forbids the attribute `style`. So sizes are set by the property, with `.style`.

import { bytes, count, number, shortDigest, sum } from "./format.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";

/** Long lists grow in steps of this many rows, so that the web UI stays fast in large clusters. */
const ROWS = 100;

const RING = "M14.25 8a6.25 6.25 0 1 1-12.5 0 6.25 6.25 0 0 1 12.5 0";
const ICONS = {
  check: "M3.5 8.5l3 3 6-7",
  good: `${RING}M5.5 8.25l1.75 1.75 3.25-3.75`,
  error: `${RING}M5.9 5.9l4.2 4.2M10.1 5.9l-4.2 4.2`,
  warning: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.01",
  notice: `${RING}M8 7.5V11M8 5.1v.01`,
  waiting: `${RING}M8 4.75V8l2 1.5`,
  failover: "M2 5h11l-2.5-2.5M14 11H3l2.5 2.5",
  search: "M11.5 7a4.5 4.5 0 1 1-9 0 4.5 4.5 0 0 1 9 0M10.3 10.3L14 14",
  registry: "M4.5 12.5a3 3 0 0 1-.4-5.97 4 4 0 0 1 7.8 0 3 3 0 0 1-.4 5.97z",
  back: "M10 3L5 8l5 5",
};

export const icon = (name) => html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${ICONS[name]}/></svg>`;
export const width = (share) => `width:${(100 * Math.min(1, share || 0)).toFixed(2)}%`;
export const key = (source, text) => html`<span class="key"><i class=${source}></i>${text}</span>`;
export const back = (path, text) => html`<a class="back" href="#/${path}">${icon("back")}${text}</a>`;
export const nodeLink = (name) => html`<a href="#/nodes?q=${encodeURIComponent(name)}">${name}</a>`;
export const imageUrl = (name) => `#/images/${encodeURIComponent(name)}`;
export const fact = (name, value) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`;
export const dash = html`<span class="muted">–</span>`;

/** Shows a text of the mirror, which has commands in backticks. */
export const prose = (text) => text.split("`").map((piece, index) => (index % 2 ? html`<code>${piece}</code>` : piece));

export function empty(title, text) {
  return html`<div class="card empty"><h2>${title}</h2><p>${typeof text === "string" ? prose(text) : text}</p></div>`;
}

/** Shows the name of an image, with less weight on its registry and path. */
export function imageName(name) {
  const cut = name.lastIndexOf("/") + 1;
  return html`<span class="image-name"><span>${name.slice(0, cut)}</span>${shortDigest(name.slice(cut))}</span>`;
}

/** A bar that shows the shares of peers and registry. */
export function split(fromPeers, fromRegistry) {
  const total = fromPeers + fromRegistry;
  return html`
    <span class="split" role="img" aria-label="${bytes(fromPeers)} from peers, ${bytes(fromRegistry)} from registries">
      <i class="peers" .style=${width(fromPeers / total)}></i><i class="registry" .style=${width(fromRegistry / total)}></i>
    </span>
  `;
}

/** A bar with one segment for each part. Each fills in the colour of its source. */
export function segments(parts, label) {
  const total = sum(parts, (part) => part.size) || 1;
  const segment = (part) => {
    const size = Math.max(part.size, part.received, 1);
    const had = part.state === "present" ? size : Math.max(0, part.received - part.from_peers - part.from_registry);
    return html`<span class=${part.state} .style="flex-grow:${(1000 * size) / total}"
      ><i class="local" .style=${width(had / size)}></i
      ><i class="peers" .style=${width(part.from_peers / size)}></i
      ><i class="registry" .style=${width(part.from_registry / size)}></i
    ></span>`;
  };
  return html`<span class="segments ${parts.length > 16 ? "many" : ""}" role="img" aria-label=${label}>${parts.map(segment)}</span>`;
}

/** A field that keeps its text in the URL, as `q`. */
export function search(route, label, submit = () => {}) {
  const submitted = (event) => {
    event.preventDefault();
    submit();
  };
  return html`
    <form class="search" role="search" @submit=${submitted}>
      ${icon("search")}
      <input type="search" aria-label=${label} placeholder=${label} spellcheck="false" autocomplete="off"
        autocapitalize="off" maxlength="255" .value=${route.query.get("q") ?? ""}
        @input=${(event) => route.change({ q: event.target.value, rows: "" })}>
    </form>
  `;
}

/** A button that turns a parameter of the URL on and off. */
export function toggle(route, name, text) {
  const isOn = route.query.has(name);
  const click = () => route.change({ [name]: isOn ? "" : "true", rows: "" });
  return html`<button aria-pressed=${isOn} @click=${click}>${text}</button>`;
}

/** Returns how many rows of a long list the URL asks for. */
export const rows = (route) => Math.min(10_000, Math.max(ROWS, parseInt(route.query.get("rows")) || 0));

/** The end of a long list. */
export function more(route, total) {
  const shown = rows(route);
  if (total <= shown) return nothing;
  return html`
    <p class="more">
      <span class="muted">${number(shown)} of ${number(total)}</span>
      <button @click=${() => route.change({ rows: 2 * shown })}>Show more</button>
    </p>
  `;
}

/** Says that a view lacks the data of some nodes, and why. */
export function unknownNodes({ unknown_nodes, unknown_states: { pending = 0, left_out = 0 } }, missing) {
  if (!unknown_nodes) return nothing;
  const silent = unknown_nodes - pending - left_out;
  return html`
    <p class="note gap">${icon("notice")}<span>
      <strong>This leaves out ${count(unknown_nodes, "node")}, so ${missing} may be missing.</strong>
      ${pending ? `${count(pending, "report has", "reports have")} not arrived yet.` : nothing}
      ${left_out ? `The mirror has no room for ${count(left_out, "report")}.` : nothing}
      ${silent ? html`<a href="#/nodes?unhealthy=true">${count(silent, "node has", "nodes have")}</a> sent no report.` : nothing}
    </span></p>
  `;
}

/** A fault that the doctor has found. `places` says where. */
export function finding({ name, severity, meaning, fix }, places) {
  const kind = ["warning", "notice"].includes(severity) ? severity : "error";
  return html`
    <li class="finding">
      <span class=${kind}>${icon(kind)}</span>
      <div>
        <div><h3>${name} <span class="tag ${kind}">${severity}</span></h3><p>${prose(meaning)}</p>${places}</div>
        <div><h4>Fix</h4><p>${prose(fix)}</p></div>
      </div>
    </li>
  `;
}
