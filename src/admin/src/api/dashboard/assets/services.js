// The list of services, and the page of one service with its server-by-director health matrix.

import { buildUrl } from "./api.js";
import { h } from "./dom.js";
import { formatCount, formatNumber } from "./format.js";
import { describePlacement, isWitness } from "./placement.js";
import { href } from "./route.js";
import { trafficGraphs } from "./traffic.js";
import {
  PAGE_SIZE,
  UNKNOWN,
  badge,
  facts,
  filterSelect,
  knownOption,
  matchesSearch,
  note,
  pageOffset,
  pageTitle,
  paged,
  pager,
  searchBox,
  section,
  table,
  tag,
  vipLink,
  whenLoaded,
  witnessNote,
  worstFirst,
} from "./widgets.js";

const SERVER_STATES = {
  up: { tone: "ok", label: "up" },
  down: { tone: "critical", label: "down" },
  unknown: { tone: "unknown", label: "unknown" },
  drained: { tone: "info", label: "drained" },
};
const SERVICE_STATES = {
  all_down: { tone: "critical", label: "All down" },
  below_quorum: { tone: "critical", label: "Below quorum" },
  vip_down: { tone: "critical", label: "VIP down" },
  clients_failing: { tone: "critical", label: "Clients failing" },
  unknown: UNKNOWN,
  degraded: { tone: "warning", label: "Degraded" },
  healthy: { tone: "ok", label: "Healthy" },
  unchecked: { tone: "unknown", label: "Unchecked" },
};
/** The values of a server's `override` with which it counts as drained, whatever its checks find. */
const DRAINING_OVERRIDES = ["drained", "disabled", "removed"];

export const servicesPage = {
  render({ status, query }) {
    if (isWitness(status)) return [pageTitle("Services"), witnessPanel(status)];

    const isMatch = (service) =>
      matchesSearch(query, [service.name, service.listen, service.vip]) && (!query.health || hasProblem(service));
    const controls = [
      searchBox(query, "Search name, address or VIP"),
      filterSelect(query, "health", "Health", [
        ["", "Any health"],
        ["problems", "With problems"],
      ]),
    ];
    const services = sortServices(status.services.filter(isMatch));
    const title = `${formatNumber(services.length)} of ${formatNumber(status.services.length)}`;
    const content = hasServices(status) ? paged(services, query, serviceTable) : note("No service is configured.");
    return [pageTitle("Services"), section("services", title, controls, content)];
  },
};

export const servicePage = {
  requests: ({ name, query }) => ({
    servers: buildUrl(servicePath(name), {
      offset: pageOffset(query),
      limit: PAGE_SIZE,
      state: selectedState(query),
      search: query.search?.trim(),
    }),
    traffic: buildUrl([...servicePath(name), "traffic"]),
  }),

  render({ status, name, query, resources }) {
    if (isWitness(status)) return [pageTitle(name), witnessPanel(status)];

    const service = status.services.find((service) => service.name === name);
    if (!service) {
      return [
        pageTitle(name),
        note("There is no such service. ", h("a", { href: href(["services"]) }, "Show all services")),
      ];
    }
    const states = Object.keys(SERVER_STATES).map((state) => [
      state,
      `${formatNumber(service.server_counts[state])} ${state}`,
    ]);
    const controls = [
      searchBox(query, "Search address"),
      filterSelect({ state: selectedState(query) }, "state", "State", [["", "Any state"], ...states]),
    ];
    const servers = (page) => [healthMatrix(page.service.servers, status), pager(pageOffset(query), page.matched)];
    const vip = status.vips.find((vip) => vip.name === service.vip);
    return [
      pageTitle(name, badge(SERVICE_STATES[service.state])),
      h(
        "div.panel",
        facts([
          ["Listens on", h("span.mono", `${service.listen} ${service.protocol}`)],
          ["VIP", vip ? [vipLink(vip.name), " ", describePlacement(vip)] : "none; runs on every director"],
          ["Scheduler", service.scheduler],
          ["Real servers", serverCounts(service)],
          service.sorry_server_weight !== null && ["Sorry server", h("span.bad", "in use")],
        ]),
      ),
      section(
        "traffic",
        "Traffic",
        null,
        whenLoaded(resources.traffic, () => trafficGraphs(resources.traffic)),
      ),
      section("servers", "Real servers by director", controls, whenLoaded(resources.servers, servers)),
    ];
  },
};

