// The first page: health and problems, then nodes, VIPs and recent changes.

import { buildUrl } from "./api.js";
import { h } from "./dom.js";
import { eventTable, newestFirst } from "./events.js";
import { formatCount, formatNumber } from "./format.js";
import { nodesByRack } from "./nodes.js";
import { holders, isRedundant } from "./placement.js";
import { problemSection } from "./problems.js";
import { href } from "./route.js";
import { timeline, transfersUrl } from "./timeline.js";
import { sortVips, vipTable } from "./vips.js";
import { HEALTH, icon, section, whenLoaded } from "./widgets.js";

const PREVIEW_ROWS = 6;

export const overviewPage = {
  requests: () => ({ transfers: transfersUrl(), events: buildUrl(["v1", "events"], { limit: PREVIEW_ROWS }) }),

  render(context) {
    const { status, query, resources } = context;
    const link = (page, text) => h("a", { href: href([page]) }, text);
    return [
      summary(context),
      problemSection(status.problems, query),
      section("nodes", "Nodes", null, nodesByRack(status)),
      section(
        "vips",
        "VIPs",
        link("vips", status.vips.length > PREVIEW_ROWS ? `All ${formatCount(status.vips.length, "VIP")}` : "All VIPs"),
        vipTable(sortVips(status.vips).slice(0, PREVIEW_ROWS), status),
      ),
      section(
        "timeline",
        "Ownership",
        link("timeline", "Full timeline"),
        whenLoaded(resources.transfers, ({ events }) =>
          timeline(context, status.vips, events, { maxRows: PREVIEW_ROWS }),
        ),
      ),
      section(
        "events",
        "Latest events",
        link("events", "All events"),
        whenLoaded(resources.events, ({ events }) => eventTable(newestFirst(events))),
      ),
    ];
  },
};

function summary({ status, isStale }) {
  const { cluster, nodes, vips, services, problems } = status;
  const { tone, label } = isStale ? { tone: "unknown", label: "Unknown" } : HEALTH[status.health];
  const count = problems.filter((problem) => problem.severity !== "info").length;
  const detail = isStale
    ? `Last known: ${HEALTH[status.health].label}`
    : count
      ? formatCount(count, "problem")
      : "No problems";

  const voters = nodes.filter((node) => node.voter);
  const reachable = voters.filter((node) => node.lease_port_reachable).length;
  const held = vips.filter((vip) => holders(vip).length > 0).length;
  const unprotected = vips.filter((vip) => !isRedundant(vip)).length;
  const servers = (state) => services.reduce((sum, service) => sum + service.server_counts[state], 0);
  const [up, down, unknown] = ["up", "down", "unknown"].map(servers);
  const ratio = (part, total) => `${formatNumber(part)} of ${formatNumber(total)}`;

  return h(
    "div.summary",
    h("div.panel.verdict", { class: tone }, icon(tone), h("div", h("h1", { tabindex: -1 }, label), h("p", detail))),
    tile(
      !cluster.quorum ? "No quorum" : reachable * 2 > voters.length ? "Quorum" : "No quorum on the lease port",
      !cluster.quorum || reachable * 2 <= voters.length ? "critical" : reachable < voters.length ? "warning" : "ok",
      `${ratio(reachable, voters.length)} voters`,
      cluster.leader ? `Leader ${cluster.leader}, term ${cluster.term}` : "No leader",
    ),
    tile(
      "VIPs",
      !cluster.quorum ? "unknown" : held < vips.length ? "critical" : unprotected ? "warning" : "ok",
      cluster.quorum ? `${ratio(held, vips.length)} held` : "Unknown",
      !cluster.quorum
        ? "Leases need a quorum"
        : unprotected
          ? `${formatNumber(unprotected)} without redundancy`
          : "Each is redundant",
    ),
    services.length > 0 &&
      tile(
        "Real servers",
        down ? "warning" : up ? "ok" : "unknown",
        `${ratio(up, up + down + unknown)} up`,
        `${formatNumber(down)} down${unknown ? `, ${formatNumber(unknown)} without a check result` : ""}`,
      ),
  );
}

function tile(label, tone, value, detail) {
  return h("div.panel.tile", h("p.label", icon(tone, tone), label), h("p.value", value), h("p.muted", detail));
}
