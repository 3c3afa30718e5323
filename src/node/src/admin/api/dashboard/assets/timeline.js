// The ownership timeline: one bar per lease, divided into the periods between its transfers.

import { h } from "./dom.js";
import { eventsRequest, inOrderOfTime } from "./events.js";
import { formatDuration, formatTime } from "./format.js";
import { holders, isAnycast } from "./placement.js";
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
const MAX_PERIODS_PER_ROW = 60;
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
  return filterSelect(query, "range", "Time range", RANGES);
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
  const end = Math.max(now, transfers.at(-1).time);
  const start = end - (Number(query.range) * 1000 || Math.max(end - oldest, MIN_RANGE_MS));
  const directors = status.nodes.filter((node) => node.role === "director").map((node) => node.name);
  const colourOf = (node) => {
    if (node === null) return "vacant";
    if (node === UNKNOWN) return "unobserved";
    return directors.includes(node) ? `node-${directors.indexOf(node) % NODE_COLOURS}` : "former";
  };

  const labelOf = (node) => (node === UNKNOWN ? "unknown" : (node ?? "no holder"));

  const track = (lease, vip) => {
    const { director } = lease;
    const periods = holdingPeriods(lease, oldest, end).filter((period) => period.end >= start);
    const latest = periods.at(-1);
    if (latest?.holder && latest.holder !== UNKNOWN) latest.isUnconfirmed = !isServing(latest.holder, vip, status);
    // One director's withdrawal of an anycast VIP is no outage.
    const withdrawn = { label: `${director} withdrawn`, colour: "withdrawn" };
    const look = (node) => (director && !node ? withdrawn : { label: labelOf(node), colour: colourOf(node) });
    const bars = periods.slice(-MAX_PERIODS_PER_ROW).map((period) => bar(period, start, end, look(period.holder)));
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
  return maxRows ? chart(sorted.slice(0, maxRows)) : paged(sorted, query, chart, { size: ROWS_PER_PAGE });
}

/** The history can lag behind the status, and has no event for a failure while there is no quorum. */
function isServing(node, vip, status) {
  return vip.served && holders(vip).includes(node) && (status.cluster.quorum || !isAnycast(vip));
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

function bar(period, start, end, { label, colour }) {
  const percent = (time) => (100 * (Math.max(time, start) - start)) / (end - start);
  const [left, right] = [percent(period.start), percent(period.end)];
  const holder = label + (period.isUnconfirmed ? " (last known)" : "");
  const title = `${holder} from ${formatTime(period.start)}, for ${formatDuration(period.end - period.start)}`;
  const cause = period.event?.message ?? "The start of this period is not in the history.";
  return h(
    "div.period",
    {
      key: period.key ?? "initial",
      class: `${colour} ${left > 50 ? "late" : "early"}`,
      style: { left: `min(${left}%, 100% - var(--min-width))`, width: `${right - left}%` },
      tabindex: 0,
      role: "img",
      "aria-label": `${title}. ${cause}`,
      onkeydown: (event) => event.key === "Escape" && event.target.blur(),
    },
    h("div.name", h("span", holder)),
    h("div.tooltip", h("strong", title), h("p.message", cause)),
  );
}
