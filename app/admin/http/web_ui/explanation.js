// The view `#/images/NAME`: where a new node would get this image from, if it pulled it now.
//
// It shows the API's `Explanation` (app/admin/documents.py). Its `parts`, the image's config and layers, are null if no
// node delivers the manifest. The mirror asks the image's holders anew for each explanation.

import { clusterResource } from "./api.js";
import { capitalize, formatBytes, formatCount, formatNames, formatTimeOfDay, shortenDigest } from "./format.js";
import { sumOf } from "./lists.js";
import { referenceNounOf } from "./pull_model.js";
import { partName } from "./pull_widgets.js";
import { html, nothing } from "./vendor/lit-html/lit-html.js";
import {
  backLink, checkMark, colourKey, dash, findingItem, imageName, nodeLink, partsBar, sourceFacts, withInlineCode,
} from "./widgets.js";

const MAX_SHOWN_HOLDERS = 100;
const SOURCE_NAMES = { peers: "Peers", registry: "Registry", cache: "Cache" };
/** Why a holder gets no tick, by the value of its `delivers`. */
const HOLDER_REMARKS = {
  incomplete: "lacks parts that this pull needs",
  other_image: "has another image under this tag",
  nothing: "does not deliver it",
  unknown: "parts not checked",
};

export const explanationView = {
  title: "Image",
  resources: (route) => ({
    explanation: clusterResource("explain", { image: route.id }, { intervalS: 10, subject: route.id }),
  }),
  render: ({ explanation }, route, responses) => html`
    <div class="heading">
      ${backLink(route, "images", "Images")}
      <p class="legend">Checked at ${formatTimeOfDay(responses.explanation.receivedAt)}</p>
    </div>
    ${summaryCard(explanation)}
    ${obstaclesSection(explanation)}
    ${partsSection(explanation)}
    ${holdersSection(explanation)}
  `,
};

function summaryCard(explanation) {
  const { image, digest, parts, platform } = explanation;
  const digestSuffix = digest ? html` · <code>${shortenDigest(digest)}</code>` : nothing;
  const sentences = describeExplanation(explanation);
  return html`
    <article class="card summary-card">
      <header>
        <div>
          <h1>${imageName(image)}</h1>
          <p class="muted">If a new ${platform} node pulled it now${digestSuffix}</p>
          ${lastCopyNote(explanation)}
        </div>
        ${parts ? html`<dl class="facts">${explainedSourceFacts(explanation)}</dl>` : nothing}
      </header>
      <div class="body">
        ${parts ? layerSourcesBar(parts) : nothing}
        <ul>${sentences.map((sentence) => html`<li>${withInlineCode(capitalize(sentence))}</li>`)}</ul>
      </div>
    </article>
  `;
}

/** A holder whose parts were not checked may be a second copy, so we then claim nothing. */
function lastCopyNote({ holders }) {
  const possibleCopies = holders.filter((holder) => ["whole", "unknown"].includes(holder.delivers));
  if (possibleCopies.length !== 1 || possibleCopies[0].delivers !== "whole") return nothing;
  return html`
    <p><span class="tag warning">Last copy</span> Only ${nodeLink(possibleCopies[0].node)} serves it by this name.</p>
  `;
}

/** In an air gap, the parts that no node delivers are missing, or left to a cache. */
function explainedSourceFacts({ parts, from_peers, from_registry, is_air_gap }) {
  if (!is_air_gap) return sourceFacts(from_peers ?? 0, from_registry ?? 0, "registry");
  const undelivered = parts.filter((part) => part.source === "cache" || part.source === "missing");
  return sourceFacts(from_peers ?? 0, sumOf(undelivered, (part) => part.size), undelivered[0]?.source);
}

/** A node may keep quiet about an image that it has, for example because of `--registry-filter`. `hidden` says why. */
function describeExplanation({ image, summary, resolver, resolver_text, manifests_from, outage, hidden }) {
  const sentences = [];
  if (summary) sentences.push(summary);
  if (resolver) sentences.push(`The ${resolver} resolves the ${referenceNounOf(image)}: ${resolver_text}.`);
  if (manifests_from === "registry") sentences.push("The registry sends the manifests, to approve the pull.");
  if (outage) sentences.push(`In an outage, ${outage.text}.`);
  if (outage?.advice) sentences.push(outage.advice);
  if (hidden) sentences.push(hidden);
  return sentences;
}

/** The progress bar as it would look at the end of the pull. */
function layerSourcesBar(parts) {
  const layers = parts.filter((part) => part.kind === "layer");
  const pulledLayers = layers.map(({ size, source }) => ({
    size,
    received: source === "missing" ? 0 : size,
    from_peers: source === "peers" ? size : 0,
    from_registry: source === "registry" || source === "cache" ? size : 0,
  }));
  return partsBar(pulledLayers, "The layers by source");
}

/** The faults that keep containerd from using its mirror. They are those of the node that we ask, not of a new one. */
function obstaclesSection({ node, obstacles }) {
  if (!obstacles.length) return nothing;
  const items = obstacles.map((finding) => {
    const details = html`<ul class="occurrences"><li>${withInlineCode(finding.what)}</li></ul>`;
    return findingItem(finding, details);
  });
  return html`
    <section>
      <div class="heading"><h2>What keeps containerd from the mirror on ${node}</h2></div>
      <ul class="card">${items}</ul>
    </section>
  `;
}

function partsSection({ parts }) {
  if (!parts?.length) return nothing;
  return html`
    <section>
      <div class="heading"><h2>Parts</h2></div>
      <div class="card">
        <table>
          <thead><tr>
            <th class="width-l">Part</th>
            <th class="width-l">Source</th>
            <th class="medium-up">Peers that have it</th>
            <th class="numeric width-s">Size</th>
          </tr></thead>
          <tbody>${parts.map(partRow)}</tbody>
        </table>
      </div>
    </section>
  `;
}

function partRow(part) {
  return html`
    <tr>
      <td>${partName(part)}</td>
      <td>${sourceLabel(part)}</td>
      <td class="medium-up ellipsis">${formatNames(part.holders, { total: part.copies }) || dash}</td>
      <td class="numeric">${formatBytes(part.size)}</td>
    </tr>
  `;
}

function sourceLabel({ source }) {
  if (source === "missing") return html`<span class="tag error">Missing</span>`;
  return colourKey(source === "cache" ? "registry" : source, SOURCE_NAMES[source]);
}

/** A *holder* is a node that says that it has the image. */
function holdersSection({ holders }) {
  if (!holders.length) return nothing;
  return html`
    <section>
      <div class="heading"><h2>Nodes that have it</h2></div>
      <ul class="holders">${holders.slice(0, MAX_SHOWN_HOLDERS).map(holderItem)}</ul>
      <p class="note">${formatCount(holders.length, "node")}. A tick means that the node has confirmed all parts.</p>
    </section>
  `;
}

function holderItem({ node, delivers }) {
  const remark = html`<span class="muted">${HOLDER_REMARKS[delivers]}</span>`;
  return html`<li>${nodeLink(node)}${delivers === "whole" ? checkMark("confirmed") : remark}</li>`;
}
