// The list of deleted volumes.

import { byId, h, render } from "./dom.js";
import * as format from "./format.js";
import { route } from "./route.js";
import { facts, muted, note, orDash, pager, timeOf } from "./widgets.js";

const row = (v) =>
  h("li", { "data-key": v.id, "data-deleted": v.id },
    h("div", {},
      h("h2", {}, v.name),
      note(h("code", {}, `gabion volume undelete ${v.id}`))),
    h("dl", {}, facts({
      Claim: orDash(v.claim),
      Space: [format.size(v.used), v.exclusive < v.used && muted(` (${format.size(v.exclusive)} exclusive)`)],
      Deleted: timeOf(v.deleted_at),
      "Kept until": v.purge_at ? timeOf(v.purge_at) : "It is purged by hand",
    })));

export function drawDeleted(page) {
  render(byId("deleted"), page.rows.length > 0
    ? page.rows.map(row)
    : h("li", {}, note(route().q ? "No deleted volume matches." : "No volume can be undeleted.")));
  render(byId("deleted-pager"), pager(page));
}
