// The list of VIPs, and the page that explains one VIP.

import { buildUrl } from "./api.js";
import { confirmMove, confirmUnpin } from "./commands.js";
import { h } from "./dom.js";
import { eventTable, newestFirst } from "./events.js";
import { formatAlternatives, formatList, formatNumber } from "./format.js";
import {
  failsClients,
  hasFailingCheck,
  holders,
  isActive,
  isAnycast,
  isDown,
  isExposed,
  isUnreachable,
  isWitness,
  mayBeDown,
} from "./placement.js";
import { problemSection } from "./problems.js";
import { href } from "./route.js";
import { serviceTable, sortServices } from "./services.js";
import { historyRequests, rangeSelect, timeline, whenHistoryLoaded } from "./timeline.js";
import { resourceSection, trackerTable } from "./trackers.js";
import {
  HEALTH,
  PAGE_SIZE,
  badge,
  facts,
  filterSelect,
  icon,
  matchesSearch,
  note,
  pageTitle,
  paged,
  searchBox,
  section,
  servingBadge,
  table,
  tag,
  timestamp,
  vipLink,
  whenLoaded,
  withCode,
  witnessNote,
  worstFirst,
} from "./widgets.js";

const MAX_LISTED_HOLDERS = 4;
const STANDINGS = {
  standby: { tone: "unknown", label: "Standby" },
  ineligible: { tone: "warning", label: "Ineligible" },
};
/** The values of `availability` that replace the health of a VIP. */
const AVAILABILITIES = {
  down: { tone: "critical", label: "Down" },
  clients_failing: { tone: "critical", label: "Clients failing" },
  unreachable: { tone: "unknown", label: "Not reachable" },
};
/** Among VIPs of the same health, those that meet an earlier condition are listed first. */
const URGENT_CONDITIONS = [isDown, failsClients, isUnreachable, mayBeDown, hasFailingCheck, isExposed];
const CLIENT_STATES = {
  not_tested: { tone: "unknown", label: "Not tested" },
  pending: { tone: "unknown", label: "Pending" },
  ok: { tone: "ok", label: "Passing" },
  failing: { tone: "warning", label: "Failing" },
};

/** The overview has everything that a list of VIPs would show about a single one. */
export function hasSeveralVips(status) {
  return status.vips.length > 1;
}

export const vipsPage = {
  render({ status, query }) {
    const isMatch = (vip) =>
      matchesSearch(query, [vip.name, vip.sync, vip.mode, ...vip.addresses]) &&
      (!query.holder || holders(vip).includes(query.holder)) &&
      (!query.health || vip.health !== "ok" || isExposed(vip));
    const directors = status.nodes.filter((node) => node.role === "director");
    const controls = [
      searchBox(query, "Search name or address"),
      filterSelect(query, "holder", "Served by", [
        ["", "Any node"],
        ...directors.map(({ name }) => [name, `Served by ${name}`]),
      ]),
      filterSelect(query, "health", "Health", [
        ["", "Any health"],
        ["problems", "With problems"],
      ]),
    ];
    const vips = sortVips(status.vips.filter(isMatch));
    const title = `${formatNumber(vips.length)} of ${formatNumber(status.vips.length)}`;
    return [
      pageTitle("VIPs"),
      section(
        "vips",
        title,
        controls,
        paged(vips, query, (page) => vipTable(page, status)),
      ),
    ];
  },
};

export const vipPage = {
  requests: ({ name }) => ({ explanation: buildUrl(["v1", "vips", name]), ...historyRequests(name) }),

  render(context) {
    const { status, name, query, resources } = context;
    const vip = status.vips.find((vip) => vip.name === name);
    if (!vip)
      return [pageTitle(name), note("There is no such VIP. ", h("a", { href: href(["vips"]) }, "Show all VIPs"))];
    const services = sortServices(status.services.filter((service) => service.vip === name));
    const ownership = (events) => timeline(context, [vip], events);
    const events = (explanation) => eventTable(newestFirst(explanation.events));
    return [
      pageTitle(name, healthBadge(vip), h("div.controls", actions(vip, status))),
      section(
        "explanation",
        "Placement",
        null,
        whenLoaded(resources.explanation, (data) => explain(data, vip, status)),
      ),
      problemSection(
        status.problems.filter((problem) => problem.vips.includes(name)),
        query,
      ),
      section("timeline", "Timeline", rangeSelect(query), whenHistoryLoaded(resources, ownership)),
      vip.track.length > 0 && section("trackers", `Trackers on ${status.node}`, null, trackerTable([vip], query)),
      resourceSection([vip], status, query),
      services.length > 0 &&
        section(
          "services",
          "Services",
          services.length > PAGE_SIZE && h("a", { href: href(["services"], { search: name }) }, "All services"),
          serviceTable(services.slice(0, PAGE_SIZE)),
        ),
      section(
        "events",
        "Latest events",
        h("a", { href: href(["events"], { vip: name }) }, "All events"),
        whenLoaded(resources.explanation, events),
      ),
    ];
  },
};

export function sortVips(vips) {
  const compare = (a, b) => URGENT_CONDITIONS.map((applies) => applies(b) - applies(a)).find(Boolean) ?? 0;
  const urgentFirst = [...vips].sort(compare);
  return worstFirst(urgentFirst, (vip) => HEALTH[vip.health].tone);
}

