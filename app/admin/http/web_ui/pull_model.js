// Sums up the pulls of a rollout, and finds out who copies from whom. Pure.

import { byName, sum } from "./format.js";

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
