// The ownership timeline: one bar per lease, divided into the periods between its transfers. A VIP whose client
// check has failed has another bar for those failures.

import { h } from "./dom.js";
import { eventsRequest, inOrderOfTime } from "./events.js";
import { formatCount, formatDuration, formatList, formatNumber, formatTime } from "./format.js";
import { hasFailingCheck, holders, isActive, isAnycast, isUnreachable, mayBeDown } from "./placement.js";
import { currentRoute, pushQuery } from "./route.js";
import {
  filterSelect,
  matchesSearch,
  note,
  pageTitle,
  paged,
  searchBox,
  section,
  vipLink,
  whenLoaded,
} from "./widgets.js";

const MAX_EVENTS = 5000;
const ROWS_PER_PAGE = 25;
/** In a row with more periods, neighbours share a bar if together they are shorter than one part in this many. */
const BARS_PER_ROW = 60;
const MIN_RANGE_MS = 10_000;
/** The number of `.node-N` classes in the style sheet. */
const NODE_COLOURS = 6;
/** The holder of a period for which no node has evidence. */
const UNKNOWN = Symbol("unknown");
const CHECK_FAILED = "client_check_failed";
const CHECK_RESOLVED = "client_check_failed_resolved";
/** The appearance of a failing client check, by the severity of its event. */
const CHECK_FAILURES = {
  critical: { label: "clients failing", colour: "clients-failing" },
  warning: { label: "client check warning", colour: "check-warning" },
};
const OUTAGE_COLOURS = ["vacant", CHECK_FAILURES.critical.colour];
const RANGES = [
  ["", "All transfers"],
  ["300", "5 minutes"],
  ["3600", "1 hour"],
  ["86400", "24 hours"],
  ["604800", "7 days"],
];

export const timelinePage = {
  requests: () => historyRequests(),

  render(context) {
    const { status, query, resources } = context;
    const vips = status.vips.filter((vip) => matchesSearch(query, [vip.name, ...vip.addresses]));
    const controls = [searchBox(query, "Search name or address"), rangeSelect(query)];
    const content = whenHistoryLoaded(resources, (events) => timeline(context, vips, events));
    return [pageTitle("Timeline"), section("timeline", "Most recently changed first", controls, content)];
  },
};

/** The resources of a timeline. Without `vip`, they cover all VIPs. */
export function historyRequests(vip) {
  return {
    transfers: eventsRequest({ kind: "vip", vip }, MAX_EVENTS),
    problems: eventsRequest({ kind: "problem", vip }, MAX_EVENTS),
  };
}

/** Calls `show` with the events of `historyRequests`, once all have loaded. */
export function whenHistoryLoaded({ transfers, problems }, show) {
  const both = [transfers, problems];
  const leastCurrent = both.find(({ data }) => !data) ?? both.find(({ isStale }) => isStale) ?? transfers;
  const limitNote = ({ data }, noun) =>
    data.events.length === MAX_EVENTS && note(`The timeline covers the latest ${formatNumber(MAX_EVENTS)} ${noun}.`);
  return whenLoaded(leastCurrent, () => [
    show(both.flatMap(({ data }) => data.events)),
    limitNote(transfers, "VIP events"),
    limitNote(problems, "problem events"),
  ]);
}

export function rangeSelect(query) {
  return zoomOutButton(query) ?? filterSelect(query, "range", "Time range", RANGES);
}

/** Returns null unless the user has zoomed in. */
export function zoomOutButton(query) {
  return zoomedRange(query) && h("button", { onclick: () => pushQuery({ from: null, to: null }) }, "Zoom out");
}

/** Returns `{ start, end }` if the user has zoomed in on a shared bar. */
function zoomedRange(query) {
  const start = Number(query.from);
  const end = Number(query.to);
  return start < end ? { start, end } : null;
}

