// The event history.

import { buildUrl, nodeTime } from "./api.js";
import { h } from "./dom.js";
import { formatCount, formatNumber } from "./format.js";
import { setQuery } from "./route.js";
import {
  filterSelect,
  icon,
  knownOption,
  matchesSearch,
  note,
  pageTitle,
  paged,
  searchBox,
  section,
  table,
  timestamp,
  vipLink,
  whenLoaded,
  withCode,
} from "./widgets.js";

const MAX_EVENTS = 2000;
const KINDS = [
  ["", "All kinds"],
  ["vip", "VIPs"],
  ["node", "Nodes"],
  ["tracker", "Trackers"],
  ["server", "Real servers"],
  ["config", "Configuration"],
  ["command", "Commands"],
  ["problem", "Problems"],
];
const SEVERITIES = ["info", "warning", "critical"];

export const eventsPage = {
  requests: ({ query }) => ({
    events: eventsRequest({ kind: knownOption(query.kind, KINDS), vip: query.vip }, MAX_EVENTS),
  }),

  render({ query, resources }) {
    const controls = [
      query.vip &&
        h("button", { onclick: () => setQuery({ vip: null }), title: "Remove this filter" }, `VIP ${query.vip} ×`),
      searchBox(query, "Search events"),
      filterSelect({ kind: knownOption(query.kind, KINDS) }, "kind", "Kind", KINDS),
      filterSelect(query, "severity", "Severity", [
        ["", "Any severity"],
        ["warning", "Warning or worse"],
        ["critical", "Critical"],
      ]),
    ];
    const isMatch = (event) =>
      SEVERITIES.indexOf(event.severity) >= SEVERITIES.indexOf(query.severity) &&
      matchesSearch(query, [event.subject, event.message, event.node, ...event.vips]);
    const list = ({ events }) => [
      paged(newestFirst(events.filter(isMatch)), query, eventTable),
      events.length === MAX_EVENTS &&
        note(
          `Only the latest ${formatNumber(MAX_EVENTS)} events are loaded. Select a kind, or run `,
          h("code", "hamesh events"),
          ".",
        ),
    ];
    const title = formatCount(resources.events.data?.events.filter(isMatch).length ?? 0, "event");
    return [pageTitle("Events"), section("events", title, controls, whenLoaded(resources.events, list))];
  },
};

/** A list can be long, so it is requested again only after a new event that matches `filter`. */
export function eventsRequest(filter, limit) {
  return { url: buildUrl(["v1", "events"], { ...filter, limit }), versionUrl: latestEventUrl(filter) };
}

export function latestEventUrl(filter = {}) {
  return buildUrl(["v1", "events"], { ...filter, verbose: true, limit: 1 });
}

/** An event that is further in the future than this was recorded under a wrong clock. */
const MAX_FUTURE_OFFSET_MS = 60_000;

/**
 * Returns `{ time, event }` for `events`, which are in the order of their arrival, from the oldest to the newest.
 * `time` is in milliseconds since 1970. An event from the future gets the time of the one that arrived before it.
 */
export function inOrderOfTime(events) {
  const limit = nodeTime() + MAX_FUTURE_OFFSET_MS;
  const timed = events.map((event) => ({ time: Date.parse(event.time), event }));
  const plausible = timed.map(({ time }) => time).filter((time) => time <= limit);

  let lastPlausible = Math.min(nodeTime(), ...plausible);
  for (const entry of timed) {
    if (entry.time <= limit) lastPlausible = entry.time;
    else entry.time = lastPlausible;
  }
  return timed.sort((a, b) => a.time - b.time || a.event.sequence - b.event.sequence);
}

export function newestFirst(events) {
  return inOrderOfTime(events)
    .map(({ event }) => event)
    .reverse();
}

export function eventTable(events) {
  const row = ({ sequence, time, severity, kind, subject, message, node, vips }) =>
    h(
      "tr",
      { key: sequence },
      h("td.bare", timestamp(time)),
      h("td.bare", h("span.kind", icon(severity, severity), kind)),
      h("th", { scope: "row" }, vips.includes(subject) ? vipLink(subject) : subject),
      h("td.wide.message", withCode(message)),
      h("td.actions.muted", node),
    );
  return table(["Time", "Kind", "Subject", "Message", "Recorded by"], events.map(row), "No events.");
}
