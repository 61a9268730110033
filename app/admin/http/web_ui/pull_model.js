// Computes what the views show of pulls: their times, their rollouts, and who supplies them. It does not touch the DOM.
//
// A `pull` is a `PullInfo` of the API: one node gets one image. It has three phases, and `began_at` is when the
// download starts. `took_s` is the time of all three, or null if the mirror has not seen all of the pull.
//
//     startOf(pull)       began_at                                 endOf(pull)
//          |-- resolving_s --|------ seconds ------|-- unpacking_s --|
//                the tag          the download
//
// The views add a state of their own: a pull is "lost" if it was running when its mirror stopped reporting.

import { compareNames, groupBy, maxOf, sorted, sumOf } from "./lists.js";

/** Stands for the registry among the names of nodes, which are never empty. */
export const REGISTRY = "";

/**
 * @typedef {object} Rollout The pulls of one image at about the same time. A node that tries again after a failure has
 *   several *attempts* in it. `pulls` has only each node's latest one, but the times and bytes cover all.
 * @property {string} id That of the first attempt.
 * @property {string} image
 * @property {number} attemptCount
 * @property {number} beganAt
 * @property {number} endedAt While pulls are running, this is how far they have come.
 * @property {PullInfo[]} pulls Sorted by node. `running`, `done`, `failed` and `lost` divide them by their state.
 * @property {PullInfo[]} running Includes those that containerd is unpacking.
 * @property {PullInfo[]} done
 * @property {PullInfo[]} failed
 * @property {PullInfo[]} lost
 * @property {number} from_peers Bytes, named as in a pull.
 * @property {number} from_registry
 * @property {number} approvals
 */

/**
 * @typedef {object} Supply The layers that one node gets from one supplier.
 * @property {string} from The supplier: a node's name, or `REGISTRY`.
 * @property {string} to The node that pulls.
 * @property {number} bytes What it has sent so far, plus the rest of the layers that it is sending now.
 * @property {boolean} isActive Whether the supplier is sending a layer now.
 */

// -- one pull --

export const startOf = (pull) => pull.began_at - pull.resolving_s;
export const endOf = (pull) => pull.began_at + pull.seconds + (pull.unpacking_s ?? 0);
export const referenceNounOf = (image) => (image.includes("@") ? "digest" : "tag");
export const layersOf = (pull) => pull.parts.filter((part) => part.kind === "layer");
export const isOver = (pull) => pull.state === "done" || pull.state === "failed";
export const asLost = (pull) => ({ ...pull, state: "lost" });
export const countFailovers = (pull) => sumOf(pull.parts, (part) => part.failovers);

/** Returns how much of a pull has arrived, from 0 to 1. */
export function progressOf(pull) {
  if (pull.state === "done") return 1;
  return Math.min(1, pull.received / pull.size || 0); // both are 0 at first
}

/** Returns the bytes of a pull or a rollout that fell back. `approvals` are manifests, which no peer may send. */
export const fallbackBytesOf = ({ from_registry, approvals }) => Math.max(0, from_registry - approvals);

/** Returns how much of a pull's or a rollout's download came from peers, from 0 to 1. Approvals don't count. */
export function shareFromPeers(pull) {
  const { from_peers } = pull;
  const downloaded = from_peers + fallbackBytesOf(pull);
  return downloaded ? from_peers / downloaded : 0;
}

/** @returns {Supply[]} One for each supplier of the pull, the largest first. */
export function suppliesOf(pull) {
  const bySupplier = new Map();
  for (const layer of layersOf(pull)) {
    for (const { from, bytes, isActive } of suppliesOfLayer(layer, pull)) {
      if (bytes <= 0) continue;
      if (!bySupplier.has(from)) bySupplier.set(from, { from, to: pull.node, bytes: 0, isActive: false });
      const supply = bySupplier.get(from);
      supply.bytes += bytes;
      supply.isActive ||= isActive;
    }
  }
  return sorted(bySupplier.values(), (a, b) => b.bytes - a.bytes);
}

