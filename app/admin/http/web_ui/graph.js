// Draws who copies from whom in a rollout. The bytes flow from left to right.
//
// A `Point` is a node or the registry, and an `Edge` is a line from a supplier to a node. graph_layout.js arranges them
// in trees, and gives each point a column and a row. Here, these become percent of the graph's box, so that it fits any
// width. The lines are paths in an SVG that is stretched over the box. The points are HTML elements on top of it, which
// keep their shape.

import { formatCount, shortenNodeName } from "./format.js";
import { layOutGraph } from "./graph_layout.js";
import { sorted } from "./lists.js";
import { REGISTRY, progressOf, shareFromPeers } from "./pull_model.js";
import { SHORT_NAME_LENGTH } from "./pull_widgets.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing, svg } from "./vendor/lit-html/lit-html.js";
import { icon } from "./widgets.js";

// The graph's height. See `graphHeightPx`.
const SMALL_GRAPH_POINT_PX = 32;
const MAX_SMALL_GRAPH_PX = 256;
const LARGE_GRAPH_POINT_PX = 19;
const MAX_HEIGHT_PX = 444;
/** The height that a name needs, by its side of the point. A name that has less room is not shown. */
const LABEL_HEIGHT_PX = { left: 13, right: 13, above: 24, below: 24 };
/** In a tree with more levels, the columns are narrow. So the names are above and below the lines in turn. */
const MAX_LEVELS_WITH_LABELS_ABOVE = 6;

/**
 * @typedef {object} Graph The result of `layOutGraph`, and what follows from it for the drawing.
 * @property {Map<string, Point>} points By name.
 * @property {Edge[]} edges
 * @property {number} rowCount
 * @property {number} lastColumn
 * @property {number} rowHeightPx
 * @property {boolean} alternatesLabels Whether the names are above and below the lines in turn.
 */

/**
 * @param {PullInfo[]} pulls One for each node.
 * @param {Set<string>} deadNodes The names of the nodes that don't respond.
 */
export function supplyGraph(pulls, deadNodes) {
  const layout = layOutGraph(pulls);
  const heightPx = graphHeightPx(layout.points.size);
  /** @type {Graph} */
  const graph = {
    ...layout,
    rowHeightPx: heightPx / layout.rowCount,
    alternatesLabels: layout.lastColumn > MAX_LEVELS_WITH_LABELS_ABOVE,
  };

  // The tree changes during a rollout. With a stable order and key, each line and point keeps its element, and the
  // style sheet's transitions move it to its new place.
  const edges = sorted(graph.edges, (a, b) => a.to.localeCompare(b.to));
  const points = sorted(graph.points.values(), (a, b) => a.name.localeCompare(b.name));
  const edgePaths = repeat(edges, edgeKey, (edge) => edgePath(edge, graph));
  const pointMarkers = repeat(points, (point) => point.name, (point) => pointMarker(point, graph, deadNodes));

  const fromRegistryCount = edges.filter((edge) => edge.from === REGISTRY).length;
  const label = `Who copies from whom: ${fromRegistryCount} of ${formatCount(pulls.length, "node")} from the registry`;

  // The style sheet shrinks the points of a crowded graph, and divides the width among the names that are side by side.
  const isCrowded = graph.rowHeightPx < LABEL_HEIGHT_PX.right;
  const labelsAcross = graph.alternatesLabels ? graph.lastColumn / 2 : graph.lastColumn;
  return html`
    <div class="graph ${isCrowded ? "crowded" : ""}" role="img" aria-label=${label}>
      ${pulls.length > 1 ? html`<small>Who copies from whom, by each node's main source</small>` : nothing}
      <div .style="height:${heightPx}px;--labels-across:${labelsAcross}">
        <svg viewBox="0 0 100 100" preserveAspectRatio="none">${edgePaths}</svg>
        ${pointMarkers}
      </div>
    </div>
  `;
}

/**
 * The height grows fast up to 8 points, stays at 256 px up to 13, and then grows slowly to its maximum.
 * It does not depend on the tree's shape, or the page would jump whenever a node changes its parent.
 */
function graphHeightPx(pointCount) {
  const smallGraphPx = Math.min(pointCount * SMALL_GRAPH_POINT_PX, MAX_SMALL_GRAPH_PX);
  const largeGraphPx = Math.min(pointCount * LARGE_GRAPH_POINT_PX, MAX_HEIGHT_PX);
  return Math.max(smallGraphPx, largeGraphPx);
}

/** Returns the centre of a point, in percent of the graph's width and height. */
function positionOf(point, graph) {
  return { x: (100 * point.column) / graph.lastColumn, y: (100 * (point.row + 0.5)) / graph.rowCount };
}

// -- lines --

/** The line from a node's parent keeps its key when the parent changes. */
function edgeKey({ from, to, isInTree }) {
  return isInTree ? `parent of ${to}` : `${from} to ${to}`;
}

/** An S-shaped curve, which is horizontal at both ends. */
function edgePath(edge, graph) {
  const start = positionOf(graph.points.get(edge.from), graph);
  const end = positionOf(graph.points.get(edge.to), graph);
  const halfColumn = 50 / graph.lastColumn;
  const controlPoints = `${start.x + halfColumn} ${start.y} ${end.x - halfColumn} ${end.y}`;
  const curve = `M${start.x} ${start.y}C${controlPoints} ${end.x} ${end.y}`;

  const classes = [];
  if (edge.from === REGISTRY) classes.push("from-registry");
  if (edge.isActive) classes.push("live"); // its dashes move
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
      data-node=${point.name} title=${isRegistry ? "Registry" : point.name}
      @pointerenter=${highlightSupplyPath} @pointerleave=${clearHighlight}>
      ${symbol}
      ${pointLabel(point, graph)}
    </span>
  `;
}

/** Returns the CSS classes that give a point its shape and colour. */
function pointClasses({ name, pull }) {
  if (name === REGISTRY) return "registry";
  if (!pull) return "only-supplies";
  const isMostlyFromRegistry = pull.received > 0 && shareFromPeers(pull) < 0.5;
  return isMostlyFromRegistry ? `${pull.state} mostly-from-registry` : pull.state;
}

function pointLabel(point, graph) {
  const side = labelSide(point, graph);
  const isRegistry = point.name === REGISTRY;
  const hasRoom = graph.rowHeightPx * point.rowSpan >= LABEL_HEIGHT_PX[side];
  if (!hasRoom && !isRegistry) return nothing;

  const text = isRegistry ? "Registry" : shortenNodeName(point.name, SHORT_NAME_LENGTH);
  return html`<span class="node ${side}"><bdi>${text}</bdi></span>`;
}

/** Returns the side of a point on which its name is clear of its lines in the tree. */
function labelSide(point, graph) {
  if (point.column === 0) return "left";
  if (!point.children.length) return "right";
  if (graph.alternatesLabels && point.column % 2 === 0) return "below";
  return "above";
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

  const names = new Set();
  for (let name = currentTarget.dataset.node; name !== undefined; name = parents.get(name)) names.add(name);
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
