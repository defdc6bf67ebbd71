// The panel of one volume.

import { groupOf } from "./backups.js";
import { byId, h, render } from "./dom.js";
import { Feed } from "./feed.js";
import * as format from "./format.js";
import { go, hashOf, hashWith, route } from "./route.js";
import { cause } from "./status.js";
import { drawPlots } from "./traffic.js";
import {
  badge, drawIn, facts, muted, note, orDash, progress, prose, showProblem, table, timeOf, volumeLink,
} from "./widgets.js";

const dialog = byId("volume");
const details = new Feed((reading) => {
  if (!reading.data) clear();
  drawIn(byId("volume-body"), "this volume", drawDetails)(reading);
});
const traffic = new Feed(drawIn(byId("volume-traffic"), "the traffic", (t) => drawPlots("volume", t.samples)));
const backups = new Feed(drawIn(byId("backups"), "the backups", drawBackups));
let shown = null;

/** Opens the panel for a volume's id, or closes it if there is none. */
export function openVolume(id = null) {
  if (id === shown) return;
  shown = id;
  const escaped = id && encodeURIComponent(id);
  details.follow(id && `api/volumes/${escaped}`);
  traffic.follow(id && `api/traffic?volume=${escaped}`);
  backups.follow(id && `api/volumes/${escaped}/backups`);
  if (!id) return dialog.close();
  clear();
  for (const plot of dialog.querySelectorAll("figure")) render(plot);
  render(byId("backup-list"), note("Listing the backups…"));
  for (const { parentElement } of dialog.querySelectorAll(".problem")) showProblem(parentElement, null);
  if (!dialog.open) dialog.showModal();
  byId("volume-close").focus();
}

function clear() {
  dialog.classList.add("empty");
  render(byId("volume-name"), "Volume");
  render(byId("volume-health"));
}

function close() {
  if (route().volume) go(hashWith({ volume: null }));
}

dialog.addEventListener("cancel", close);
dialog.addEventListener("mousedown", ({ target }) => target === dialog && close()); // the backdrop
byId("volume-close").addEventListener("click", close);

function drawDetails(v, { stale }) {
  dialog.classList.remove("empty");
  render(byId("volume-name"), v.claim || v.name);
  render(byId("volume-health"), !stale && v.health !== "unknown" && badge(v.health));
  render(byId("volume-conditions"), v.conditions.map((c) => cause({ ...c, object: "" })));
  render(byId("volume-facts"), summary(v));
  render(byId("replicas"), replicas(v, stale));
  render(byId("snapshots"), schedule(v.snapshot_schedule), snapshots(v));
  render(byId("backup-schedule"), schedule(v.backup_schedule) ?? note("No backups are scheduled."));
  render(byId("scrub"), scrubs(v));
}

function summary({ policy, ...v }) {
  const list = (...parts) => parts.filter(Boolean).join(", ");
  return facts({
    Size: format.size(v.size),
    "Used by all replicas": format.size(v.used),
    Created: timeOf(v.created_at),
    Primary: orDash(v.primary),
    Consumer: orDash(v.consumers.join(", ")),
    Name: v.name,
    Claim: orDash(v.claim),
    ...(v.standby && standby(v.standby)),
    Shared: v.share && share(v.share),
    "Schedule group": v.schedule_group && searchLink("volumes", v.schedule_group),
    "Group snapshot": v.group && searchLink("groups", v.group, groupOf(v)),
    Policy: list(format.count(v.replicas, "replica"), `spread by ${policy.spread}`,
      policy.type && `on ${policy.type}`, policy.encrypted && "encrypted",
      policy.locality === "consumer" && "one replica on the consumer's node"),
    Durability: policy.durability,
    Preallocation: v.preallocation,
    Id: h("code", {}, v.id),
    Limits: list(policy.iops && `${format.number(policy.iops)} IOPS`,
      policy.throughput && format.throughput(policy.throughput)),
    [v.is_snapshot ? "Snapshot of" : "Clone of"]: v.source_id && volumeLink(v.source_id, v.source_name),
  });
}

const searchLink = (view, q, label = q) => h("a", { href: hashOf({ view, q }) }, label);

const share = ({ nfs, exporter, readers }) => [
  nfs ? `With NFS, ${exporter ? `exported by ${exporter}` : "not exported at the moment"}` : "As a block device",
  readers && note(`Read-only on ${readers.join(", ")}`),
];

