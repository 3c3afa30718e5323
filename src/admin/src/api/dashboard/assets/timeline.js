// The ownership timeline: one bar per lease, divided into the periods between its transfers.

import { h } from "./dom.js";
import { eventsRequest, inOrderOfTime } from "./events.js";
import { formatCount, formatDuration, formatList, formatNumber, formatTime } from "./format.js";
import { holders, isActive, isAnycast, isUnreachable, mayBeDown } from "./placement.js";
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
const RANGES = [
  ["", "All transfers"],
  ["300", "5 minutes"],
  ["3600", "1 hour"],
  ["86400", "24 hours"],
  ["604800", "7 days"],
];

export const timelinePage = {
  requests: () => ({ transfers: transfersRequest() }),

  render(context) {
    const { status, query, resources } = context;
    const vips = status.vips.filter((vip) => matchesSearch(query, [vip.name, ...vip.addresses]));
    const controls = [searchBox(query, "Search name or address"), rangeSelect(query)];
    const content = whenLoaded(resources.transfers, ({ events }) => timeline(context, vips, events));
    return [pageTitle("Timeline"), section("timeline", "Most recently moved first", controls, content)];
  },
};

export function transfersRequest(vip) {
  return eventsRequest({ kind: "vip", vip }, MAX_EVENTS);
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
  const timed = inOrderOfTime(events.filter((event) => event.transfer));
  const transfers = timed.map(({ time, event }) => ({ ...event, time }));
  if (vips.length === 0) return note("No VIP to show.");
  if (transfers.length === 0) return note("No transfer has been recorded.");
  const byVip = new Map(vips.map((vip) => [vip.name, []]));
  for (const event of transfers) {
    for (const name of event.vips) byVip.get(name)?.push(event);
  }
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

  const track = (lease, vip) => {
    const { director } = lease;
    const periods = holdingPeriods(lease, oldest, present);
    if (periods.length > 0) periods.push(compareWithStatus(periods.pop(), lease, vip, status));

    // One director's withdrawal of an anycast VIP is no outage.
    const withdrawn = { label: `${director} withdrawn`, colour: "withdrawn" };
    const look = (node) => (director && !node ? withdrawn : { label: labelOf(node), colour: colourOf(node) });
    const visible = periods.filter((period) => period.end >= start && period.start <= end);
    const bars = groupShortPeriods(visible, end - start).map((group) =>
      group.length > 1 ? sharedBar(group, start, end, look) : periodBar(group[0], start, end, look(group[0].holder)),
    );
    return h("div.track", { key: director ?? "" }, bars);
  };
  const row = (vip) => {
    const tracks = h("div.tracks", leasesOf(vip, byVip.get(vip.name)).map((lease) => track(lease, vip)));
    return h("div.timeline-row", { key: vip.name, "data-vip": vip.name }, vipLink(vip.name), tracks);
  };
  const ticks = [0, 0.25, 0.5, 0.75, 1].map((fraction) => h("span", formatTime(start + fraction * (end - start))));
  const legend = [...directors, null, UNKNOWN].map((node) =>
    h("li", h("span.swatch", { class: colourOf(node) }), labelOf(node)),
  );
  const chart = (page) =>
    h("div.timeline", page.map(row), h("div.timeline-row", h("span"), h("div.axis", ticks)), h("ul.legend", legend));

  const lastMoved = new Map(vips.map((vip) => [vip, byVip.get(vip.name).at(-1)?.time ?? 0]));
  const sorted = [...vips].sort((a, b) => lastMoved.get(b) - lastMoved.get(a));
  return [
    maxRows ? chart(sorted.slice(0, maxRows)) : paged(sorted, query, chart, { size: ROWS_PER_PAGE }),
    events.length === MAX_EVENTS && note(`The timeline covers the latest ${formatNumber(MAX_EVENTS)} VIP events.`),
  ];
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
  const labels = new Set(periods.map((period) => look(period.holder).label));
  const outages = periods.filter((period) => look(period.holder).colour === "vacant");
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