function selectedState(query) {
  return knownOption(query.state, Object.entries(SERVER_STATES));
}

/** Reverse proxies decode or reject an escaped slash, so the API accepts a tilde in its place. */
function servicePath(name) {
  return ["v1", "services", name.replaceAll("/", "~")];
}

export function hasServices(status) {
  return status.services.length > 0;
}

export function sortServices(services) {
  return worstFirst(services, (service) => (hasProblem(service) ? SERVICE_STATES[service.state].tone : "ok"));
}

export function serviceTable(services) {
  const row = (service) =>
    h(
      "tr",
      { key: service.name },
      h("th", { scope: "row" }, h("a", { href: href(["services", service.name]) }, service.name)),
      h("td.bare", badge(SERVICE_STATES[service.state])),
      h("td", serverCounts(service)),
      h("td.mono.line", `${service.listen} ${service.protocol}`),
      h("td", service.vip ? vipLink(service.vip) : "–"),
      h("td", service.scheduler),
    );
  const headers = ["Service", "Health", "Real servers", "Listens on", "VIP", "Scheduler"];
  return table(headers, services.map(row), "No service matches the filters.");
}

function hasProblem(service) {
  return !["healthy", "unchecked"].includes(service.state);
}

function serverCounts({ server_counts: counts }) {
  const states = Object.keys(SERVER_STATES).filter((state) => counts[state] > 0);
  const parts = states.map((state) => h("span", { key: state, class: state, style: { flexGrow: counts[state] } }));
  const text = states.map((state) => `${formatNumber(counts[state])} ${state}`).join(", ");
  return h("span.counts", h("span.meter", { "aria-hidden": "true" }, parts), text || formatCount(0, "server"));
}

function witnessPanel(status) {
  return h("div.panel", witnessNote(status, "see the health of the real servers"));
}

function isDrained(server) {
  return DRAINING_OVERRIDES.includes(server.override);
}

function healthMatrix(servers, status) {
  const directors = status.nodes.filter((node) => node.role === "director");
  const hasConnections = servers.some((server) => server.connections);
  const result = (server, director) => {
    const observation = server.observations.find((observation) => observation.director === director.name);
    if (!director.reachable) return h("td.muted", { key: director.name }, "unreachable");
    if (!observation) return h("td.muted", { key: director.name }, "no result");

    const reason = observation.reason && h("p.message", observation.reason);
    // A drained server is expected to be stopped.
    if (isDrained(server) && observation.state === "down") return h("td.muted", { key: director.name }, "down", reason);

    return h(
      "td.result",
      { key: director.name, class: observation.state },
      badge(SERVER_STATES[observation.state]),
      reason,
    );
  };
  const explanation = (server) =>
    !isDrained(server) &&
    [server, ...server.observations].some(({ state }) => state !== "up") &&
    h("p.muted", server.explanation);
  const row = (server) =>
    h(
      "tr",
      { key: server.address },
      h("th.mono", { scope: "row" }, server.address),
      h(
        "td.bare",
        badge(SERVER_STATES[isDrained(server) ? "drained" : server.state]),
        server.fallback && tag(server.fallback),
        server.override && server.override !== "drained" && tag(server.override),
        server.suspended_weight !== undefined && tag(`weight set to ${server.suspended_weight}`),
        explanation(server),
      ),
      directors.map((director) => result(server, director)),
      h(
        "td",
        server.effective_weight ?? "out of pool",
        server.effective_weight !== server.weight && h("p.muted", `configured ${server.weight}`),
      ),
      h("td", server.response_ms === null || server.state === "down" ? "–" : `${server.response_ms.toFixed(1)} ms`),
      hasConnections && h("td", server.connections ? formatNumber(server.connections.active) : "–"),
    );
  const names = directors.map((director) => `Seen by ${director.name}`);
  const headers = [
    "Server",
    `State on ${status.node}`,
    ...names,
    "Weight",
    "Check time",
    hasConnections && "Connections",
  ];
  return table(headers, servers.map(row), "No server matches the filters.");
}
