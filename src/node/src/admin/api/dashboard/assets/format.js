// Formats numbers and times. Times are in the browser's time zone.

import { nodeTime } from "./api.js";

const DURATION_UNITS = [
  [86_400, "d"],
  [3600, "h"],
  [60, "min"],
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

/** Rounds down to the largest unit, as in "3 min". */
export function formatDuration(milliseconds) {
  const seconds = Math.max(milliseconds, 0) / 1000;
  const [size, unit] = DURATION_UNITS.find(([size]) => seconds >= size) ?? [1, "s"];
  return `${Math.floor(seconds / size)} ${unit}`;
}

/** "00:41:32", preceded by the date unless that is today. `time` is in RFC 3339 format or in milliseconds. */
export function formatTime(time) {
  const date = new Date(time);
  const pad = (...parts) => parts.map((part) => String(part).padStart(2, "0"));
  const clock = pad(date.getHours(), date.getMinutes(), date.getSeconds()).join(":");
  if (date.toDateString() === new Date(nodeTime()).toDateString()) return clock;
  return `${pad(date.getFullYear(), date.getMonth() + 1, date.getDate()).join("-")} ${clock}`;
}
