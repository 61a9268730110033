// Lays out the graph of who copies from whom in a rollout. It does not touch the DOM; graph.js draws the result.
//
// A node may get each layer from another supplier, and two nodes may even copy different layers from each other. A line
// for each supplier would hide how the image spreads. So each node gets one parent, usually its largest supplier, and
// we draw the resulting trees from left to right. If a gets the image from the registry, and b and c get it from a:
//
//     column   0           1       2
//     row 0                   ┌─── b
//     row 0.5  registry ── a ─┤
//     row 1                   └─── c

import { compareNames, maxOf, sorted } from "./lists.js";
import { REGISTRY, suppliesOf } from "./pull_model.js";

/** A supplier that is not the node's parent needs more than this share of the pull's size to get a line. */
const MIN_EXTRA_EDGE_SHARE = 0.05;

/**
 * @typedef {object} Point A node of the cluster, or the registry.
 * @property {string} name
 * @property {PullInfo} [pull] Missing for the registry, and for a node that only supplies.
 * @property {Point[]} children
 * @property {number} column 0 for a root.
 * @property {number} row
 * @property {number} rowSpan How many rows the point and its descendants take.
 */

/** @typedef {Supply & { isInTree: boolean }} Edge `isInTree` is true if the supplier is the node's parent. */

/**
 * @param {PullInfo[]} pulls One for each node.
 * @returns {{ points: Map<string, Point>, edges: Edge[], rowCount: number, lastColumn: number }} Points are by name.
 */
export function layOutGraph(pulls) {
  const pullsByNode = new Map(pulls.map((pull) => [pull.node, pull]));
  const supplies = sorted(pulls.flatMap(suppliesOf), (a, b) => b.bytes - a.bytes || compareNames(a.from, b.from));
  const { points, treeSupplies } = growTrees(supplies, pullsByNode);

  const edges = [];
  for (const supply of supplies) {
    const isInTree = treeSupplies.has(supply);
    if (isInTree || deservesExtraEdge(supply, pullsByNode)) edges.push({ ...supply, isInTree });
  }

  // A root without children may be left without any line, and is then not drawn. All other points have a tree's line.
  const connectedNames = new Set(edges.flatMap((edge) => [edge.from, edge.to]));
  for (const name of points.keys()) {
    if (!connectedNames.has(name)) points.delete(name);
  }

  const allPoints = [...points.values()];
  const roots = allPoints.filter((point) => point.column === 0);
  const rowCount = assignRows(roots, 0);
  const lastColumn = Math.max(1, maxOf(allPoints, (point) => point.column));
  return { points, edges, rowCount, lastColumn };
}

/**
 * Gives the nodes their parents and columns, with Prim's algorithm: the largest supply from a node in a tree to a node
 * outside adds that node, again and again. So no cycle can arise.
 *
 * @param {Supply[]} supplies The largest first.
 * @returns {{ points: Map<string, Point>, treeSupplies: Set<Supply> }} The latter lead from a parent to its child.
 */
function growTrees(supplies, pullsByNode) {
  const points = new Map();
  const treeSupplies = new Set();
  const addPoint = (name, column) => {
    const point = { name, pull: pullsByNode.get(name), children: [], column };
    points.set(name, point);
    return point;
  };

  // The roots are the suppliers that don't pull themselves: the registry, and nodes that had the layers before.
  for (const { from } of supplies) {
    if (!pullsByNode.has(from)) addPoint(from, 0);
  }

  while (true) {
    const toNewChild = supplies.find(({ from, to }) => points.has(from) && !points.has(to));
    if (toNewChild) {
      const parent = points.get(toNewChild.from);
      parent.children.push(addPoint(toNewChild.to, parent.column + 1));
      treeSupplies.add(toNewChild);
      continue;
    }

    // No tree can grow. But a node may supply others although we know no way from a root to it, so it becomes a root.
    // For example, if a and b copy only from each other, the one that sends more becomes the root.
    const fromNewRoot = supplies.find(({ from }) => !points.has(from));
    if (!fromNewRoot) return { points, treeSupplies };
    addPoint(fromNewRoot.from, 0);
  }
}

/**
 * Returns whether to draw a supply that is not in a tree. Further lines would hide the trees, so it must be large, and
 * either come from the registry or go to the only pulling node.
 */
function deservesExtraEdge(supply, pullsByNode) {
  const isLarge = supply.bytes > pullsByNode.get(supply.to).size * MIN_EXTRA_EDGE_SHARE;
  const isOnlyPull = pullsByNode.size === 1;
  return isLarge && (supply.from === REGISTRY || isOnlyPull);
}

/**
 * Sets `row` and `rowSpan` of these points and their descendants, and returns the next free row.
 * Each leaf gets a row of its own, and a parent stands halfway between its first and its last child.
 */
function assignRows(siblings, firstRow) {
  siblings.sort((a, b) => compareNames(a.name, b.name));

  let nextRow = firstRow;
  for (const point of siblings) {
    const { children } = point;
    if (children.length) {
      point.rowSpan = assignRows(children, nextRow) - nextRow;
      point.row = (children[0].row + children.at(-1).row) / 2;
    } else {
      point.rowSpan = 1;
      point.row = nextRow;
    }
    nextRow += point.rowSpan;
  }
  return nextRow;
}
