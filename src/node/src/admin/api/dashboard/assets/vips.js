// The list of VIPs, and the page that explains one VIP.

import { buildUrl } from "./api.js";
import { confirmMove, confirmUnpin } from "./commands.js";
import { h } from "./dom.js";
import { eventTable, newestFirst } from "./events.js";
import { formatList, formatNumber } from "./format.js";
import { holders, isAnycast } from "./placement.js";
import { problemSection } from "./problems.js";
import { href } from "./route.js";
import { serviceTable, sortServices } from "./services.js";
import { rangeSelect, timeline, transfersUrl } from "./timeline.js";
import {
  HEALTH,
  PAGE_SIZE,
  badge,
  facts,
  filterSelect,
  matchesSearch,
  note,
  pageTitle,
  paged,
  searchBox,
  section,
  table,
  tag,
  timestamp,
  vipLink,
  whenLoaded,
  worstFirst,
} from "./widgets.js";

const MAX_LISTED_HOLDERS = 4;
const STANDINGS = {
  holder: { tone: "ok", label: "Holder" },
  standby: { tone: "info", label: "Standby" },
  ineligible: { tone: "warning", label: "Ineligible" },
};

export const vipsPage = {
  render({ status, query }) {
    const isMatch = (vip) =>
      matchesSearch(query, [vip.name, vip.sync, vip.mode, ...vip.addresses]) &&
      (!query.holder || holders(vip).includes(query.holder)) &&
      (!query.health || vip.health !== "ok");
    const directors = status.nodes.filter((node) => node.role === "director");
    const controls = [
      searchBox(query, "Search name or address"),
      filterSelect(query, "holder", "Holder", [
        ["", "Any holder"],
        ...directors.map(({ name }) => [name, `Held by ${name}`]),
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
  requests: ({ name }) => ({ explanation: buildUrl(["v1", "vips", name]), transfers: transfersUrl(name) }),

  render(context) {
    const { status, name, query, resources } = context;
    const vip = status.vips.find((vip) => vip.name === name);
    if (!vip)
      return [pageTitle(name), note("There is no such VIP. ", h("a", { href: href(["vips"]) }, "Show all VIPs"))];
    const services = sortServices(status.services.filter((service) => service.vip === name));
    const ownership = ({ events }) => timeline(context, [vip], events);
    const events = (explanation) => eventTable(newestFirst(explanation.events));
    return [
      pageTitle(name, badge(HEALTH[vip.health]), h("div.controls", actions(vip, status))),
      section(
        "explanation",
        holderLabel(vip),
        null,
        whenLoaded(resources.explanation, (data) => explain(data, vip, status)),
      ),
      problemSection(
        status.problems.filter((problem) => problem.vips.includes(name)),
        query,
      ),
      section("timeline", "Ownership", rangeSelect(query), whenLoaded(resources.transfers, ownership)),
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
        h("a", { href: href(["events"], { vip: name }) }, `All events of ${name}`),
        whenLoaded(resources.explanation, events),
      ),
    ];
  },
};

export function sortVips(vips) {
  return worstFirst(vips, (vip) => HEALTH[vip.health].tone);
}

export function vipTable(vips, status) {
  const row = (vip) =>
    h(
      "tr",
      { key: vip.name, "data-vip": vip.name },
      h("th", { scope: "row" }, vipLink(vip.name)),
      h("td", badge(HEALTH[vip.health])),
      h("td", vip.mode),
      h("td.holder", holder(vip, status)),
      h("td", formatList(vip.standbys) || (isAnycast(vip) ? "–" : h("span.bad", "none"))),
      h("td.mono", formatList(vip.addresses, 2)),
      h("td", vip.since && timestamp(vip.since)),
      h(
        "td.wide",
        vip.faults.map(({ node, reason }) => h("p.message", h("strong", `${node}: `), reason)),
      ),
      h("td.actions", actions(vip, status)),
    );
  const headers = ["VIP", "Health", "Mode", "Served by", "Standbys", "Addresses", "Since", "Faults"];
  return table(
    [...headers, h("span.hidden", "Actions")],
    vips.map(row),
    status.vips.length > 0 ? "No VIP matches the filters." : "No VIP is configured.",
  );
}

function holderLabel(vip) {
  return vip.mode === "vrrp" ? "Holder" : "Announced by";
}

function holder(vip, status) {
  const names = formatList(holders(vip), MAX_LISTED_HOLDERS);
  const external = vip.external_master && `${vip.external_master} (external)`;
  return [
    names ? h("strong", names) : (external ?? h("span.bad", "none")),
    names && !status.cluster.quorum && tag("last known"),
    vip.pinned && tag(vip.pinned === vip.holder ? "pinned" : `pinned to ${vip.pinned}`),
  ];
}

function actions(vip, status) {
  if (isAnycast(vip)) return [];
  const button = (label, confirm) =>
    h("button", { "aria-label": `${label} ${vip.name}`, onclick: () => confirm(vip, status) }, `${label}…`);
  return [vip.pinned && button("Unpin", confirmUnpin), button("Move", confirmMove)];
}

function explain(explanation, vip, status) {
  const isWitness = (name) => status.nodes.some((node) => node.name === name && node.role === "witness");
  const standings = isAnycast(vip) ? { ...STANDINGS, holder: { tone: "ok", label: "Announces" } } : STANDINGS;
  const row = ({ node, standing, priority, reason }) =>
    h(
      "tr",
      { key: node },
      h("th", { scope: "row" }, node),
      h("td", badge(isWitness(node) ? { tone: "unknown", label: "Witness" } : standings[standing])),
      h("td", priority ?? "–"),
      h("td.wide.message", reason),
    );
  return [
    h("p.lead.message", `${explanation.reason}.`),
    facts([
      ["Mode", vip.mode],
      [holderLabel(vip), holder(vip, status)],
      ["Since", explanation.since ? timestamp(explanation.since) : "–"],
      !isAnycast(vip) && ["Next in line", explanation.successor ?? h("span.bad", "none")],
      [isAnycast(vip) ? `Fencing token of ${status.node}` : "Fencing token", explanation.token ?? "–"],
      ["Addresses", h("span.mono", formatList(vip.addresses, 20))],
      vip.mode === "vrrp" && ["VRID", vip.vrid ?? "–"],
      vip.sync && ["Sync group", vip.sync],
    ]),
    table(["Node", "Standing", "Priority", "Reason"], explanation.nodes.map(row), "No node is a candidate."),
  ];
}
