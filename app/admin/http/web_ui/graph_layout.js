// Lays out who copies from whom. Pure.

import { byName } from "./format.js";
import { REGISTRY, suppliers } from "./pull_model.js";

/** The graph leaves out further suppliers of a node that send less than this share of its bytes. */
const MIN_SHARE = 0.05;
/**
 * Lays out the nodes as trees. The roots are the registry, and the suppliers that don't pull themselves.
 *
 * Two nodes can copy different layers from each other. So each node's parent is its largest supplier that is in a tree
 * already (Prim's algorithm). The other edges would hide the tree, so only those from the registry stay, and those of a
 * single pull.
 * Returns the `points` by name with their `depth` and `row`, the `edges`, and the numbers of rows and levels.
 */
export function layOut(pulls) {
  const byNode = new Map(pulls.map((pull) => [pull.node, pull]));
  const all = pulls.flatMap(suppliers).sort((a, b) => b.bytes - a.bytes || byName(a.from, b.from));
  const points = new Map();
  const plant = (name, depth) => points.set(name, { name, depth, pull: byNode.get(name), children: [] }).get(name);
  for (const { from } of all) if (!byNode.has(from)) plant(from, 0);
  for (;;) {
    const edge = all.find(({ from, to }) => points.has(from) && !points.has(to));
    const orphan = edge ? undefined : all.find(({ from }) => !points.has(from)); // its own supplier is unknown
    if (orphan) plant(orphan.from, 0);
    else if (!edge) break;
    else {
      points.get(edge.from).children.push(plant(edge.to, points.get(edge.from).depth + 1));
      edge.isInTree = true;
    }
  }
  const matters = ({ from, to, bytes }) => (from === REGISTRY || pulls.length === 1) && bytes > byNode.get(to).size * MIN_SHARE;
  const edges = all.filter((edge) => edge.isInTree || matters(edge));
  const linked = new Set(edges.flatMap(({ from, to }) => [from, to]));
  for (const name of points.keys()) if (!linked.has(name)) points.delete(name);

  let rows = 0;
  const inOrder = (some) => some.sort((a, b) => byName(a.name, b.name));
  const place = (point) => {
    const first = rows;
    const children = inOrder(point.children).map(place);
    point.row = children.length ? (children[0] + children.at(-1)) / 2 : rows++;
    point.rows = rows - first;
    return point.row;
  };
  inOrder([...points.values()].filter((point) => point.depth === 0)).forEach(place);
  return { points, edges, rows, depth: Math.max(1, ...[...points.values()].map((point) => point.depth)) };
}
