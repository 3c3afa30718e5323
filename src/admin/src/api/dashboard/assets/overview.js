// The first page: who serves each VIP and whether it survives the next failure, then the problems and the nodes.

import { h } from "./dom.js";
import { inOrderOfTime } from "./events.js";
import { formatCount, formatNumber } from "./format.js";
import { nodeTable, rackOutlook } from "./nodes.js";
import { failsClients, hasFailingCheck, isDown, isExposed, isUnreachable, isWitness, mayBeDown } from "./placement.js";
import { causes, problemSection } from "./problems.js";
import { href } from "./route.js";
import { serviceTable, sortServices } from "./services.js";
import { historyRequests, timeline, whenHistoryLoaded, zoomOutButton } from "./timeline.js";
import { sortVips, vipTable } from "./vips.js";
import { HEALTH, UNKNOWN, icon, section, timestamp, vipLinks, withCode, witnessNote, worstFirst } from "./widgets.js";

const PREVIEW_ROWS = 6;
/** The problems whose messages all begin with a verb, of which the problem's node is the subject. */
const CODES_WITH_LEADING_VERB = new Set([
  "ca_rotation_needed",
  "checks_blocked",
  "clone_refused",
  "disk_failed",
  "incompatible_router",
  "lease_port_blocked",
  "link_down",
  "no_priority",
  "no_quorum",
  "node_lagging",
  "node_unreachable",
  "path_degraded",
  "raft_stopped",
  "rejoining",
  "waiting_for_peer",
]);

export const overviewPage = {
  requests: () => historyRequests(),

  render(context) {
    const { status, query, resources } = context;
    const { vips, services } = status;
    const link = (page, text) => h("a", { href: href([page]) }, text);
    const linkToRest = (page, items, noun) =>
      items.length > PREVIEW_ROWS && link(page, `All ${formatCount(items.length, noun)}`);
    return [
      headline(context),
      section(
        "vips",
        "VIPs",
        linkToRest("vips", vips, "VIP"),
        vipTable(sortVips(vips).slice(0, PREVIEW_ROWS), status),
        isWitness(status) && witnessNote(status, "move a VIP or drain a node"),
      ),
      problemSection(causes(status.problems), query),
      section("nodes", "Nodes", rackOutlook(status.cluster), nodeTable(status)),
      services.length > 0 &&
        section(
          "services",
          "Services",
          linkToRest("services", services, "service"),
          serviceTable(sortServices(services).slice(0, PREVIEW_ROWS)),
        ),
      section(
        "timeline",
        "Timeline",
        [zoomOutButton(query), link("timeline", "Full timeline")],
        whenHistoryLoaded(resources, (events) => [
          timeline(context, vips, events, { maxRows: PREVIEW_ROWS }),
          latestTransfer(events, status),
        ]),
      ),
    ];
  },
};

function latestTransfer(events, status) {
  const latest = inOrderOfTime(events.filter((event) => event.transfer)).at(-1)?.event;
  if (!latest) return null;

  const { vips, time, message } = latest;
  const caveat = !status.cluster.quorum && `. ${status.node} has no quorum, so this may be wrong or out of date`;
  return h("p.note.message", "Latest transfer, of ", vipLinks(vips), " at ", timestamp(time), `: ${message}`, caveat);
}

function headline({ status, isStale }) {
  const health = HEALTH[status.health];
  const { tone, label } = isStale ? UNKNOWN : health;
  const text = isStale ? `Last known: ${health.label}.` : summarizeVips(status);
  const cause = !isStale && status.health !== "ok" && describeCause(status.problems);
  const content = h("div", h("h1", { tabindex: -1 }, label), cause && h("p", withCode(cause)), h("p", text));
  return h("div.panel.headline", { class: tone }, icon(tone), content);
}

/** The first of the most severe problems, which determine the health. The daemon lists causes first. */
function describeCause(problems) {
  const [{ code, node, vips, fault, message }] = worstFirst(problems, (problem) => problem.severity);
  if (node && CODES_WITH_LEADING_VERB.has(code)) return `Cause: ${node} ${message}.`;

  const forVips = vips.length > 0 ? ` for ${nameVips(vips)}` : "";
  if (node && fault) return `Cause: ${node} is in FAULT${forVips}: ${message}.`;

  const onNode = node ? ` on ${node}` : "";
  return `Cause${forVips}${onNode}: ${message}.`;
}

/** Covers all VIPs, also those for which the table has no room. */
function summarizeVips(status) {
  const { node, health, vips } = status;
  if (vips.length === 0) return "No VIP is configured.";

  const down = vips.filter(isDown);
  const failing = vips.filter(failsClients).map((vip) => vip.name);
  const unreachable = vips.filter(isUnreachable);
  const unknown = vips.filter(mayBeDown).map((vip) => vip.name);
  const findings = [
    down.length > 0 && stateOf(down, vips, "down"),
    failing.length > 0 && `Clients cannot use ${nameVips(failing)}`,
    unreachable.length > 0 && stateOf(unreachable, vips, `not reachable from ${node}`),
    unknown.length > 0 && `${node} cannot determine whether a node serves ${nameVips(unknown)}`,
  ].filter(Boolean);

  const exposed = vips.filter(isExposed);
  const present = findings.join(". ") || stateOf(vips, vips, "served");
  if (health === "critical" && findings.length === 0) return `${present}, but there is a critical problem.`;

  const doubtful = vips.filter(hasFailingCheck).map((vip) => vip.name);
  if (findings.length === 0 && doubtful.length > 0) {
    return `${present}, but a client check of ${nameVips(doubtful)} fails on some directors.`;
  }
  if (findings.length === 0 && exposed.length === vips.length) {
    return `${present}, but the next failure can cause an outage.`;
  }
  if (exposed.length === 1) return `${present}. The next failure can take down ${exposed[0].name}.`;
  if (exposed.length > 1) return `${present}. The next failure can take down ${formatCount(exposed.length, "VIP")}.`;
  if (findings.length > 0 || vips.some((vip) => vip.survives_next_failure === null)) return `${present}.`;
  return `${present}, and would survive the failure of any one node.`;
}

/** "web", "3 VIPs". */
function nameVips(names) {
  return names.length === 1 ? names[0] : formatCount(names.length, "VIP");
}

/** "web is down", "2 of 5 VIPs are down", "All 5 VIPs are served". */
function stateOf(some, all, state) {
  if (some.length === 1) return `${some[0].name} is ${state}`;
  if (some.length < all.length) return `${formatNumber(some.length)} of ${formatCount(all.length, "VIP")} are ${state}`;
  return `${all.length === 2 ? "Both" : `All ${formatNumber(all.length)}`} VIPs are ${state}`;
}
