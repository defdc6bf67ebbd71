// The progress of resyncs, moves and scrubs.

import { byId, h, render } from "./dom.js";
import * as format from "./format.js";
import { muted, note, progress, prose, volumeLink } from "./widgets.js";

const titles = {
  resync: "Resync",
  rebuild: "Rebuild",
  drain: "Drain",
  policy: "Policy change",
  relief: "Relief of a full disk",
  locality: "Move to the consumer",
  balance: "Rebalancing",
  scrub: "Scrub",
};

const bytes = ({ done, total }) => `${format.size(done)} of ${format.size(total)}`;

const remark = (...children) => h("li", {}, note(children));

export function drawActivity({ resyncs, moves, scrubs, scrub_count }) {
  const unlisted = scrub_count - scrubs.length;
  const items = [
    resyncs.map(resync),
    moves && movement(moves),
    scrubs.map((t) => task(t, volumeLink(t.volume_id, t.name), bytes(t))),
    unlisted > 0 && remark(`${format.count(unlisted, "more scrub")} running.`),
  ].flat(Infinity).filter(Boolean);
  const idle = moves && remark("No resync, rebuild, rebalancing or scrub is running.");
  render(byId("activity"), items.length > 0 ? items : idle);
}

function task({ kind, title = titles[kind], name = "", done, total }, subject, ...details) {
  return h("li", { class: "task", "data-key": `${kind} ${name}`, "data-kind": kind },
    h("p", {},
      h("span", {}, h("strong", {}, title), " ", subject),
      done != null && muted(`${format.percent(done, total)}%`)),
    progress(`${title} ${name}`, done, total),
    note(details.filter(Boolean).join(" · ")));
}

// Until the first replica is in sync, a count of replicas says nothing about progress.
const resync = (t) =>
  task({ ...t, done: t.done || null }, t.name, `${format.number(t.done)} of ${format.count(t.total, "replica")} in sync`,
    t.seconds_left != null && `about ${format.duration(t.seconds_left)} left`);

function movement(m) {
  const disks = ({ from, to }) => [from && `from ${from}`, to && `to ${to}`].filter(Boolean).join(" ");
  const alone = m.running === 1 && m.queued === 0;
  const limit = m.rate > 0 && `limited to ${format.throughput(m.rate)}`;
  return [
    m.running + m.queued > 0 && !alone && task({ ...m, title: "All moves" }, null, bytes(m),
      `${format.number(m.running)} running, ${format.number(m.queued)} queued`, limit),
    m.transfers.map((t) =>
      task(t, volumeLink(t.volume_id, t.name), `${bytes(t)} ${disks(t)}`, alone && limit)),
    m.paused && remark("Rebalancing is paused. Rebuilds and urgent moves still run."),
    m.blocked > 0 && h("li", { "data-key": "blocked" },
      h("strong", {}, `${format.count(m.blocked, "move")} cannot start`),
      m.obstacles.map((o) => note(`${o.object}: `, prose(o.problem), " ", prose(o.next_step)))),
  ];
}
