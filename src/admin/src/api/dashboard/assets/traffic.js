// Traffic graphs. The API returns counters; the rates are computed and kept here while the service's page is open.

import { h } from "./dom.js";
import { formatDuration, formatRate, formatTime } from "./format.js";
import { note } from "./widgets.js";

const WINDOW_MS = 600_000;
const MIN_WINDOW_MS = 60_000;
/** The kernel updates its counters every two seconds, so the rate over a shorter interval would oscillate. */
const RATE_INTERVAL_MS = 10_000;
/** Lines are interrupted where samples are missing for longer, as in a hidden tab. */
const MAX_GAP_MS = 20_000;

const GRAPHS = [
  { title: "New connections", unit: "/s", series: [{ field: "connections" }] },
  { title: "Active connections", unit: "", series: [{ field: "active" }] },
  {
    title: "Packets",
    unit: "/s",
    series: [
      { field: "packets_in", label: "in" },
      { field: "packets_out", label: "out" },
    ],
  },
  {
    title: "Throughput",
    unit: "bit/s",
    scale: 8,
    series: [
      { field: "bytes_in", label: "in" },
      { field: "bytes_out", label: "out" },
    ],
  },
];

class TrafficHistory {
  /** `{ time, values }`, oldest first. `values` are sums over the nodes, or null if no rate is known. */
  points = [];
  /** The recent readings of each node, oldest first. */
  #readings = new Map();

  add(time, nodes) {
    if (time === this.points.at(-1)?.time) return;
    const reporting = nodes.filter((node) => node.counters);
    this.#readings = new Map(
      reporting.map(({ node, counters }) => [node, extend(this.#readings.get(node) ?? [], counters)]),
    );
    const rates = [...this.#readings.values()].filter((readings) => readings.length > 1).map(computeRates);
    const sum = (field) => [field, rates.reduce((total, rate) => total + rate[field], 0)];
    const values = rates.length > 0 ? Object.fromEntries(Object.keys(rates[0]).map(sum)) : null;
    this.points = [...this.points.filter((point) => point.time > time - WINDOW_MS), { time, values }];
  }
}

/** Appends `reading`, and drops the readings that are not needed to span RATE_INTERVAL_MS. */
function extend(readings, reading) {
  const last = readings.at(-1);
  if (last?.read_at_ms === reading.read_at_ms) return readings;
  // The counters restart when the service is programmed again.
  const wasReset = last && Object.keys(reading.traffic).some((field) => reading.traffic[field] < last.traffic[field]);
  if (wasReset || reading.read_at_ms < last?.read_at_ms) return [reading];
  const first = readings.findLastIndex((old) => reading.read_at_ms - old.read_at_ms >= RATE_INTERVAL_MS);
  return [...readings.slice(Math.max(first, 0)), reading];
}

function computeRates(readings) {
  const [first, last] = [readings[0], readings.at(-1)];
  const seconds = (last.read_at_ms - first.read_at_ms) / 1000;
  const rates = Object.keys(last.traffic).map((field) => [
    field,
    (last.traffic[field] - first.traffic[field]) / seconds,
  ]);
  return { ...Object.fromEntries(rates), active: last.active_connections };
}

const histories = new WeakMap();

/** `resource` polls `/v1/services/NAME/traffic`. Its history is released with it. */
export function trafficGraphs(resource) {
  if (!histories.has(resource)) histories.set(resource, new TrafficHistory());
  const history = histories.get(resource);
  const { nodes } = resource.data;
  history.add(resource.time, nodes);

  const sources = nodes.filter((node) => node.counters).map((node) => node.node);
  const hasRates = history.points.some((point) => point.values);
  const interval = formatDuration(RATE_INTERVAL_MS);
  return [
    hasRates &&
      h(
        "div.graphs",
        GRAPHS.map((graph) => drawGraph(graph, history.points)),
      ),
    sources.length > 0 &&
      note(
        `IPVS counters of ${sources.join(", ")}, averaged over ${interval}. `,
        !hasRates && "Waiting for a second reading.",
      ),
    nodes.filter((node) => node.error).map(({ node, error }) => note(`No counters from ${node}: ${error}.`)),
    nodes.length === 0 && note("No node serves this service."),
  ];
}

/** The smallest of 1, 2, 5, 10, 20 and so on that is at least `value`. */
function axisLimit(value) {
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return magnitude * [1, 2, 5, 10].find((factor) => factor * magnitude >= value);
}

function drawGraph({ title, unit, scale = 1, series }, points) {
  const end = points.at(-1).time;
  const start = Math.min(points[0].time, end - MIN_WINDOW_MS);
  const valueOf = (point, field) => point.values[field] * scale;
  const known = points.filter((point) => point.values);
  const limit = axisLimit(Math.max(...series.flatMap(({ field }) => known.map((point) => valueOf(point, field)))));

  const line = ({ field }, index) => {
    const steps = points.map((point, position) => {
      if (!point.values) return "";
      const previous = points[position - 1];
      const isConnected = previous?.values && point.time - previous.time <= MAX_GAP_MS;
      const [x, y] = [(100 * (point.time - start)) / (end - start), 100 - (100 * valueOf(point, field)) / limit];
      return `${isConnected ? "L" : "M"}${x.toFixed(2)} ${y.toFixed(2)}`;
    });
    return h("path", { class: `series-${index}`, d: steps.join("") });
  };
  const current = ({ field, label }, index) => {
    const value = points.at(-1).values ? formatRate(valueOf(points.at(-1), field), unit) : "–";
    return h(
      "span",
      { "data-field": field },
      label && h("span.key", { class: `series-${index}` }, label),
      h("strong", value),
    );
  };
  const grid = h("path.grid", { d: "M0 0H100M0 50H100M0 100H100" });
  return h(
    "figure.graph",
    h("figcaption", h("span.muted", title), h("span.current", series.map(current))),
    h("span.limit", formatRate(limit, unit)),
    h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" }, grid, series.map(line)),
    h("div.axis", h("span", formatTime(start)), h("span", formatTime(end))),
  );
}
