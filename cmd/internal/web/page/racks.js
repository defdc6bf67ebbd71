// Racks, with their servers and disks.

import { byId, h, render } from "./dom.js";
import * as format from "./format.js";
import { inUse, spaceBar } from "./space.js";
import { badge, muted, note, wholeFlags } from "./widgets.js";

/** Returns a server without the facts that an outage may have changed. */
const doubted = (s) => ({ ...s, state: "unknown", role: "", outdated: 0 });

export function drawRacks({ servers }, { stale }) {
  const racks = [...Map.groupBy(stale ? servers.map(doubted) : servers, (s) => s.rack)];
  byId("racks").classList.toggle("stale", stale);
  render(byId("racks"), racks.map(([name, members]) =>
    h("section", { class: "card rack", "data-key": name, "data-rack": name },
      h("h2", {}, h("span", {}, !/^rack/i.test(name) && muted("Rack "), name), muted(format.count(members.length, "server"))),
      members.map(server))));
}

function server(s) {
  const remarks = [
    s.state === "down" && s.seen_at && `last seen ${format.time(s.seen_at)}`,
    s.outdated > 0 && `${format.count(s.outdated, "replica")} out of sync`,
    s.disks.length === 0 && "no disks",
  ].filter(Boolean);
  return h("div", { class: "server", "data-key": s.name, "data-server": s.name, "data-state": s.state },
    h("header", {},
      h("h3", { title: `Version ${s.version}` }, s.name),
      s.role === "leader" && h("span", { class: "tag", "data-key": "role" }, "leader"),
      badge(s.state)),
    remarks.length > 0 && note(format.capital(remarks.join(" · "))),
    s.disks.map(disk));
}

function disk(d) {
  const space = d.capacity > 0 && `${format.percent(inUse(d), d.capacity)}% of ${format.size(d.capacity)}`;
  const latencies = Object.entries(d.latency).map(([op, seconds]) => `${op} ${format.latency(seconds)}`);
  return h("div", { class: "disk", "data-key": d.id, "data-disk": d.id, "data-state": d.state },
    h("p", {},
      h("code", { title: `${d.path}\n${d.id}` }, h("bdi", {}, d.path)),
      d.type && h("span", { class: "tag", "data-key": "type" }, d.type),
      d.state !== "online" && badge(d.state),
      h("span", { class: "space", "data-key": "space" }, space)),
    spaceBar(`Used space of ${d.path}`, d),
    latencies.length > 0 && note(format.capital(latencies.join(" · "))),
    d.device && note(d.serial ? `${d.device}, serial number ${d.serial}` : d.device),
    d.state !== "unreachable" && d.problem && note(wholeFlags(format.capital(d.problem))),
    d.corrupt > 0 && note(`${format.count(d.corrupt, "corrupt block")} found`));
}
