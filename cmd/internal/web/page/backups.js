// All backups in a target.

import { byId, h, render } from "./dom.js";
import * as format from "./format.js";
import { go, hashWith, route } from "./route.js";
import { badge, note, orDash, pager, table, timeOf, volumeLink } from "./widgets.js";

/** Returns the group of a backup or a snapshot, if it has one. */
export const groupOf = ({ group, partial }) => group && (partial ? `${group} (partial)` : group);

const row = (b, stale) => ({
  kind: "backup",
  id: b.id,
  cells: [
    h("code", {}, b.id), orDash(b.claim), b.exists ? volumeLink(b.volume_id, b.volume) : orDash(b.volume),
    timeOf(b.taken_at), badge(stale ? "unknown" : b.state), orDash(groupOf(b)), format.size(b.data),
  ],
});

export function drawCatalog(page, { stale }) {
  render(byId("targets"), page.targets.map((name) =>
    h("button", { "data-key": name, "aria-pressed": name === page.target }, name)));
  render(byId("catalog-age"),
    page.listed_at && ["Listed ", h("strong", {}, `${format.age(page.listed_at)} ago`), ", at ", timeOf(page.listed_at), ". "],
    page.listing && "Listing the target…");
  const none = route().q ? "No backup matches." : "The target has no backups.";
  render(byId("catalog"), page.matches > 0
    ? table(["Backup", "Claim", "Volume", "Taken", "State", "Group", ">Data"], page.rows.map((b) => row(b, stale)))
    : note(page.listed_at && !stale ? none : "Nothing is listed."));
  render(byId("catalog-pager"), pager(page));
}

byId("targets").addEventListener("click", ({ target: { dataset: { key } } }) => key && go(hashWith({ target: key, page: null })));
