// The verdict, its causes and the cluster's main figures.

import { byId, h, render } from "./dom.js";
import * as format from "./format.js";
import { spaceBar } from "./space.js";
import { badge, facts, icon, muted, note, prose, toneOf } from "./widgets.js";

const verdicts = { healthy: "Healthy", warning: "Warning", error: "Error", stale: "Stale" };

export function showStatus({ data, read_at, error }) {
  const state = error ? "stale" : data.verdict;
  byId("verdict").dataset.state = state;
  render(byId("verdict"), badge(state, verdicts[state]));
  document.title = `${verdicts[state]} · Gabion`;
  document.body.classList.toggle("stale", Boolean(error));

  const age = data ? `This data is stale: it is from ${format.time(read_at)}.` : "There is no data.";
  byId("stale").hidden = !error;
  render(byId("stale"), error && [
    icon("warning"),
    h("span", {}, h("strong", {}, age), " ", prose(`Cannot reach the cluster: ${error}`)),
  ]);

  byId("health").className = `card ${toneOf(state)}`;
  render(byId("summary"), icon(toneOf(state)), h("h1", { id: "headline" }, headline(data, error)));
  if (!data) return;
  const unlisted = data.problems - data.causes.length;
  render(byId("causes"), data.causes.map(cause), unlisted > 0 &&
    h("li", {}, note(prose(`\`gabion status\` lists ${format.count(unlisted, "more problem")}`))));
  render(byId("figures"), figures(data));
  render(byId("cluster"), "Cluster ", h("code", {}, data.cluster_id), ` · TLS ${data.tls}`);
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
  if (!object) return problem;
  const subject = format.capital(object);
  const rest = problem.startsWith(`${subject} `) ? problem.slice(subject.length) : `: ${problem}`;
  const claim = claimOf(object.match(/^volume (.*)$/)?.[1], claims);
  return [h("strong", {}, subject), claim && ` (${claim})`, rest];
}

function affected({ volumes, snapshots = 0, blocked_volumes: blocked, examples = [], claims }) {
  const counts = [volumes > snapshots && format.count(volumes - snapshots, "volume"), snapshots && format.count(snapshots, "snapshot")];
  const names = examples.map((name) => claimOf(name, claims) ?? name);
  return [
    counts.filter(Boolean).join(" and "),
    blocked > 0 && h("strong", {}, `, ${format.number(blocked)} of them blocked`),
    examples.length > 0 && muted(` (${names.join(", ")}${volumes > examples.length ? ", …" : ""})`),
  ];
}

function figures(s) {
  const figure = (value, unit, ...details) => [h("p", {}, h("b", {}, value), " ", muted(unit)), details];
  const [tolerance] = s.tolerance.split(": "); // the rest is a remedy, which a cause repeats
  return facts({
    Servers: figure(s.servers_up, `of ${s.servers} up`,
      note(`${s.disks_online} of ${format.count(s.disks, "disk")} online`)),
    Volumes: figure(format.number(s.volumes), "",
      note(`${format.count(s.attachments, "attachment")} · ${format.count(s.snapshots, "snapshot")}`),
      s.deleted > 0 && note(h("a", { href: "#/deleted" }, format.count(s.deleted, "deleted volume")))),
    Space: figure(format.size(s.used), `of ${format.size(s.capacity)} used`,
      spaceBar("Used space", s), note(`${format.size(s.provisioned)} provisioned`)),
    Metadata: figure(s.leader, "leads", note(tolerance || format.count(s.voters, "voter"))),
    ...(s.leaderless && {
      Servers: figure("Unknown", "",
        note(`${format.count(s.servers, "server")} · ${format.count(s.disks, "disk")}`)),
      Space: figure("Unknown", "", note(`${format.size(s.provisioned)} provisioned`)),
      Metadata: figure("No leader", "", note(format.count(s.voters, "voter"))),
    }),
  });
}