/** Shows the first `maxRows` of `vips`, or all of them in pages. */
export function timeline({ status, query, now }, vips, events, { maxRows } = {}) {
  const select = (isMatch) => inOrderOfTime(events.filter(isMatch)).map(({ time, event }) => ({ ...event, time }));
  const transfers = select((event) => event.transfer);
  const checks = select(({ code }) => code === CHECK_FAILED || code === CHECK_RESOLVED);
  if (vips.length === 0) return note("No VIP to show.");
  if (transfers.length === 0) return note("No transfer has been recorded.");

  const transfersByVip = groupByVip(transfers, vips);
  const checksByVip = groupByVip(checks, vips);
  const oldest = lastEvidence(transfers[0]);
  const present = Math.max(now, transfers.at(-1).time);
  const length = Number(query.range) * 1000 || Math.max(present - oldest, MIN_RANGE_MS);
  const { start, end } = zoomedRange(query) ?? { start: present - length, end: present };
  const directors = status.nodes.filter((node) => node.role === "director").map((node) => node.name);
  const colourOf = (node) => {
    if (node === null) return "vacant";
    if (node === UNKNOWN) return "unobserved";
    return directors.includes(node) ? `node-${directors.indexOf(node) % NODE_COLOURS}` : "former";
  };

  const labelOf = (node) => (node === UNKNOWN ? "unknown" : (node ?? "no holder"));

  const track = (key, periods, look) => {
    const visible = periods.filter((period) => period.end >= start && period.start <= end);
    const bars = groupShortPeriods(visible, end - start).map((group) =>
      group.length > 1 ? sharedBar(group, start, end, look) : periodBar(group[0], start, end, look(group[0])),
    );
    return h("div.track", { key }, bars);
  };
  const leaseTracks = (lease, vip) => {
    const { director } = lease;
    const periods = holdingPeriods(lease, oldest, present);
    if (periods.length > 0) periods.push(compareWithStatus(periods.pop(), lease, vip, status));
    const failures = failingPeriods(checksByVip.get(vip.name), periods, vip);

    // One director's withdrawal of an anycast VIP is no outage.
    const withdrawn = { label: `${director} withdrawn`, colour: "withdrawn" };
    const look = ({ holder }) =>
      director && !holder ? withdrawn : { label: labelOf(holder), colour: colourOf(holder) };
    return [
      track(`lease ${director}`, periods, look),
      failures.some((period) => period.end >= start && period.start <= end) &&
        track(`checks ${director}`, failures, ({ event }) => CHECK_FAILURES[event.severity]),
    ];
  };
  const row = (vip) => {
    const leases = leasesOf(vip, transfersByVip.get(vip.name));
    const tracks = h("div.tracks", leases.flatMap((lease) => leaseTracks(lease, vip)));
    return h("div.timeline-row", { key: vip.name, "data-vip": vip.name }, vipLink(vip.name), tracks);
  };
  const ticks = [0, 0.25, 0.5, 0.75, 1].map((fraction) => h("span", formatTime(start + fraction * (end - start))));
  const legend = [
    ...[...directors, null, UNKNOWN].map((node) => ({ label: labelOf(node), colour: colourOf(node) })),
    ...(checks.length > 0 ? Object.values(CHECK_FAILURES) : []),
  ].map(({ label, colour }) => h("li", h("span.swatch", { class: colour }), label));
  const chart = (page) =>
    h("div.timeline", page.map(row), h("div.timeline-row", h("span"), h("div.axis", ticks)), h("ul.legend", legend));

  const lastEvent = (byVip, vip) => byVip.get(vip.name).at(-1)?.time ?? 0;
  const lastChange = (vip) => Math.max(lastEvent(transfersByVip, vip), lastEvent(checksByVip, vip));
  const sorted = vips.toSorted((a, b) => hasFailingCheck(b) - hasFailingCheck(a) || lastChange(b) - lastChange(a));
  return maxRows ? chart(sorted.slice(0, maxRows)) : paged(sorted, query, chart, { size: ROWS_PER_PAGE });
}

