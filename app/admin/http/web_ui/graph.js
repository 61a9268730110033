// Draws who copies from whom.

import { count, shortNode } from "./format.js";
import { layOut } from "./graph_layout.js";
import { REGISTRY, progress } from "./pull_model.js";
import { savedShare } from "./pull_widgets.js";
import { repeat } from "./vendor/lit-html/directives/repeat.js";
import { html, nothing, svg } from "./vendor/lit-html/lit-html.js";
import { icon, rows } from "./widgets.js";

/** With more nodes than this, the rows have no details. */
export const FEW = 8;
/** Names in the graph and in columns have at most this many letters. */
export const TINY = 13;
/**
 * Sizes in the graph, in pixels. A name beside its node needs a row of `label`, and one above or below it needs `between`.
 * In a tree with more than `depth` levels, the names are above and below the lines in turn.
 */
const GRAPH = { row: 32, label: 13, between: 24, perNode: 19, height: 444, depth: 6 };

/** Marks the way of the bytes to the node under the pointer or the focus. */
export function trace({ type, currentTarget }) {
  const body = currentTarget.closest(".body");
  const way = new Set(["pointerenter", "focus"].includes(type) ? [currentTarget.dataset.node] : []);
  const parents = new Map([...body.querySelectorAll("path.tree")].map(({ dataset }) => [dataset.node, dataset.from]));
  for (const node of way) if (parents.has(node)) way.add(parents.get(node));
  body.toggleAttribute("data-tracing", way.size > 0);
  for (const each of body.querySelectorAll("[data-node]")) each.toggleAttribute("data-traced", way.has(each.dataset.node));
}

/** Shows who copies from whom. The bytes flow from left to right. */
export function graph(pulls, dead) {
  const { points, edges, rows, depth } = layOut(pulls);
  // The shape of the tree changes during a rollout. The height does not depend on it, so that the page stands still.
  const height = Math.min(GRAPH.height, Math.max(points.size * GRAPH.perNode, Math.min(points.size, FEW) * GRAPH.row));
  const isCrowded = height / rows < GRAPH.label;
  const isDeep = depth > GRAPH.depth;
  const at = (name) => [(100 * points.get(name).depth) / depth, (100 * (points.get(name).row + 0.5)) / rows];
  const line = ({ from, to, isLive, isInTree }) => {
    const [[x1, y1], [x2, y2]] = [at(from), at(to)];
    const bend = 50 / depth;
    const kind = `${from === REGISTRY ? "to-registry" : ""} ${isLive ? "live" : ""} ${isInTree ? "tree" : ""}`;
    return svg`<path class=${kind} data-from=${from} data-node=${to} d="M${x1} ${y1}C${x1 + bend} ${y1} ${x2 - bend} ${y2} ${x2} ${y2}"/>`;
  };
  const point = ({ name, pull, children, depth: own, rows: span }) => {
    const [x, y] = at(name);
    const kind = name === REGISTRY ? "origin" : pull ? `${pull.state} ${savedShare(pull) < 0.5 && pull.received ? "downloads" : ""}` : "holder";
    const side = own === 0 ? "left" : !children.length ? "right" : isDeep && own % 2 === 0 ? "below" : "above";
    const hasName = name === REGISTRY || (height / rows) * span >= (side === "above" || side === "below" ? GRAPH.between : GRAPH.label);
    return html`
      <span class="point ${kind} ${dead.has(name) ? "dead" : ""}" .style="left:${x}%;top:${y}%;--done:${pull ? progress(pull) : 1}" data-node=${name} title=${name || "Registry"}
        @pointerenter=${trace} @pointerleave=${trace}>
        ${name === REGISTRY ? icon("registry") : dead.has(name) ? icon("error") : nothing}
        ${hasName ? html`<span class="node ${side}"><bdi>${name === REGISTRY ? "Registry" : shortNode(name, TINY)}</bdi></span>` : nothing}
      </span>
    `;
  };
  const direct = edges.filter((edge) => edge.from === REGISTRY).length;
  return html`
    <div class="graph ${isCrowded ? "crowded" : ""}" role="img" aria-label="Who copies from whom: ${direct} of ${count(pulls.length, "node")} from the registry">
      ${pulls.length > 1 ? html`<small>Who copies from whom, by each node's main source</small>` : nothing}
      <div .style="height:${height}px;--steps:${isDeep ? depth / 2 : depth}">
        <svg viewBox="0 0 100 100" preserveAspectRatio="none">
          ${repeat(edges.sort((a, b) => a.to.localeCompare(b.to)), (edge) => `${edge.to} ${edge.isInTree ? "" : `<${edge.from}`}`, line)}
        </svg>
        ${repeat([...points.values()].sort((a, b) => a.name.localeCompare(b.name)), (each) => each.name, point)}
      </div>
    </div>
  `;
}
