// The view `#/images`: the cluster's images, and how many nodes have each.
//
// A *copy* is a node that has all parts of an image. An image's only copy is its *last copy*. A node with only some
// parts is *incomplete*, and an image is *lost* if some part is on no node. The mirror does the searching and limits
// the rows, so the URL's parameters go into the request. An `image` is an `ImageInfo` of the API.

import { clusterResource } from "./api.js";
import { formatBytes, formatCount, formatNames, formatNumber, shortenDigest, shortenNodeName } from "./format.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import {
  dash, filterButton, imageName, imageUrl, messageCard, missingReportsNote, rowLimit, searchField, searchText,
  showMoreFooter,
} from "./widgets.js";

export const imagesView = {
  title: "Images",
  resources(route) {
    const params = { q: searchText(route), last_copies: route.params.has("last_copies"), limit: rowLimit(route) };
    return { imageList: clusterResource("images", params, { intervalS: 5 }) };
  },
  render({ imageList }, route) {
    const countText = formatNumber(imageList.total) + (searchText(route) ? " found" : "");
    const atRiskCount = imageList.last_copies + imageList.incomplete + imageList.lost; // the rows of the filter
    return html`
      <div class="heading">
        <h1>Images</h1><span class="muted" role="status">${countText}</span>
        <div class="tools">
          ${searchField(route, "Search, or press Enter to explain", () => openExplanation(searchText(route)))}
          ${filterButton(route, "last_copies", html`Last copies <b>${formatNumber(atRiskCount)}</b>`)}
        </div>
      </div>
      ${missingReportsNote(imageList, "images and copies")}
      ${imageList.total ? imageTable(imageList, route) : noImagesMessage(route)}
    `;
  },
};

/** Goes to the view of explanation.js, which also works for an image that no node has. */
function openExplanation(name) {
  if (name) location.assign(imageUrl(name));
}

function noImagesMessage(route) {
  if (route.params.has("last_copies")) {
    return messageCard("No last copies", "The loss of one node would lose none of these images.");
  }

  const name = searchText(route);
  if (name) {
    const link = html`<a href=${imageUrl(name)}>Explain what a pull of ${name} would do</a>`;
    return messageCard("No node has such an image", link);
  }

  return messageCard(
    "No images yet",
    "An image appears here when a node has pulled it. Start a pod, or run `crictl pull redis:7` on a node.",
  );
}

function imageTable({ images, total }, route) {
  const imageKey = (image) => `${image.digest} ${image.platforms}`; // the platforms of one index share its digest
  return html`
    <div class="card">
      <table>
        <thead><tr>
          <th>Image</th>
          <th class="width-m">Copies</th>
          <th class="medium-up width-l">Nodes</th>
          <th class="wide-up width-m">Zones</th>
          <th class="wide-up width-m">Platform</th>
          <th class="numeric medium-up width-s">Size</th>
        </tr></thead>
        <tbody>${repeat(images, imageKey, imageRow)}</tbody>
      </table>
      ${showMoreFooter(route, total)}
    </div>
  `;
}

function imageRow(image) {
  return html`
    <tr>
      ${namesCell(image)}
      ${copiesCell(image)}
      ${nodesCell(image)}
      ${zonesCell(image)}
      <td class="wide-up ellipsis muted">${image.platforms.join(", ")}</td>
      <td class="numeric medium-up">${formatBytes(image.size)}</td>
    </tr>
  `;
}

function namesCell({ names, digest }) {
  const mainName = names[0] ?? digest;
  const otherNames = names.slice(1).map(shortenDigest);
  return html`
    <td class="main">
      <a href=${imageUrl(mainName)}>${imageName(mainName)}</a>
      ${otherNames.length ? html`<small>also ${formatNames(otherNames, { maxShown: 2 })}</small>` : nothing}
    </td>
  `;
}

function copiesCell({ copies, incomplete, lost }) {
  let text = formatNumber(copies);
  if (copies === 0) text = "None";
  if (copies === 1) text = "Last copy";
  if (lost) text = "Lost";

  let style = copies < 2 ? "warning" : "";
  if (lost) style = "error";
  const note = lost ? "a layer is missing" : `${formatNumber(incomplete)} incomplete`;

  // Three small bars light up for the first three copies, like the bars of a signal's strength.
  const bars = [1, 2, 3].map((level) => html`<i class=${copies >= level ? "on" : ""}></i>`);
  return html`
    <td>
      <span class="copies ${style}">
        <span class="pips" aria-hidden="true">${bars}</span>${text}
      </span>
      ${incomplete ? html`<small>${note}</small>` : nothing}
    </td>
  `;
}

function nodesCell(image) {
  const holders = describeNodes(image.nodes, image.copies);
  const pins = describeNodes(image.pinned_nodes, image.pinned);
  return html`
    <td class="medium-up ellipsis" title=${holders.tooltip}>
      ${holders.text || dash}
      ${image.pinned ? html`<small class="ellipsis" title=${pins.tooltip}>pinned: ${pins.text}</small>` : nothing}
    </td>
  `;
}

/** The API names only the first few `nodes` of the `total`. The tooltip shows more of them than the text. */
function describeNodes(nodes, total) {
  const shortNames = nodes.map((node) => shortenNodeName(node));
  const maxShown = total <= 2 ? 2 : 1; // the cell has room for "a, b", or for "a and 2 more"
  return { text: formatNames(shortNames, { total, maxShown }), tooltip: formatNames(nodes, { total, maxShown: 8 }) };
}

function zonesCell({ zones }) {
  const text = zones.length > 1 ? formatCount(zones.length, "zone") : zones[0];
  return html`<td class="wide-up ellipsis" title=${zones.join(", ")}>${text || dash}</td>`;
}
