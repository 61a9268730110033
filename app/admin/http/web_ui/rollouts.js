// Sums up the pulls of a rollout, and finds out who copies from whom. Pure.

import { byName, sum } from "./format.js";

/** The graph leaves out further suppliers of a node that send less than this share of its bytes. */
const MIN_SHARE = 0.05;
/** Stands for the registry among the names of nodes, which are never empty. */
export const REGISTRY = "";

export const startOf = (pull) => pull.began_at - pull.resolving_s;
export const endOf = (pull) => pull.began_at + pull.seconds + (pull.unpacking_s ?? 0);
export const progress = (pull) => (pull.state === "done" ? 1 : Math.min(1, pull.received / pull.size || 0));

/** Returns the rollouts of a list of pulls, the oldest first. The API says which rollout each pull belongs to. */
export function rolloutsOf({ running, finished }) {
  const attempts = new Map();
  for (const pull of [...finished, ...running]) {
    if (!attempts.has(pull.rollout)) attempts.set(pull.rollout, []);
    attempts.get(pull.rollout).push(pull);
  }
  return [...attempts.values()].map(summarize).sort((a, b) => a.began_at - b.began_at);
}

/** Returns the rollout of these attempts. It shows the latest one of each node, and counts the bytes of all. */
export function summarize(attempts) {
  const inOrder = [...attempts].sort((a, b) => startOf(a) - startOf(b));
  const pulls = [...new Map(inOrder.map((pull) => [pull.node, pull])).values()].sort((a, b) => byName(a.node, b.node));
  const inState = (...states) => pulls.filter((pull) => states.includes(pull.state));
  return {
    id: inOrder[0].id,
    ids: inOrder.map((pull) => pull.id),
    // A mirror that has missed the tag names only the repository, so the longest name is the complete one.
    image: attempts.map((pull) => pull.image).sort((a, b) => b.length - a.length)[0],
    began_at: startOf(inOrder[0]),
    ended_at: Math.max(...attempts.map(endOf)),
    pulls,
    running: inState("running", "unpacking"),
    done: inState("done"),
    failed: inState("failed"),
    from_peers: sum(attempts, (pull) => pull.from_peers),
    from_registry: sum(attempts, (pull) => pull.from_registry),
  };
}

/**
 * Returns the suppliers of a pull, the largest first: `{ from, to, bytes, isLive }`.
 * The missing bytes of a running layer count for its present supplier, so that the order rarely changes.
 * If several peers have sent a layer, each counts for the same share.
 */
export function suppliers(pull) {
  const found = new Map();
  const add = (from, bytes, isLive) => {
    if (from === undefined || bytes <= 0) return;
    const before = found.get(from);
    found.set(from, { from, to: pull.node, bytes: bytes + (before?.bytes ?? 0), isLive: isLive || before?.isLive });
  };
  for (const part of pull.parts.filter((part) => part.kind === "layer")) {
    const source = part.state === "running" && pull.state === "running" ? part.source : null;
    const missing = (from) => (source === from ? Math.max(0, part.size - part.received) : 0);
    for (const peer of part.peers) add(peer, part.from_peers / part.peers.length, false);
    add(part.peers.at(-1), missing("peers"), true);
    add(REGISTRY, part.from_registry + missing("registry"), source === "registry");
  }
  return [...found.values()].sort((a, b) => b.bytes - a.bytes);
}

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
