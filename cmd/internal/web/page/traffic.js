// The plots of IOPS, throughput and latency, and the busiest volumes.

import { byId, h, render } from "./dom.js";
import * as format from "./format.js";
import { muted, note, table, volumeLink } from "./widgets.js";

const minute = 60000;
const longestGap = 15000; // a line breaks where nobody was sampling
const transfers = ["reads", "writes"];

// The scale of a plot ends at a round number, in steps of base, and at floor or above.
const plots = {
  iops: { title: "IOPS", base: 1000, floor: 10, series: transfers },
  throughput: { title: "Throughput", base: 1024, floor: 1024, series: transfers },
  latency: { title: "Mean latency", base: 1000, floor: 1e-4, series: [...transfers, "flushes"] },
};

export function drawTraffic({ samples, silent }) {
  drawPlots("plot", samples);
  render(byId("silent"), silent.length > 0 && `No current traffic report from ${silent.join(", ")}.`);
}

/** Draws the plots whose ids are PREFIX-iops, PREFIX-throughput and PREFIX-latency. */
export function drawPlots(prefix, samples) {
  for (const metric of Object.keys(plots)) render(byId(`${prefix}-${metric}`), plot(metric, samples));
}

function plot(metric, samples) {
  const { title, base, floor, series } = plots[metric];
  const text = format[metric];
  const now = samples.at(-1);
  const span = Math.max(minute, now.time - samples[0].time);
  const peak = Math.max(...samples.flatMap((s) => series.map((name) => s[name][metric])));
  const top = roundUp(Math.max(peak, floor), base);
  const point = (name) => (s) =>
    [100 - (100 * (now.time - s.time)) / span, 100 - (100 * s[name][metric]) / top].map((n) => n.toFixed(2));
  // Without requests there is no latency, rather than one of zero.
  const measured = (name) => samples.filter((s) => metric !== "latency" || s[name].iops > 0);
  const label = `${title} in the last ${format.duration(span / 1000)}; the peak was ${text(peak)}`;
  return [
    h("figcaption", {}, h("span", { class: "title" }, title), series.map((name) =>
      h("span", { class: `legend ${name}` }, muted(name),
        h("b", { "data-now": name, "data-value": now[name][metric] }, text(now[name][metric]))))),
    h("div", { class: "canvas" },
      h("span", { class: "scale" }, text(top)),
      h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": label },
        h("path", { class: "grid", d: "M0 0H100M0 50H100M0 100H100" }),
        series.map((name) => curves(name, stretches(measured(name)).map((run) => run.map(point(name))))))),
    h("p", { class: "axis" }, h("span", {}, `${format.duration(span / 1000)} ago`), h("span", {}, "now")),
  ];
}

function roundUp(value, base) {
  const unit = base ** Math.floor(Math.log(value) / Math.log(base));
  const steps = [1, 2, 3, 5, 10, 20, 30, 50, 100, 200, 300, 500, base];
  return unit * (steps.find((step) => step * unit >= value) ?? base);
}

/** Splits samples where some are missing. */
function stretches(samples) {
  const all = [];
  samples.forEach((sample, i) => {
    if (i === 0 || sample.time - samples[i - 1].time > longestGap) all.push([]);
    all.at(-1).push(sample);
  });
  return all;
}

function curves(name, runs) {
  const line = (points) => `M${points.join("L")}h0`; // h0 makes a single point visible
  const area = (points) => `${line(points)}V100H${points[0][0]}Z`;
  return [
    h("path", { class: `area ${name}`, d: runs.map(area).join("") }),
    h("path", { class: `line ${name}`, "data-series": name, d: runs.map(line).join("") }),
  ];
}

export function drawBusiest({ busiest }) {
  const rows = busiest.map(({ id, name, claim, reads, writes }) => {
    const requests = reads.iops + writes.iops;
    const waited = reads.iops * reads.latency + writes.iops * writes.latency;
    const cells = [
      volumeLink(id, claim ?? name),
      format.iops(requests),
      format.throughput(reads.throughput + writes.throughput),
      format.latency(requests > 0 ? waited / requests : 0),
    ];
    return { kind: "volume", id, cells };
  });
  render(byId("busiest"), rows.length > 0
    ? table(["Volume", ">IOPS", ">Throughput", ">Latency"], rows)
    : note("No volume is reading or writing."));
}
