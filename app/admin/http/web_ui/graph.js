// Draws who copies from whom in a rollout, which is the pulls of one image by the cluster's nodes. If node a gets the
// image from the registry, and b and c get it from a:
//
//     column        0       1       2
//                           a   ┌───o b
//          Registry o───────o───┤
//                               └───o c
//
// Each `o` is a `Point`, and each line is an `Edge` from a supplier to a node. A *label* is the name beside a point.
// graph_layout.js gives each node at most one parent, usually its largest supplier, and places the resulting trees on
// a grid with a row for each leaf. It keeps a few edges from other suppliers too, for which `isInTree` is false.
//
// The graph must fit any width, so we give all positions in percent of its box. The edges are paths in an SVG that is
// stretched over the box. That would distort circles and text, so the points are HTML elements on top of it.

import { capitalize, formatCount, shortenNodeName } from "./format.js";
import { layOutGraph } from "./graph_layout.js";
import { sorted } from "./lists.js";
import { REGISTRY, fallbackNameOf, progressOf, shareFromPeers } from "./pull_model.js";
import { SHORT_NAME_LENGTH } from "./pull_widgets.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing, svg } from "./vendor/lit-html/lit-html.js";
import { icon } from "./widgets.js";

// How much of the graph's height a point gets, and the heights at which the graph stops growing.
const ROOMY_POINT_PX = 32;
const TIGHT_POINT_PX = 19;
const PREFERRED_HEIGHT_PX = 256;
const MAX_HEIGHT_PX = 444;

// The height that a label needs. A side label is left or right of its point, and a stacked one is above or below it.
const SIDE_LABEL_HEIGHT_PX = 13;
const STACKED_LABEL_HEIGHT_PX = 24;

/** A tree that is deeper than this has such narrow columns that its labels go above and below the points in turn. */
const MAX_DEPTH_WITH_LABELS_ABOVE = 6;

/**
 * Returns the graph as a lit-html template.
 *
 * @param {PullInfo[]} pulls One for each node.
 * @param {Set<string>} deadNodes The names of the nodes that don't respond.
 */