export function vipTable(vips, status) {
  const row = (vip) =>
    h(
      "tr",
      { key: vip.name, "data-vip": vip.name },
      h("th", { scope: "row" }, vipLink(vip.name), vip.mode !== "vrrp" && tag(vip.mode)),
      h("td.mono.line", formatList(vip.addresses, 2)),
      h("td.bare", healthBadge(vip)),
      h("td.holder", servedBy(vip)),
      h("td.standbys", formatList([...vip.standbys, ...otherRoles(vip)]) || (isAnycast(vip) ? "–" : noNode(status))),
      h("td.outlook", nextFailure(vip)),
      h("td.clients", { title: vip.clients.reason }, clientResult(vip)),
      h("td.actions", actions(vip, status)),
    );
  const headers = ["VIP", "Address", "Health", "Served by", "Standbys", "Next failure", "Client check"];
  return table(
    [...headers, h("span.hidden", "Actions")],
    vips.map(row),
    status.vips.length > 0 ? "No VIP matches the filters." : "No VIP is configured.",
  );
}

function healthBadge(vip) {
  if (vip.availability in AVAILABILITIES) return badge(AVAILABILITIES[vip.availability]);
  if (vip.health === "ok" && isExposed(vip)) return badge({ tone: "warning", label: "At risk" });
  return badge(HEALTH[vip.health]);
}

function servedBy(vip) {
  const pin = vip.pinned && tag(vip.pinned === vip.holder ? "pinned" : `pinned to ${vip.pinned}`);
  const names = formatList(holders(vip), MAX_LISTED_HOLDERS);
  if (vip.external_master && (!names || mayBeDown(vip))) return [`${vip.external_master} (external)`, pin];
  if (!names) return [isDown(vip) ? h("span.bad", "none") : "unknown", pin];
  if (isActive(vip)) return [servingBadge(names), pin];
  return [names, tag(isDown(vip) ? "not serving" : "last known"), pin];
}

/** The directors that take over once they have the VIP's role, such as Patroni's replicas. */
function otherRoles(vip) {
  return vip.other_role.map((name) => `${name} (other role)`);
}

/** Stands for an empty list of standbys. Without a quorum, this node cannot know those beyond its reach. */
function noNode(status) {
  return status.cluster.quorum ? h("span.bad", "none") : "unknown";
}

function nextFailure(vip) {
  if (mayBeDown(vip) || isUnreachable(vip)) return "unknown";
  if (vip.survives_next_failure === null) return "–";
  if (!isExposed(vip)) return h("span.finding.ok", icon("ok"), "Survived");

  const causes = [...vip.single_points_of_failure, ...vip.critical_racks.map((rack) => `rack ${rack}`)];
  const text = causes.length > 0 ? `Outage if ${formatAlternatives(causes)} fails` : "Doubtful";
  return h("span.finding.warning", icon("warning"), text);
}

/** The result of the VIP's client check, and the directors that report it. */
function clientResult(vip) {
  const { state, tested_by: testers } = vip.clients;
  const { tone, label } = CLIENT_STATES[state];
  if (state === "not_tested") return h("span.muted", label);

  const result = badge({ tone: failsClients(vip) ? "critical" : tone, label });
  return [result, testers.length > 0 && h("p.muted", `from ${formatList(testers)}`)];
}

function actions(vip, status) {
  if (isAnycast(vip) || isWitness(status)) return [];
  const button = (label, confirm) =>
    h("button", { "aria-label": `${label} ${vip.name}`, onclick: () => confirm(vip) }, `${label}…`);
  return [vip.pinned && button("Unpin", confirmUnpin), button("Move", confirmMove)];
}

function explain(explanation, vip, status) {
  const standingBadge = (node, standing) => {
    if (isWitness(status, node)) return badge({ tone: "unknown", label: "Witness" });
    if (vip.other_role.includes(node)) return badge({ tone: "unknown", label: "Other role" });
    if (standing !== "holder") return badge(STANDINGS[standing]);
    if (isDown(vip)) return badge({ tone: "critical", label: "Not serving" });
    if (!isActive(vip)) return badge({ tone: "unknown", label: "Last served" });
    return servingBadge(isAnycast(vip) ? "Announces" : "Serves");
  };
  const row = ({ node, standing, priority, reason }) =>
    h(
      "tr",
      { key: node },
      h("th", { scope: "row" }, node),
      h("td.bare", standingBadge(node, standing)),
      h("td", priority ?? "–"),
      h("td.wide.message", withCode(reason)),
    );
  const successor = explanation.successor ?? (isExposed(vip) ? "" : formatAlternatives(otherRoles(vip)));
  const clientReason = vip.clients.reason && h("p.muted.message", withCode(vip.clients.reason));
  return [
    h("p.lead.message", withCode(`${explanation.reason}.`)),
    facts([
      ["Served by", servedBy(vip)],
      ["Since", explanation.since ? timestamp(explanation.since) : "–"],
      !isAnycast(vip) && ["Next in line", successor || noNode(status)],
      ["Next failure", nextFailure(vip)],
      ["Client check", [clientResult(vip), clientReason]],
      ["Addresses", h("span.mono", formatList(vip.addresses, 20))],
      ["Mode", vip.mode],
      vip.mode === "vrrp" && ["VRID", vip.vrid ?? "–"],
      vip.sync && ["Sync group", vip.sync],
    ]),
    table(["Node", "Standing", "Priority", "Reason"], explanation.nodes.map(row), "No node is a candidate."),
    isWitness(status) && !isAnycast(vip) && witnessNote(status, "move this VIP"),
  ];
}
