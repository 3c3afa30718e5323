// Formats numbers and times. Times are in the browser's time zone.

import { nodeTime } from "./api.js";

const DURATION_UNITS = [
  [86_400, "d"],
  [3600, "h"],
  [60, "min"],
  [1, "s"],
];
const SI_PREFIXES = ["", "k", "M", "G", "T"];
const numberFormat = new Intl.NumberFormat("en");
const alternativesFormat = new Intl.ListFormat("en-GB", { type: "disjunction" });

export function formatNumber(value) {
  return numberFormat.format(value);
}

/** "1 VIP", "1,000 VIPs". */
export function formatCount(count, noun) {
  return `${formatNumber(count)} ${noun}${count === 1 ? "" : "s"}`;
}

/** "a, b, c and 7 more". */
export function formatList(items, limit = 3) {
  const rest = items.length - limit;
  return items.slice(0, limit).join(", ") + (rest > 0 ? ` and ${formatNumber(rest)} more` : "");
}

/** "a, b or c". */
export function formatAlternatives(items) {
  return alternativesFormat.format(items);
}

/** "1.5 Mbit/s". */
export function formatRate(value, unit) {
  const exponent = Math.min(Math.floor(Math.log10(Math.max(value, 1)) / 3), SI_PREFIXES.length - 1);
  return `${Number((value / 1000 ** exponent).toPrecision(3))} ${SI_PREFIXES[exponent]}${unit}`.trim();
}

/** "40 ms", "2.4 s", "45 s", or the two largest units, as in "1 min 59 s". */
export function formatDuration(duration) {
  const milliseconds = Math.round(Math.max(duration, 0));
  if (milliseconds < 100) return `${milliseconds} ms`;
  if (milliseconds < 10_000) return `${Math.round(milliseconds / 100) / 10} s`;

  const seconds = Math.round(milliseconds / 1000);
  const index = DURATION_UNITS.findIndex(([size]) => seconds >= size);
  const [size, unit] = DURATION_UNITS[index];
  const text = `${Math.floor(seconds / size)} ${unit}`;
  if (size === 1) return text;

  const [restSize, restUnit] = DURATION_UNITS[index + 1];
  const rest = Math.floor((seconds % size) / restSize);
  return rest > 0 ? `${text} ${rest} ${restUnit}` : text;
}

/** "00:41:32", preceded by the date unless that is today. `time` is in RFC 3339 format or in milliseconds. */
export function formatTime(time) {
  const date = new Date(time);
  const pad = (...parts) => parts.map((part) => String(part).padStart(2, "0"));
  const clock = pad(date.getHours(), date.getMinutes(), date.getSeconds()).join(":");
  if (date.toDateString() === new Date(nodeTime()).toDateString()) return clock;
  return `${pad(date.getFullYear(), date.getMonth() + 1, date.getDate()).join("-")} ${clock}`;
}
