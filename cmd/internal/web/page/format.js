// Numbers, sizes and times as text.

const threeDigits = (n) => String(Number(n.toPrecision(3)));

export const number = (n) => Math.round(n).toLocaleString("en-US");

export const count = (n, noun) => `${number(n)} ${noun}${n === 1 ? "" : "s"}`;

export const percent = (part, whole) =>
  whole > 0 ? Math.min(100, Math.floor((100 * part) / whole)) : 0;

/** Rounds down to one decimal, as block.FormatSize does for the CLI and the cluster's messages. */
export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  for (bytes = Math.floor(bytes); bytes >= 1024 && unit < units.length - 1; bytes /= 1024) unit++;
  return `${Math.floor(bytes * 10) / 10}${units[unit]}`;
}

export const throughput = (bytes) => `${size(bytes)}/s`;

export function iops(n) {
  if (n >= 1e6) return `${threeDigits(n / 1e6)}M`;
  if (n >= 1e4) return `${threeDigits(n / 1e3)}k`;
  return n < 10 ? String(Number(n.toFixed(1))) : number(n);
}

export function latency(seconds) {
  if (!seconds) return "–";
  if (seconds < 1e-3) return `${threeDigits(seconds * 1e6)}µs`;
  return seconds < 1 ? `${threeDigits(seconds * 1e3)}ms` : `${threeDigits(seconds)}s`;
}

export function duration(seconds) {
  if (seconds < 90) return `${Math.round(seconds)} s`;
  if (seconds < 90 * 60) return `${Math.round(seconds / 60)} min`;
  if (seconds < 48 * 3600) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} days`;
}

/** Returns the seconds until a time, which are negative if it has passed. */
export const secondsUntil = (value) => (new Date(value) - Date.now()) / 1000;

export const age = (value) => duration(Math.max(0, -secondsUntil(value)));

/** Returns a local time, with its date unless that is today. */
export function time(value) {
  const date = new Date(value);
  const two = (n) => String(n).padStart(2, "0");
  const clock = [date.getHours(), date.getMinutes(), date.getSeconds()].map(two).join(":");
  if (date.toDateString() === new Date().toDateString()) return clock;
  return `${date.getFullYear()}-${two(date.getMonth() + 1)}-${two(date.getDate())} ${clock}`;
}

export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

export const sentence = (text) => capital(text) + (/[.?]$/.test(text) ? "" : ".");