/** Returns the `events` of each of `vips`, by its name. */
function groupByVip(events, vips) {
  const byVip = new Map(vips.map((vip) => [vip.name, []]));
  for (const event of events) {
    for (const name of event.vips) byVip.get(name)?.push(event);
  }
  return byVip;
}

/**
 * Returns `{ start, end, event, key }` for each part of the holding `periods` in which a client check failed.
 * `checks` are the events of the VIP's client checks, oldest first. The holder records them.
 */
function failingPeriods(checks, periods, vip) {
  return checks.flatMap((event, index) => {
    if (event.code !== CHECK_FAILED) return [];

    // The warning of a second check does not end a critical failure.
    const endsFailure = ({ node, severity }) =>
      node === event.node && !(event.severity === "critical" && severity === "warning");
    const next = checks.slice(index + 1).find(endsFailure);
    const until = next?.time ?? Infinity;
    const parts = periods
      .filter(({ holder, start, end }) => holder === event.node && end >= event.time && start < until)
      .map(({ key, start, end }) => ({
        key: `${event.sequence} in ${key}`,
        start: Math.max(start, event.time),
        end: Math.min(end, until),
        event,
      }));

    const isUnbroken = next ? next.code === CHECK_RESOLVED : hasFailingCheck(vip) && vip.holder === event.node;
    if (isUnbroken) return parts;

    // A daemon that restarts records no end, so the event is evidence only for the period in which it was recorded.
    const isStillHeld = !next && parts[0]?.end === periods.at(-1)?.end;
    return parts.slice(0, 1).map((part) => (isStillHeld ? { ...part, end: part.start } : part));
  });
}

/**
 * Returns the latest `period` of a lease without the claims that the status does not support. The history can lag
 * behind the status, and lacks the events of the other nodes while there is no quorum.
 */
function compareWithStatus(period, { director }, vip, status) {
  if (period.holder === UNKNOWN) return period;
  if (period.holder !== null) return { ...period, isUnconfirmed: !isServing(period.holder, vip, status) };
  if (!mayBeDown(vip) && !isUnreachable(vip)) return period;
  if (director) return { ...period, isUnconfirmed: director !== status.node };

  const message = `${period.event.message}. ${status.node} cannot determine whether another node has taken over.`;
  return { ...period, holder: UNKNOWN, event: { message } };
}

function isServing(node, vip, status) {
  return isActive(vip) && holders(vip).includes(node) && (status.cluster.quorum || !isAnycast(vip));
}

/**
 * Returns the current `holder` and the `transfers` of each lease. Those of an anycast VIP each have a `director`.
 * `lastSeen` is set if the holder is not known to serve now.
 */
function leasesOf(vip, transfers) {
  if (!isAnycast(vip)) {
    const lastSeen = vip.last_seen && Date.parse(vip.last_seen);
    return [{ holder: vip.holder, lastSeen, transfers: transfers.filter(({ transfer }) => !transfer.lease) }];
  }

  const own = transfers.filter(({ transfer }) => transfer.lease);
  return [...new Set([...vip.announced_by, ...own.map((event) => event.subject)])].sort().map((director) => ({
    director,
    holder: vip.announced_by.includes(director) ? director : null,
    transfers: own.filter((event) => event.subject === director),
  }));
}

/**
 * Returns `{ holder, start, end, event, key }` for each period, oldest first. `event` is the transfer that explains it.
 * Nothing is known about the time before `oldest`, the first transfer of any VIP in the loaded history.
 */
