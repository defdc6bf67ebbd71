// The space of a disk or of the cluster.

import { h } from "./dom.js";
import * as format from "./format.js";

const kinds = ["live", "reserved", "reclaimable", "free"];
const highWater = 0.9;

/** Returns the space that the bar fills, which includes reserved space. */
export const inUse = ({ used, space }) => (space ? space.live + space.reserved + space.reclaimable : used);

/** Returns a bar and its legend. A failed disk reports only the used space, or nothing. */
export function spaceBar(label, { capacity, used, space }) {
  if (capacity === 0) return null;
  const parts = space ?? { live: used };
  const tone = parts.live > highWater * capacity ? "warning" : "accent";
  const segment = (kind) => kind !== "free" && parts[kind] > 0 &&
    h("span", { class: kind, "data-key": kind, style: `width: ${(100 * parts[kind]) / capacity}%` });
  return h("div", { class: `kinds ${tone}` },
    h("div", { class: "bar", role: "meter", "aria-label": label, "aria-valuenow": format.percent(inUse({ used, space }), capacity) },
      kinds.map(segment)),
    space && h("ul", { class: "note" }, kinds.map((kind) =>
      h("li", {}, h("span", { class: kind }), `${format.size(space[kind])} ${kind}`))));
}
