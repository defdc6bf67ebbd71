// The verdict, its causes and the cluster's main figures.

import { drawRetention } from "./deleted.js";
import { byId, h, render } from "./dom.js";
import { setLeaderless } from "./feed.js";
import * as format from "./format.js";
import { hashOf } from "./route.js";
import { inUse, spaceBar } from "./space.js";
import { badge, facts, icon, muted, note, prose, toneOf, wholeFlags } from "./widgets.js";

const verdicts = { healthy: "Healthy", warning: "Warning", error: "Error", stale: "Stale" };

const unauthorized = 401;

// The browser asks for the password when it loads the page.
byId("stale").addEventListener("click", ({ target }) => target.closest("button") && location.reload());

export function showStatus({ data, read_at, error, code }) {
  const state = error ? "stale" : data.verdict;
  byId("verdict").dataset.state = state;
  render(byId("verdict"), badge(state, verdicts[state]));
  document.title = `${verdicts[state]} · Gabion`;
  document.body.classList.toggle("stale", Boolean(error));

  const age = data ? `This data is stale: it is from ${format.time(read_at)}.` : "There is no data.";
  byId("stale").hidden = !error;
  render(byId("stale"), error && [
    icon("warning"),
    h("span", {}, h("strong", {}, age), " ", code === unauthorized
      ? ["The password has changed. ", h("button", { type: "button" }, "Log in again")]
      : prose(`Cannot reach the cluster: ${error}`)),
  ]);

  byId("health").className = `card ${toneOf(state)}`;
  render(byId("summary"), icon(toneOf(state)), h("h1", { id: "headline" }, headline(data, error)));
  if (!data) return;
  const unlisted = data.problems - data.causes.length;
  render(byId("causes"), data.causes.map(cause), unlisted > 0 &&
    h("li", {}, note(prose(`\`gabion status\` lists ${format.count(unlisted, "more problem")}`))));
  render(byId("figures"), figures(data));
  render(byId("cluster"), "Cluster ", h("code", {}, data.cluster_id), ` · TLS ${data.tls}`);
  drawRetention(data.deleted?.retention_seconds);
  setLeaderless(data.leaderless ? read_at : null);
}

function headline(status, error) {
  if (error) return "The cluster’s state is unknown";
  if (status.problems === 0) return "All is well";
  return `${format.count(status.problems, "problem")} need${status.problems === 1 ? "s" : ""} attention`;
}

/** Returns one root cause or condition, with its effect and remedy. */
export function cause(c) {
  const attributes = { "data-key": `${c.kind} ${c.object}`, "data-kind": c.kind, "data-severity": c.severity };
  const left = c.seconds_left != null && muted(` About ${format.duration(c.seconds_left)} left.`);
  return h("li", attributes,
    badge(c.severity),
    h("div", {},
      h("p", {}, problem(c)),
      h("dl", {}, facts({
        Affects: c.volumes > 0 && affected(c),
        "Under way": c.activity && [prose(c.activity), left],
        "Next step": c.next_step && prose(c.next_step),
      }))));
}

const claimOf = (name, claims = {}) => new Map(Object.entries(claims)).get(name);

/** Returns the problem with its object in front, unless it already begins with it. */
function problem({ object, problem, claims }) {
  if (!object) return wholeFlags(problem);
  const subject = format.capital(object);
  const rest = problem.startsWith(`${subject} `) ? problem.slice(subject.length) : `: ${problem}`;
  const claim = claimOf(object.match(/^volume (.*)$/)?.[1], claims);
  return [h("strong", {}, subject), claim && ` (${claim})`, wholeFlags(rest)];
}

const filters = {
  VolumeBlocked: { health: "blocked" },
  VolumeClosed: { health: "blocked" },
  VolumeDamaged: { health: "damaged" },
  VolumeSlow: { health: "slow" },
  BackupFailed: { q: "backups fail" },
};

/** Returns the parameters with which the list shows a cause's volumes, if it can select them. */
function filterOf({ kind, object }) {
  if (/^(node|rack|disk) /.test(object)) return { on: object };
  if (object.startsWith("volume ")) return { q: object.slice("volume ".length) };
  return filters[kind];
}

const listLink = (filter, label) => (filter ? h("a", { href: hashOf({ view: "volumes", ...filter }) }, label) : label);

function affected({ volumes, snapshots = 0, blocked_volumes: blocked, examples = [], claims, ...c }) {
  const listed = volumes - snapshots; // the list has no snapshots, and they come last among the examples
  const names = examples.map((name, i) => [i > 0 && ", ", listLink(i < listed && { q: name }, claimOf(name, claims) ?? name)]);
  return [
    listed > 0 && listLink(filterOf(c), format.count(listed, "volume")),
    snapshots > 0 && `${listed > 0 ? " and " : ""}${format.count(snapshots, "snapshot")}`,
    blocked > 0 && h("strong", {}, `, ${format.number(blocked)} of them blocked`),
    examples.length > 0 && muted(" (", names, volumes > examples.length && ", …", ")"),
  ];
}

const restorable = (b) => `${format.number(b.restorable)} of ${format.number(b.volumes)} can be restored`;

function figures(s) {
  const figure = (value, unit, ...details) => [h("p", {}, h("b", {}, value), " ", muted(unit)), details];
  const [tolerance] = s.endurance.split(": "); // the rest is a remedy, which a cause repeats
  return facts({
    Servers: figure(s.nodes_up, `of ${s.nodes} up`,
      note(`${s.disks_online} of ${format.count(s.disks, "disk")} online`)),
    Volumes: figure(format.number(s.volumes), "",
      note(`${format.count(s.attachments, "attachment")} · ${format.count(s.snapshots, "snapshot")}`),
      s.backups && note(h("a", { href: "#/backups" }, restorable(s.backups))),
      s.deleted?.volumes > 0 && note(h("a", { href: "#/deleted" }, format.count(s.deleted.volumes, "deleted volume")))),
    Space: figure(format.size(inUse(s)), `of ${format.size(s.capacity)} ${s.space?.reserved > 0 ? "used or reserved" : "used"}`,
      spaceBar("Used space", s), note(`${format.size(s.provisioned)} provisioned`)),
    Metadata: figure(s.leader, "leads", note(tolerance || format.count(s.voters.length, "voter"))),
    ...(s.leaderless && {
      Servers: figure("Unknown", "",
        note(`${format.count(s.nodes, "server")} · ${format.count(s.disks, "disk")}`)),
      Space: figure("Unknown", "", note(`${format.size(s.provisioned)} provisioned`)),
      Metadata: figure("No leader", "", note(format.count(s.voters.length, "voter"))),
    }),
  });
}