function holdingPeriods({ holder, lastSeen, transfers }, oldest, now) {
  // The events come from several nodes, whose clocks can differ. The sort is stable.
  transfers.sort((a, b) => a.transfer.token - b.transfer.token);
  const periods = [];
  const endService = (period) => {
    const previous = periods.at(-1);
    if (previous?.holder !== null) periods.push({ ...period, start: Math.max(period.start, previous?.start ?? 0) });
  };

  for (const event of transfers) {
    const { to, outage_ms: outage, unknown_ms: unknown } = event.transfer;
    if (unknown) endService({ holder: UNKNOWN, start: lastEvidence(event), event, key: `unknown ${event.sequence}` });
    if (outage) endService({ holder: null, start: event.time - outage, event, key: `before ${event.sequence}` });
    if (to !== null || periods.at(-1)?.holder !== null) {
      periods.push({ holder: to, start: event.time, event, key: event.sequence });
    }
  }
  if (lastSeen && lastSeen < now) {
    const event = { message: "This node has had no sign of the holder since then." };
    endService({ holder: UNKNOWN, start: lastSeen, event, key: "unknown" });
  }

  const initial = transfers.length > 0 ? transfers[0].transfer.from : holder;
  if (initial && !(periods[0]?.start <= oldest)) periods.unshift({ holder: initial, start: oldest });
  return periods.map((period, index) => ({ ...period, end: Math.max(period.start, periods[index + 1]?.start ?? now) }));
}

/** The time at which the previous holder of a transfer was last known to serve. */
function lastEvidence({ time, transfer }) {
  return time - (transfer.outage_ms ?? 0) - (transfer.unknown_ms ?? 0);
}

/** Returns the periods of each bar. The last period always has its own. `range` is the row's length in milliseconds. */
function groupShortPeriods(periods, range) {
  if (periods.length <= BARS_PER_ROW) return periods.map((period) => [period]);

  const groups = [];
  for (const period of periods.slice(0, -1)) {
    const group = groups.at(-1);
    if (group && period.end - group[0].start <= range / BARS_PER_ROW) group.push(period);
    else groups.push([period]);
  }
  return [...groups, periods.slice(-1)];
}

function periodBar(period, start, end, { label, colour }) {
  const name = label + (period.isUnconfirmed ? " (last known)" : "");
  const detail = period.event?.message ?? "The start of this period is not in the history.";
  return bar({ ...period, name, colour, detail }, start, end);
}

/** One bar for several short periods. It zooms in on them when it is activated. */
function sharedBar(periods, start, end, look) {
  const span = { key: `from ${periods[0].key}`, start: periods[0].start, end: periods.at(-1).end };
  const labels = new Set(periods.map((period) => look(period).label));
  const outages = periods.filter((period) => OUTAGE_COLOURS.includes(look(period).colour));
  const downtime = outages.reduce((total, period) => total + period.end - period.start, 0);

  const sentences = [
    `${formatList([...labels], NODE_COLOURS)}.`,
    outages.length > 0 && `${formatCount(outages.length, "outage")}, ${formatDuration(downtime)} in total.`,
    "Click or press Enter to zoom in.",
  ];
  const appearance = {
    name: formatCount(periods.length, "period"),
    colour: outages.length > 0 ? "shared interrupted" : "shared",
    detail: sentences.filter(Boolean).join(" "),
  };
  const onclick = () => pushQuery({ from: span.start, to: span.end + 1, page: currentRoute().query.page });
  return bar({ ...span, ...appearance, onclick }, start, end);
}

function bar({ key = "initial", name, colour, detail, onclick, ...span }, start, end) {
  const percent = (time) => (100 * (Math.min(Math.max(time, start), end) - start)) / (end - start);
  const [left, right] = [percent(span.start), percent(span.end)];
  const title = `${name} from ${formatTime(span.start)}, for ${formatDuration(span.end - span.start)}`;
  const onkeydown = ({ key, target }) => {
    if (key === "Escape") target.blur();
    if (key === "Enter") onclick?.();
  };
  return h(
    "div.period",
    {
      key,
      class: `${colour} ${left > 50 ? "late" : "early"}`,
      style: { left: `min(${left}%, 100% - var(--min-width))`, width: `${right - left}%` },
      tabindex: 0,
      role: onclick ? "button" : "img",
      "aria-label": `${title}. ${detail}`,
      onclick,
      onkeydown,
    },
    h("div.name", h("span", name)),
    h("div.tooltip", h("strong", title), h("p.message", detail)),
  );
}
