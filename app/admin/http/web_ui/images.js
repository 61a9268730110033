// The views of images: which nodes have them, and where a pull would get one from.

import { need, needOfCluster } from "./api.js";
import { bytes, count, number, sentence, shortDigest, shortNode, some } from "./format.js";
import { partName } from "./pulls.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { back, dash, empty, fact, finding, icon, imageName, imageUrl, key, more, nodeLink, prose, rows, search, segments, toggle, unknownNodes } from "./widgets.js";

const typed = (route) => (route.query.get("q") ?? "").trim();

export const images = {
  title: "Images",
  needs: (route) => ({
    images: needOfCluster("images", 5, { q: typed(route), last_copies: route.query.has("last_copies"), limit: rows(route) }),
  }),
  render({ images }, route) {
    const explain = () => typed(route) && location.assign(imageUrl(typed(route)));
    return html`
      <div class="heading">
        <h1>Images</h1><span class="muted" role="status">${number(images.total)}${typed(route) ? " found" : ""}</span>
        <div class="tools">
          ${search(route, "Search, or press Enter to explain", explain)}
          ${toggle(route, "last_copies", html`Last copies <b>${number(images.last_copies)}</b>`)}
        </div>
      </div>
      ${unknownNodes(images, "images and copies")}
      ${images.total ? table(images, route) : noImages(route)}
    `;
  },
};

export const explanation = {
  title: "Image",
  needs: ({ id }) => ({ explanation: need("explain", { image: id, scope: "cluster", wait: 1 }, { subject: id }) }),
  render: ({ explanation }) => explained(explanation),
};

function noImages(route) {
  if (route.query.has("last_copies")) return empty("No last copies", "The loss of one node would lose none of these images.");
  if (!typed(route)) return empty("No images yet", "An image appears here when a node has pulled it. Start a pod, or run `crictl pull redis:7` on a node.");
  return empty("No node has such an image", html`<a href=${imageUrl(typed(route))}>Explain what a pull of ${typed(route)} would do</a>`);
}

function table({ images, total }, route) {
  const row = (image) => {
    const [name = image.digest, ...others] = image.names;
    const pip = (index) => html`<i class=${index < image.copies ? "on" : ""}></i>`;
    return html`
      <tr>
        <td class="main">
          <a href=${imageUrl(name)}>${imageName(name)}</a>
          ${others.length ? html`<small>also ${some(others.map(shortDigest), others.length, 2)}</small>` : nothing}
        </td>
        <td>
          <span class="copies ${image.copies < 2 ? "warning" : ""}">
            <span class="pips" aria-hidden="true">${[0, 1, 2].map(pip)}</span>${["None", "Last copy"][image.copies] ?? number(image.copies)}
          </span>
          ${image.incomplete ? html`<small>${number(image.incomplete)} incomplete</small>` : nothing}
        </td>
        <td class="from-medium cut" title=${some(image.nodes, image.copies, 8)}>${some(image.nodes.map((node) => shortNode(node)), image.copies, image.copies > 2 ? 1 : 2) || dash}</td>
        <td class="from-wide cut" title=${image.zones.join(", ")}>${image.zones.length > 1 ? count(image.zones.length, "zone") : image.zones[0] || dash}</td>
        <td class="from-wide cut muted">${image.platforms.join(", ")}</td>
        <td class="figure from-medium">${bytes(image.size)}</td>
      </tr>
    `;
  };
  return html`
    <div class="card">
      <table>
        <thead><tr>
          <th>Image</th><th class="w-m">Copies</th><th class="from-medium w-l">Nodes</th><th class="from-wide w-m">Zones</th>
          <th class="from-wide w-m">Platform</th><th class="figure from-medium w-s">Size</th>
        </tr></thead>
        <tbody>${repeat(images, (image) => `${image.digest} ${image.platforms}`, row)}</tbody>
      </table>
      ${more(route, total)}
    </div>
  `;
}

function explained({ node, image, digest, summary, resolver, resolver_text, holders, hidden, parts, from_peers, from_registry, obstacles }) {
  const asPulled = ({ size, source }) => ({ size, received: size, from_peers: source === "peers" ? size : 0, from_registry: source === "registry" ? size : 0 });
  const sums = html`
    <dl class="facts">
      ${fact(key("peers", "Peers"), bytes(from_peers ?? 0))} ${fact(key("registry", "Registry"), bytes(from_registry ?? 0))}
    </dl>
  `;
  const holder = (each) => html`<li>${nodeLink(each.node)}${each.confirmed ? html`<span class="good">${icon("check")}<span class="hidden">confirmed</span></span>` : nothing}</li>`;
  return html`
    <div class="heading">${back("images", "Images")}</div>
    <article class="card story">
      <header>
        <div>
          <h1>${imageName(image)}</h1>
          <p class="muted">If a new node pulled it now${digest ? html` · <code>${shortDigest(digest)}</code>` : nothing}</p>
        </div>
        ${parts ? sums : nothing}
      </header>
      <div class="body">
        ${parts ? segments(parts.filter((part) => part.kind === "layer").map(asPulled), "The layers by source") : nothing}
        <ul>${[summary, resolver && `The ${resolver} resolves the tag: ${resolver_text}.`, hidden].filter(Boolean).map((text) => html`<li>${prose(sentence(text))}</li>`)}</ul>
      </div>
    </article>
    ${section(`What keeps containerd from the mirror on ${node}`, obstacles.length, () => html`
      <ul class="card">${obstacles.map((each) => finding(each, html`<ul class="places"><li>${prose(each.what)}</li></ul>`))}</ul>
    `)}
    ${section("Parts", parts?.length, () => partsTable(parts))}
    ${section("Nodes that have it", holders.length, () => html`
      <ul class="holders">${holders.slice(0, 100).map(holder)}</ul>
      <p class="note">${count(holders.length, "node")}. Those with a tick were asked, and deliver it now.</p>
    `)}
  `;
}

const section = (title, isShown, content) => (isShown ? html`<section><div class="heading"><h2>${title}</h2></div>${content()}</section>` : nothing);

function partsTable(parts) {
  const names = { peers: "Peers", registry: "Registry" };
  const row = (part) => html`
    <tr>
      <td>${partName(part)}</td>
      <td>${key(part.source, names[part.source])}</td>
      <td class="from-medium cut">${some(part.holders, part.copies) || dash}</td>
      <td class="figure">${bytes(part.size)}</td>
    </tr>
  `;
  return html`
    <div class="card">
      <table>
        <thead><tr><th class="w-l">Part</th><th class="w-l">Source</th><th class="from-medium">Peers that have it</th><th class="figure w-s">Size</th></tr></thead>
        <tbody>${parts.map(row)}</tbody>
      </table>
    </div>
  `;
}
