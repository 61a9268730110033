// The views of images: which nodes have them, and where a pull would get one from.

import { needOfCluster } from "./api.js";
import { bytes, count, number, shortDigest, shortNode, some } from "./format.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import { dash, empty, imageName, imageUrl, more, rows, search, toggle, unknownNodes } from "./widgets.js";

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