export function supplyGraph(pulls, deadNodes) {
  const fallbackName = fallbackNameOf(pulls);
  const graph = { ...layOutGraph(pulls), fallbackName }; // and { points, edges, rowCount, lastColumn }

  // The trees change during a rollout. With a stable order and key, each edge and point keeps its element, and so
  // glides to its new place by a CSS transition.
  const edges = sorted(graph.edges, (a, b) => a.to.localeCompare(b.to));
  const points = sorted(graph.points.values(), (a, b) => a.name.localeCompare(b.name));
  const edgePaths = repeat(edges, edgeKey, (edge) => edgePath(edge, graph));
  const pointMarkers = repeat(points, (point) => point.name, (point) => pointMarker(point, graph, deadNodes));

  const fromRegistryCount = edges.filter((edge) => edge.from === REGISTRY).length;
  const pullingNodes = formatCount(pulls.length, "node");
  const sources = fallbackName ? `${fromRegistryCount} of ${pullingNodes} from the ${fallbackName}` : "only peers send";
  const altText = `Who copies from whom: ${sources}`;

  // A crowded graph has rows that are too low even for the leaves' labels. It is drawn with smaller points.
  const isCrowded = rowHeightPx(graph) < SIDE_LABEL_HEIGHT_PX;
  return html`
    <div class="graph ${isCrowded ? "crowded" : ""}" role="img" aria-label=${altText}>
      ${pulls.length > 1 ? html`<small>Who copies from whom, by each node's main source</small>` : nothing}
      <div .style="height:${graphHeightPx(graph)}px;--labels-across:${labelsAcrossWidth(graph)}">
        <svg viewBox="0 0 100 100" preserveAspectRatio="none">${edgePaths}</svg>
        ${pointMarkers}
      </div>
    </div>
  `;
}

// -- sizes and positions --

/** The height ignores the trees' shape, or the page would jump whenever a node changes its parent. */
function graphHeightPx(graph) {
  const pointCount = graph.points.size;

  // A few points get plenty of room.
  const roomyHeightPx = pointCount * ROOMY_POINT_PX;
  if (roomyHeightPx <= PREFERRED_HEIGHT_PX) return roomyHeightPx;

  // More points move closer together. Only when they are tight does the graph grow again.
  const tightHeightPx = pointCount * TIGHT_POINT_PX;
  if (tightHeightPx <= PREFERRED_HEIGHT_PX) return PREFERRED_HEIGHT_PX;
  return Math.min(tightHeightPx, MAX_HEIGHT_PX);
}

function rowHeightPx(graph) {
  return graphHeightPx(graph) / graph.rowCount;
}

/** Returns the centre of a point, in percent of the graph's width and height. */
function positionOf(point, graph) {
  return { x: (100 * point.column) / graph.lastColumn, y: (100 * (point.row + 0.5)) / graph.rowCount };
}

// -- edges --

/** The edge from a node's parent keeps its key when the parent changes. */
function edgeKey({ from, to, isInTree }) {
  return isInTree ? `parent of ${to}` : `${from} to ${to}`;
}

/** An S-shaped curve, which is horizontal at both ends. */
function edgePath(edge, graph) {
  const start = positionOf(graph.points.get(edge.from), graph);
  const end = positionOf(graph.points.get(edge.to), graph);
  const columnWidth = 100 / graph.lastColumn;
  const controlPoints = `${start.x + columnWidth / 2} ${start.y} ${end.x - columnWidth / 2} ${end.y}`;
  const curve = `M${start.x} ${start.y}C${controlPoints} ${end.x} ${end.y}`;

  const classes = [];
  if (edge.from === REGISTRY) classes.push("from-registry");
  if (edge.isActive) classes.push("live"); // moving dashes show that the supplier is sending now
  if (edge.isInTree) classes.push("tree");
  return svg`<path class=${classes.join(" ")} data-from=${edge.from} data-node=${edge.to} d=${curve}/>`;
}

// -- points --

/** The marker of a pulling node is a pie chart of its progress, which the style sheet draws from `--done`. */
function pointMarker(point, graph, deadNodes) {
  const { x, y } = positionOf(point, graph);
  const progress = point.pull ? progressOf(point.pull) : 1;
  const isRegistry = point.name === REGISTRY;
  const isDead = deadNodes.has(point.name);

  let symbol = nothing;
  if (isRegistry) symbol = icon("registry");
  else if (isDead) symbol = icon("error");

  return html`
    <span class="point ${pointClasses(point)} ${isDead ? "dead" : ""}" .style="left:${x}%;top:${y}%;--done:${progress}"
      data-node=${point.name} title=${isRegistry ? capitalize(graph.fallbackName) : point.name}
      @pointerenter=${highlightSupplyPath} @pointerleave=${clearHighlight}>
      ${symbol}
      ${pointLabel(point, graph)}
    </span>
  `;
}

/** Returns the CSS classes that give a point its shape and colour. */
function pointClasses({ name, pull }) {
  if (name === REGISTRY) return "registry";
  if (!pull) return "only-supplies"; // a node that has no pull in this rollout
  const isMostlyFromRegistry = pull.received > 0 && shareFromPeers(pull) < 0.5;
  return isMostlyFromRegistry ? `${pull.state} mostly-from-registry` : pull.state;
}

// -- labels --

/** A node gets no label if the rows of its subtree are too low for one. Its name is then only in the tooltip. */
function pointLabel(point, graph) {
  const side = labelSide(point, graph);
  const isStacked = side === "above" || side === "below";
  const neededHeightPx = isStacked ? STACKED_LABEL_HEIGHT_PX : SIDE_LABEL_HEIGHT_PX;
  const subtreeHeightPx = point.rowSpan * rowHeightPx(graph);

  const isRegistry = point.name === REGISTRY;
  if (subtreeHeightPx < neededHeightPx && !isRegistry) return nothing;

  const text = isRegistry ? capitalize(graph.fallbackName) : shortenNodeName(point.name, SHORT_NAME_LENGTH);
  return html`<span class="node ${side}"><bdi>${text}</bdi></span>`;
}

/** Returns a side on which the point has no edge of its tree. Edges arrive on the left and leave on the right. */
function labelSide(point, graph) {
  const isRoot = point.column === 0;
  const isLeaf = point.children.length === 0;
  if (isRoot) return "left";
  if (isLeaf) return "right";
  if (alternatesLabels(graph) && point.column % 2 === 0) return "below";
  return "above";
}

function alternatesLabels(graph) {
  return graph.lastColumn > MAX_DEPTH_WITH_LABELS_ABOVE;
}

/**
 * Returns how many stacked labels share the graph's width. The style sheet cuts each off at its share, so that
 * neighbours don't overlap. Labels that alternate may be two columns wide.
 */
function labelsAcrossWidth(graph) {
  const columnsPerLabel = alternatesLabels(graph) ? 2 : 1;
  return graph.lastColumn / columnsPerLabel;
}

// -- highlighting --
//
// These handle the events of a point, and of a node's row beside the graph (rollout.js). Both lie in the card's
// `.body`, and name their node in `data-node`. The style sheet dims the rest of the graph.

/** Highlights the node under the pointer or the focus, and its ancestors up to the root. */
export function highlightSupplyPath({ currentTarget }) {
  const cardBody = currentTarget.closest(".body");
  const treePaths = [...cardBody.querySelectorAll("path.tree")];
  const parents = new Map(treePaths.map(({ dataset }) => [dataset.node, dataset.from]));

  let name = currentTarget.dataset.node;
  const names = new Set([name]);
  while (parents.has(name)) {
    name = parents.get(name);
    names.add(name);
  }
  setHighlight(cardBody, names);
}

export function clearHighlight({ currentTarget }) {
  setHighlight(currentTarget.closest(".body"), new Set());
}

function setHighlight(cardBody, names) {
  cardBody.toggleAttribute("data-tracing", names.size > 0);
  for (const element of cardBody.querySelectorAll("[data-node]")) {
    element.toggleAttribute("data-traced", names.has(element.dataset.node));
  }
}
