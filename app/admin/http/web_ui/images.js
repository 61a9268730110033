// The view `#/images`: the cluster's images, and how many nodes have each.
//
// A *copy* is a node that serves all parts of an image under a name, so an image has several rows if its names are on
// different nodes. A name's only copy is its *last copy*. A node with only some parts is *incomplete*, and an image is
// *lost* if some part is on no node. The mirror does the searching and limits the rows, so the URL's parameters go into
// the request. An `image` is an `ImageInfo` of the API.

import { clusterResource, fetchResult } from "./api.js";
import { formatBytes, formatCount, formatNames, formatNumber, shortenDigest, shortenNodeName } from "./format.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import {
  breakable, dash, filterButton, imageName, imageUrl, messageCard, missingReportsNote, rowLimit, searchField,
  searchText, showMoreFooter,
} from "./widgets.js";

const WHOLE_DIGEST = /^(sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128})$/;
const NAME_WITH_REFERENCE = new RegExp(
  "^(?:(?<registry>localhost|[\\w-]+(?:\\.[\\w-]+)*:\\d+|[\\w-]+(?:\\.[\\w-]+)+)/)?" +
    "(?<repository>[a-z0-9]+(?:(?:[._/]|__|-+)[a-z0-9]+)*)" +
    "(?<tag>:\\w[\\w.-]{0,127})?(?:@(?<digest>.*))?$",
);

export const imagesView = {
  title: "Images",
  resources: (route) => ({ imageList: imageListResource(route) }),
  render({ imageList }, route, responses) {
    // The list may be that of an earlier search, so its texts go by what was requested, and not by the URL.
    const { params } = responses.imageList.resource;
    const countText = formatNumber(imageList.total) + (params.q ? ` found for “${params.q}”` : "");
    const atRiskCount = imageList.last_copies + imageList.incomplete + imageList.lost; // the rows of the filter
    return html`
      <div class="heading">
        <h1>Images</h1><span class="muted" role="status">${countText}</span>
        <div class="tools">
          ${searchField(route, "Search, or press Enter to explain", () => openSearchedImage(route))}
          ${filterButton(route, "last_copies", html`Last copies <b>${formatNumber(atRiskCount)}</b>`)}
        </div>
      </div>
      ${missingReportsNote(imageList, "images and copies")}
      ${imageList.total ? imageTable(imageList, route) : noImagesMessage(imageList, params)}
      ${imageList.total ? explainNote(imageList, params.q) : nothing}
    `;
  },
};

function imageListResource(route) {
  const params = { q: searchText(route), last_copies: route.params.has("last_copies"), limit: rowLimit(route) };
  return clusterResource("images", params, { intervalS: 5 });
}

/** Opens the only match. If no node has such an image, it explains a whole name. With several matches, we stay. */
async function openSearchedImage(route) {
  const text = searchText(route);
  if (!text) return;

  // The list on the screen may still be that of the previous keystroke.
  const imageList = (await fetchResult(imageListResource(route).url))?.body;
  const hasOperatorMovedOn = location.hash !== route.url;
  if (!imageList || hasOperatorMovedOn) return;

  if (imageList.total === 1) location.assign(rowUrl(imageList.images[0]));
  else if (imageList.found === 0 && fullNameOf(text)) location.assign(imageUrl(fullNameOf(text)));
}

/**
 * Returns the name or the digest that a search text spells out, or null if it is invalid or only a piece. The mirror
 * would take a piece such as `shop/we` or `4f4fb7` for an image of Docker Hub, so a name needs its tag or digest.
 */
function fullNameOf(text) {
  if (WHOLE_DIGEST.test(text)) return text;
  const { registry, repository, tag, digest } = text.match(NAME_WITH_REFERENCE)?.groups ?? {};
  const hasReference = digest === undefined ? Boolean(tag) : WHOLE_DIGEST.test(digest);
  if (!hasReference) return null;
  if (registry) return text;
  if (repository.includes("/")) return `docker.io/${text}`;

  const isDigestOrHost = /^sha\d+$|\./.test(repository); // as in `sha256:4f4fb7` or `registry.example:5000`
  return isDigestOrHost ? null : `docker.io/library/${text}`;
}

/** The view of a tag shows the image that the cluster would choose. So a tag with several is opened by its digest. */
function rowUrl({ names, digest, is_ambiguous }) {
  if (!names.length) return imageUrl(digest);
  if (!is_ambiguous) return imageUrl(names[0]);
  const repository = names[0].replace(/[:@][^/]*$/, "");
  return imageUrl(`${repository}@${digest}`);
}

function explainLink(name) {
  return html`<a href=${imageUrl(name)}>Explain what a pull of ${breakable(shortenDigest(name))} would do</a>`;
}

/** If `api:1.4` finds only `registry.example/shop/api:1.4`, it is a piece of that name, and not from Docker Hub. */
function explainNote({ images }, search) {
  const name = fullNameOf(search);
  const isMeant = name === search || images.some((image) => image.names.some((each) => each.startsWith(name)));
  return name && isMeant ? html`<p class="note">${explainLink(name)}</p>` : nothing;
}

/** The nodes whose reports are missing may have any image, so we speak only of the others. */
function noImagesMessage({ found, unknown_nodes }, params) {
  if (found) return messageCard("No last copies", "The loss of one node would lose none of these images.");

  const noNode = unknown_nodes ? "None of the other nodes" : "No node";
  if (params.q) {
    const name = fullNameOf(params.q);
    const advice = "To see what a pull would do, type a whole name with its tag, such as `redis:7`.";
    return messageCard(`${noNode} has such an image`, name ? explainLink(name) : advice);
  }

  return messageCard(
    unknown_nodes ? `${noNode} has an image` : "No images yet",
    "An image appears here when a node has pulled it. Start a pod, or run `crictl pull redis:7` on a node.",
  );
}

function imageTable({ images, total }, route) {
  const imageKey = (image) => `${image.digest} ${image.platforms} ${image.names}`; // several rows can share a digest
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

function namesCell(image) {
  const { names, digest, platforms } = image;
  const mainName = names[0] ?? digest;
  const otherNames = names.slice(1).map(shortenDigest);
  const holders = describeNodes(image.nodes, image.copies); // a narrow screen hides their column
  return html`
    <td class="main">
      <a href=${rowUrl(image)}>${imageName(mainName)}</a>
      ${image.is_ambiguous ? html`<small>${shortenDigest(digest)} · ${platforms.join(", ")}</small>` : nothing}
      ${otherNames.length ? html`<small>also ${breakable(formatNames(otherNames, { maxShown: 2 }))}</small>` : nothing}
      ${holders.text ? html`<small class="narrow" title=${holders.tooltip}>on ${holders.text}</small>` : nothing}
    </td>
  `;
}

function copiesCell({ copies, incomplete, lost, excluded }) {
  if (excluded && !copies && !incomplete) return html`<td class="muted">Excluded</td>`;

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
