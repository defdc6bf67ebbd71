// The list of group snapshots.

import { byId, render } from "./dom.js";
import { route } from "./route.js";
import { badge, muted, note, pager, table, timeOf, volumeLink } from "./widgets.js";

const more = (listed, all) => listed < all && muted(` and ${all - listed} more`);

function state({ taken_at, count, size }) {
  if (count < size) return badge("incomplete", `Partial: ${count} of ${size}`);
  return taken_at ? badge("finished", "Whole") : badge("running", "Being taken");
}

const members = ({ members, count, omitted, size }) => [
  members.map((m, i) => [i > 0 && ", ", volumeLink(m.snapshot_id, m.source)]),
  more(members.length, count),
  count < size && note(`Without ${omitted.join(", ")}`, more(omitted.length, size - count)),
];

export function drawGroups(page) {
  const rows = page.rows.map((g) => ({ kind: "group", id: g.id, cells: [g.name, timeOf(g.taken_at), state(g), members(g)] }));
  render(byId("groups"), rows.length > 0
    ? table(["Name", "Taken", "State", "Snapshots of"], rows)
    : note(route().q ? "No group snapshot matches." : "There are no group snapshots."));
  render(byId("groups-pager"), pager(page));
}
