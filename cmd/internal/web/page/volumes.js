// The table of volumes, with its filters.

import { byId, h, render } from "./dom.js";
import * as format from "./format.js";
import { go, hashWith, route } from "./route.js";
import { badge, cell, icon, lastBackup, note, orDash, pager, toneOf, volumeLink } from "./widgets.js";

const healths = ["healthy", "slow", "resyncing", "degraded", "damaged", "blocked"];

const tags = (v) => [v.standby && `standby: ${v.standby.state}`, v.share && (v.share.nfs ? "shared: NFS" : "shared")];

const columns = {
  name: (v) => [
    volumeLink(v.id, v.claim || v.name),
    tags(v).map((text) => text && h("span", { class: "tag" }, text)),
    v.claim && h("div", { class: "muted" }, v.name),
  ],
  health: (v) => badge(v.health),
  replicas: (v) => `${v.in_sync}/${v.replicas}`,
  size: (v) => format.size(v.size),
  used: (v) => format.size(v.used),
  primary: (v) => orDash(v.primary),
  consumer: (v) => orDash(v.consumers.join(", ")),
  backup: (v) => [lastBackup(v.restorability), v.backups_fail && h("span", { class: "tag" }, "backups fail")],
};

/** Returns a volume without the facts that an outage may have changed. */
const doubted = (v) => ({ ...v, health: "unknown", in_sync: "?", restorability: v.restorability && { state: "unknown" } });

export function drawVolumes(page, { stale }) {
  const { q, on, health = "" } = route();
  render(byId("volumes-on"), on && [
    "Only volumes with a replica on ", h("strong", {}, on), ". ", h("a", { href: hashWith({ on: null, page: null }) }, "Show all"),
  ]);
  const all = Object.values(page.counts).reduce((sum, n) => sum + n, 0);
  render(byId("health-filter"), ["", ...healths].map((name) =>
    h("button", { "data-health": name, "aria-pressed": name === health },
      name && icon(toneOf(name)), format.capital(name || "all"),
      h("span", { class: "count" }, stale && name ? "?" : format.number(name ? (page.counts[name] ?? 0) : all)))));

  const empty = page.matches === 0 && !stale && (q || on || health ? "No volume matches." : "There are no volumes yet.");
  render(byId("volumes"),
    empty && h("caption", {}, note(empty)),
    h("thead", {}, h("tr", {}, Object.keys(columns).map(heading))),
    h("tbody", {}, (stale ? page.rows.map(doubted) : page.rows).map(row)));
  render(byId("volumes-pager"), pager(page));
}

function heading(column) {
  const { sort = "name", order } = route();
  const direction = order === "desc" ? "descending" : "ascending";
  const title = { name: "Claim or name", backup: "Last backup" }[column] ?? format.capital(column);
  return h("th", { class: `column-${column}`, "aria-sort": column === sort ? direction : null },
    column === "replicas" ? title : h("button", { "data-sort": column }, title));
}

const row = (v) =>
  h("tr", { "data-key": v.id, "data-volume": v.id, "data-health": v.health },
    Object.entries(columns).map(([column, content]) => cell({ class: `column-${column}` }, content(v))));

byId("health-filter").addEventListener("click", ({ target }) => {
  const button = target.closest("button");
  if (button) go(hashWith({ health: button.dataset.health, page: null }));
});

byId("volumes").addEventListener("click", ({ target }) => {
  const column = target.closest("button")?.dataset.sort;
  if (!column) return;
  const { sort = "name", order } = route();
  go(hashWith({ sort: column, order: column === sort && order !== "desc" ? "desc" : null, page: null }));
});
