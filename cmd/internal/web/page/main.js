// Connects the route to the endpoints, and the endpoints to the sections of the page.

import { drawActivity } from "./activity.js";
import { drawCatalog } from "./backups.js";
import { drawDeleted } from "./deleted.js";
import { openVolume } from "./details.js";
import { byId } from "./dom.js";
import { drawEvents, drawRecent } from "./events.js";
import { Feed } from "./feed.js";
import { drawGroups } from "./groups.js";
import "./keys.js";
import { drawRacks } from "./racks.js";
import { go, hashWith, queryOf, route } from "./route.js";
import { showStatus } from "./status.js";
import { drawBusiest, drawTraffic } from "./traffic.js";
import { drawVolumes } from "./volumes.js";
import { drawIn } from "./widgets.js";

const feed = (id, subject, draw) => new Feed(drawIn(byId(id), subject, draw));

// The feeds that run only while their view is shown, each with its URL for a route.
const feeds = {
  overview: [
    [feed("servers", "the servers", drawRacks), () => "api/servers"],
    [feed("work", "the background work", drawActivity), () => "api/activity"],
    [feed("latest", "the events", drawRecent), () => "api/events"],
  ],
  volumes: [
    [feed("view-volumes", "the volumes", drawVolumes),
      ({ q, on, health, sort, order, page }) => `api/volumes${queryOf({ q, on, health, sort, order, page })}`],
  ],
  events: [
    [feed("view-events", "the events", drawEvents), ({ q, page }) => `api/events${queryOf({ q, page })}`],
  ],
  groups: [
    [feed("view-groups", "the group snapshots", drawGroups), ({ q, page }) => `api/groups${queryOf({ q, page })}`],
  ],
  backups: [
    [feed("view-backups", "the backups", drawCatalog), ({ target, q, page }) => `api/backups${queryOf({ target, q, page })}`],
  ],
  deleted: [
    [feed("view-deleted", "the deleted volumes", drawDeleted), ({ q, page }) => `api/deleted${queryOf({ q, page })}`],
  ],
};

function showTraffic(reading) {
  drawIn(byId("busy"), "the traffic", drawBusiest)(reading);
  drawIn(byId("traffic"), "the traffic", drawTraffic)(reading);
}

function navigate() {
  const current = route();
  for (const [view, list] of Object.entries(feeds)) {
    const shown = view === current.view;
    const section = byId(`view-${view}`);
    if (shown && section.hidden) scrollTo(0, 0);
    section.hidden = !shown;
    document.querySelector(`nav [data-view=${view}]`).ariaCurrent = shown ? "page" : null;
    for (const [feed, url] of list) feed.follow(shown ? url(current) : null);
  }
  const input = byId(`view-${current.view}`).querySelector("input");
  if (input && input.value !== (current.q ?? "")) input.value = current.q ?? "";
  openVolume(current.volume || null);
}

for (const input of document.querySelectorAll(".search input")) {
  input.addEventListener("input", () => go(hashWith({ q: input.value, page: null }), { replace: true }));
}
for (const pager of document.querySelectorAll(".pager")) {
  pager.addEventListener("click", ({ target: { dataset: { page } } }) => {
    if (!page) return;
    go(hashWith({ page }));
    scrollTo(0, 0);
  });
}

// These run in every view: the header shows the verdict, and the plots should have no gaps.
new Feed(showStatus).follow("api/status");
new Feed(showTraffic).follow("api/traffic");
addEventListener("hashchange", navigate);
navigate();