const inGroup = (member) => member.group && note(`Group ${groupOf(member)}`, member.unchecked && [
  " (may be partial: ",
  h("a", { href: hashOf({ view: "backups", target: member.target, q: member.group }) }, "check"),
  ")",
]);

function standby(s) {
  return {
    Standby: [badge(s.state), ` of ${s.source_name}, from target ${s.target}`],
    "Applied backup": s.backup ? [h("code", {}, s.backup), note(`${format.duration(s.lag_seconds)} old`)] : muted("None yet"),
  };
}

function replicas({ members, primary }, stale) {
  if (members.length === 0) return note("None yet: replicas are placed at the first write.");
  const latency = (m, op) => [format.latency(m.latency?.[op]), m.disk_latency?.[op] && note(`disk ${format.latency(m.disk_latency[op])}`)];
  return table(["Server", "Rack", "Disk", "State", ">Used", ">Probe", ">Write", ">Flush"], members.map((m) => ({
    kind: "replica",
    id: m.disk_id,
    cells: [
      [orDash(m.node), m.node && m.node === primary && h("span", { class: "tag" }, "primary")],
      orDash(m.rack),
      h("code", {}, m.path || m.disk_id),
      badge(stale ? "unknown" : m.summary),
      format.size(m.used),
      format.latency(m.disk_latency?.probe),
      latency(m, "write"),
      latency(m, "flush"),
    ],
  })));
}

function schedule(s) {
  if (!s) return null;
  const state = (s.failure && "failed") || (s.overdue && "overdue") || (s.running && "running");
  return [
    h("dl", { class: "facts" }, facts({
      Schedule: [h("code", {}, s.schedule), s.target && ` to ${s.target}`],
      Last: s.last ? [timeOf(s.last_at), note(s.last)] : muted("None yet"),
      Next: [timeOf(s.due_at), " ", state && badge(state)],
    })),
    s.failure && note(prose(`The last attempt failed: ${s.failure}`)),
  ];
}

const newest = (listed, all) =>
  listed < all && note(`These are the newest ${listed} of ${format.number(all)}.`);

function snapshots({ snapshots, snapshot_count }) {
  if (snapshots.length === 0) return note("No snapshots.");
  const rows = snapshots.map((s) => ({
    kind: "snapshot",
    id: s.id,
    cells: [
      [volumeLink(s.id, s.name), inGroup(s)],
      s.pending ? badge("running", "Being taken") : timeOf(s.taken_at),
      orDash(s.exclusive != null && format.size(s.exclusive)),
    ],
  }));
  return [table(["Name", "Taken", ">Exclusive"], rows), newest(rows.length, snapshot_count)];
}

function drawBackups({ targets = [], awaited = [], problems = [], backups, count }, { stale }) {
  const rows = backups.map((b) => ({
    kind: "backup",
    id: b.id,
    key: `${b.target}/${b.id}`, // a target may be a copy of another
    cells: [[h("code", {}, b.id), inGroup(b)], b.target, timeOf(b.taken_at), badge(stale ? "unknown" : b.state), format.size(b.data)],
  }));
  const none = targets.length > 0
    ? `This volume has no backups in ${targets.join(" or ")}`
    : awaited.length + problems.length === 0 && "To list the backups in a target, run `gabion ui --target TARGET`";
  render(byId("backup-list"),
    problems.map((text) => note(prose(text))),
    awaited.map((name) => note(`Listing target ${name}…`)),
    rows.length > 0
      ? [table(["Backup", "Target", "Taken", "State", ">Data"], rows), newest(rows.length, count)]
      : none && note(prose(none)));
}

function scrubs({ scrub, last_scrub: last, policy }) {
  if (!policy.checksums) return note("Checksums are off, so this volume is not scrubbed.");
  const findings = (s) =>
    `${format.size(s.checked)} checked, ${format.count(s.repaired, "block")} repaired, ` +
    `${format.number(s.lost + s.conflicts)} damaged.`;
  return [
    scrub && h("div", { class: "task" },
      h("p", {}, `Running: ${findings(scrub)}`, muted(`${format.percent(scrub.done, scrub.total)}%`)),
      progress("Scrub", scrub.done, scrub.total)),
    last
      ? h("p", {}, last.partial ? "Partly finished " : "Finished ", timeOf(last.finished_at), `: ${findings(last)}`)
      : note("No scrub has finished yet."),
  ];
}
