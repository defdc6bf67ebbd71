// The list of deleted volumes.

import { byId, h, render } from "./dom.js";
import * as format from "./format.js";
import { route } from "./route.js";
import { command, facts, muted, note, orDash, pager, prose, timeOf } from "./widgets.js";

const undelete = ({ id, taken }) => `gabion volume undelete ${id}${taken ? ` --name undeleted-${id.slice(0, 8)}` : ""}`;

const timeLeft = (until) => `${format.duration(Math.max(0, format.secondsUntil(until)))} left`;

const row = (v) =>
  h("li", { "data-key": v.id, "data-deleted": v.id },
    h("div", {},
      h("h2", {}, v.name),
      note(command(undelete(v))),
      v.taken && note("Its name or its claim is in use, so this command gives it a new name and no claim.")),
    h("dl", {}, facts({
      Claim: orDash(v.claim),
      Size: format.size(v.size),
      Space: [format.size(v.used), v.exclusive < v.used && muted(` (${format.size(v.exclusive)} exclusive)`)],
      Deleted: timeOf(v.deleted_at),
      "Kept until": v.purge_at ? [timeOf(v.purge_at), note(timeLeft(v.purge_at))] : "It is purged by hand",
    })));

export function drawRetention(seconds) {
  render(byId("retention"), prose(seconds > 0
    ? `The cluster keeps a deleted volume for ${format.duration(seconds)}, unless it needs the volume’s space or disk`
    : "The cluster removes a deleted volume at once, because the servers’ `--delete-retention` is 0"));
}

export function drawDeleted(page) {
  render(byId("deleted"), page.rows.length > 0
    ? page.rows.map(row)
    : h("li", {}, note(route().q ? "No deleted volume matches." : "No volume can be undeleted.")));
  render(byId("deleted-pager"), pager(page));
}
