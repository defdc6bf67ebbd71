// The event history, in full and as the overview's short list.

import { byId, h, render } from "./dom.js";
import * as format from "./format.js";
import { icon, muted, note, pager, timeOf, volumeLink, wholeFlags } from "./widgets.js";

const recentEvents = 5;

// Types are open-ended, so their last word chooses the tone.
const tones = {
  error: /(Down|Blocked|Failed|Lost|Damaged|Corrupting)$/,
  warning: /(Left|Full|Missed|Raised|Disagree|Outvoted|Space|Wait)$/,
  good: /(Up|Joined|Online|Repaired|Finished|Recovered|Relieved)$/,
};

function event({ ordinal = 0, count = 1, ...e }) {
  const tone = Object.keys(tones).find((name) => tones[name].test(e.type)) ?? "info";
  const others = `${format.number(count - 1)} more${e.several_volumes ? ", on several volumes," : ""}`;
  const more = count > 1 && muted(` (and ${others} until ${format.time(e.last_time)})`);
  return h("li", { class: "event", "data-key": `${e.index}.${ordinal}`, "data-type": e.type },
    icon(tone),
    h("p", { class: "type" }, h("strong", {}, e.type),
      count > 1 && h("span", { class: "tag" }, `×${format.number(count)}`)),
    h("p", { class: "message" }, e.claim && [h("strong", {}, e.claim), ": "], message(e), e.actor && muted(` by ${e.actor}`), more),
    timeOf(e.time));
}

/** Returns the message with a link to its volume, and with its subject if it does not name it. */
function message({ message, volume_name: volume, volume_id, node: server }) {
  if (!volume) return [server && !message.includes(server) && `${server}: `, wholeFlags(message)];
  const link = volumeLink(volume_id, volume);
  const at = message.indexOf(`"${volume}"`);
  if (at < 0) return [link, ": ", wholeFlags(message)];
  return [message.slice(0, at + 1), link, wholeFlags(message.slice(at + 1 + volume.length))];
}

const list = (events) => (events.length > 0 ? events.map(event) : h("li", {}, note("No events.")));

export function drawRecent({ rows }) {
  render(byId("recent"), list(rows.slice(0, recentEvents)));
}

export function drawEvents(page) {
  render(byId("events"), list(page.rows));
  render(byId("events-pager"), pager(page));
}
