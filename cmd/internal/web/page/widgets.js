// The small parts that several sections share.

import { h, render } from "./dom.js";
import * as format from "./format.js";
import { hashWith } from "./route.js";

// Each tone has its own shape, so that no state depends on colour.
const circle = "M8 1.75a6.25 6.25 0 1 0 0 12.5a6.25 6.25 0 0 0 0-12.5";
const shapes = {
  good: `${circle}M5.25 8.25l2 2l3.5-4`,
  busy: "M2.25 7a5.9 5.9 0 0 1 11-1.75M13.75 2v3.5h-3.5M13.75 9a5.9 5.9 0 0 1-11 1.75M2.25 14v-3.5h3.5",
  warning: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5v.01",
  error: "M5.4 1.75h5.2l3.65 3.65v5.2l-3.65 3.65h-5.2l-3.65-3.65v-5.2zM6 6l4 4M10 6l-4 4",
  neutral: `${circle}M5.5 8h5`,
  info: "M8 5.75a2.25 2.25 0 1 0 0 4.5a2.25 2.25 0 0 0 0-4.5",
};

const states = {
  good: ["healthy", "up", "online", "in sync", "finished", "following"],
  busy: ["resyncing", "draining", "moving", "running", "starting", "promoting"],
  warning: ["warning", "degraded", "full", "out of sync", "overdue", "suspect", "incomplete", "unreachable", "slow", "flapping",
    "failing", "suspended"],
  error: ["error", "down", "failed", "hung", "lost", "damaged", "blocked", "unreadable"],
};

export const toneOf = (state) =>
  Object.keys(states).find((tone) => states[tone].includes(state)) ?? "neutral";

export const icon = (tone) =>
  h("svg", { class: `icon ${tone}`, viewBox: "0 0 16 16", "aria-hidden": true },
    h("path", { d: shapes[tone] }));

export const badge = (state, label = format.capital(state)) =>
  h("span", { class: `badge ${toneOf(state)}` }, icon(toneOf(state)), label);

export const muted = (...children) => h("span", { class: "muted" }, children);

export const note = (...children) => h("p", { class: "note" }, children);

export const orDash = (text) => text || muted("–");

export const volumeLink = (id, name) =>
  h("a", { class: "name", href: hashWith({ volume: id }) }, name);

export const timeOf = (value) =>
  value ? h("time", { datetime: value, title: new Date(value) }, format.time(value)) : muted("–");

/** Returns the time of a volume's newest good backup, or why it has none that can be restored. */
export function lastBackup({ state = "no_backup", taken_at } = {}) {
  if (state === "restorable") return timeOf(taken_at);
  return { no_backup: muted("–"), awaits_first: muted("Not yet") }[state] ?? badge(state);
}

const wholeWords = (text, pattern) =>
  text.split(pattern).map((part, i) => (i % 2 ? h("span", { class: "word" }, part) : part));

/** Returns a command, which wraps only between its words. */
export const command = (text) => h("code", {}, wholeWords(text, /(\S+)/));

/** Returns a text in which no --flag wraps. */
export const wholeFlags = (text) => wholeWords(text, /(?<!\S)(--\S+)/);

/** Returns a sentence in which `commands` are set as code. */
export const prose = (text) =>
  format.sentence(text).split(/`([^`]+)`/).map((part, i) => (i % 2 ? command(part) : wholeFlags(part)));

/** Returns a progress bar, which is indeterminate if done is null. */
export function progress(label, done, total) {
  const attributes = { role: "progressbar", "aria-label": label };
  if (done == null) return h("div", { class: "bar indeterminate", ...attributes });
  const percent = format.percent(done, total);
  return h("div", { class: "bar busy", ...attributes, "aria-valuenow": percent },
    h("span", { style: `width: ${percent}%` }));
}

/** Returns a table's cell. Long names wrap, because they may differ anywhere. */
export const cell = (attributes, content) => h("td", attributes, h("div", { class: "cell" }, content));

/** Returns a table. A heading that starts with ">" marks a column of figures. */
export function table(headings, rows) {
  const align = (i) => ({ class: headings[i].startsWith(">") ? "figure" : null });
  return h("table", {},
    h("thead", {}, h("tr", {}, headings.map((text, i) => h("th", align(i), text.replace(">", ""))))),
    h("tbody", {}, rows.map(({ kind, id, key = id, cells }) =>
      h("tr", { "data-key": key, [`data-${kind}`]: id },
        cells.map((content, i) => cell(align(i), content))))));
}

/** Returns the terms and descriptions of a list, without those that have no value. */
export const facts = (entries) =>
  Object.entries(entries)
    .filter(([, value]) => value)
    .map(([term, value]) => h("div", { "data-key": term }, h("dt", {}, term), h("dd", {}, value)));

/** Shows a section's own problem, or hides it if there is none. */
export function showProblem(section, text) {
  const problem = section.querySelector(":scope > .problem");
  problem.hidden = !text;
  render(problem, text && [icon("warning"), h("span", {}, prose(text))]);
}

/**
 * Returns a function that draws a reading's data, and reports its error in the section. Stale data
 * must not show a state, such as a volume's health, as if it still held.
 */
export const drawIn = (section, subject, draw) => ({ data, read_at, error }) => {
  const age = data && read_at ? ` This data is from ${format.time(data.listed_at ?? read_at)}.` : "";
  showProblem(section, error && format.sentence(`Cannot read ${subject}: ${error}`) + age);
  if (data) draw(data, { stale: Boolean(error) });
};

/** Returns the position in a list, and buttons that carry the number of their page. */
export function pager({ rows, page, offset, matches }) {
  const last = offset + rows.length;
  // A disabled button would lose the focus.
  const button = (name, target, enabled) =>
    h("button", { class: name, "data-page": enabled ? target : null, "aria-disabled": !enabled },
      format.capital(name));
  const range = `${format.number(offset + 1)}–${format.number(last)} of ${format.number(matches)}`;
  return [
    h("span", { class: "range", role: "status" }, matches > 0 ? range : "0 of 0"),
    button("previous", page - 1, page > 1),
    button("next", page + 1, last < matches),
  ];
}