/** Returns `{ from, bytes, isActive }` for each contribution to a layer. A peer may have two, and `bytes` may be 0. */
function suppliesOfLayer(layer, pull) {
  // The API does not say how much each peer has sent, so all count for the same share.
  const bytesPerPeer = layer.from_peers / layer.peers.length;
  const supplies = layer.peers.map((peer) => ({ from: peer, bytes: bytesPerPeer, isActive: false }));

  // The missing bytes count for the current supplier, so that the suppliers' order rarely changes while they arrive.
  const isRunning = layer.state === "running" && pull.state === "running";
  const missingBytes = Math.max(0, layer.size - layer.received);
  const isPeerSending = isRunning && layer.source === "peers" && layer.peers.length > 0;
  if (isPeerSending) {
    const currentPeer = layer.peers.at(-1);
    supplies.push({ from: currentPeer, bytes: missingBytes, isActive: true });
  }

  const isRegistrySending = isRunning && layer.source === "registry";
  const registryBytes = layer.from_registry + (isRegistrySending ? missingBytes : 0);
  supplies.push({ from: REGISTRY, bytes: registryBytes, isActive: isRegistrySending });
  return supplies;
}

/**
 * Returns the noun for what containerd asks after the mirror, as `PullInfo.fallback_name` does on the server. In an air
 * gap that is never the registry, and null if there is no cache either.
 */
export function fallbackNameOf(pulls) {
  if (!pulls.every((pull) => pull.is_air_gap)) return "registry";
  if (pulls.some((pull) => pull.other_hosts.length)) return "cache";
  return pulls.some((pull) => pull.from_registry) ? "other source" : null;
}

// -- rollouts --

/**
 * @param {PullList} pullList Each of its pulls names its rollout.
 * @returns {Rollout[]} The oldest first.
 */
export function rolloutsOf(pullList) {
  const attempts = [...pullList.finished, ...pullList.running, ...pullList.lost.map(asLost)];
  const attemptsByRollout = groupBy(attempts, (pull) => pull.rollout);
  const rollouts = [...attemptsByRollout.values()].map(summarizeRollout);
  return sorted(rollouts, (a, b) => a.beganAt - b.beganAt);
}

/**
 * @param {PullInfo[]} attempts All pulls of one rollout, in any order.
 * @returns {Rollout}
 */
export function summarizeRollout(attempts) {
  const oldestFirst = sorted(attempts, (a, b) => startOf(a) - startOf(b));
  const latestByNode = new Map();
  for (const attempt of oldestFirst) {
    // A node's next mirror may find the lost pull still running, and report it with an earlier start.
    const known = latestByNode.get(attempt.node);
    const knowsMore = attempt.state === "lost" && known && !["failed", "lost"].includes(known.state);
    if (!knowsMore) latestByNode.set(attempt.node, attempt);
  }
  const pulls = sorted(latestByNode.values(), (a, b) => compareNames(a.node, b.node));

  // A mirror that has missed the tag names only the repository, so the longest name is the complete one.
  const imageNames = attempts.map((attempt) => attempt.image);
  const [longestName] = sorted(imageNames, (a, b) => b.length - a.length);

  return {
    id: oldestFirst[0].id,
    image: longestName,
    attemptCount: attempts.length,
    beganAt: startOf(oldestFirst[0]),
    endedAt: maxOf(attempts, endOf),
    pulls,
    running: pulls.filter((pull) => pull.state === "running" || pull.state === "unpacking"),
    done: pulls.filter((pull) => pull.state === "done"),
    failed: pulls.filter((pull) => pull.state === "failed"),
    lost: pulls.filter((pull) => pull.state === "lost"),
    from_peers: sumOf(attempts, (attempt) => attempt.from_peers),
    from_registry: sumOf(attempts, (attempt) => attempt.from_registry),
    approvals: sumOf(attempts, (attempt) => attempt.approvals),
  };
}
