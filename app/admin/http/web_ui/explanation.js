// The view of one image: where a pull would get it from.

import { need } from "./api.js";
import { bytes, count, sentence, shortDigest, some } from "./format.js";
import { partName } from "./pull_widgets.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { back, dash, fact, finding, icon, imageName, key, nodeLink, prose, segments } from "./widgets.js";

export const explanation = {
  title: "Image",
  needs: ({ id }) => ({ explanation: need("explain", { image: id, scope: "cluster", wait: 1 }, { subject: id }) }),
  render: ({ explanation }) => explained(explanation),
};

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
