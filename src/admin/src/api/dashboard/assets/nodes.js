// The table of nodes.

import { confirmDrain, confirmUndrain } from "./commands.js";
import { h } from "./dom.js";
import { formatAlternatives, formatCount, formatList } from "./format.js";
import { holders, isActive, isWitness } from "./placement.js";
import { href } from "./route.js";
import { badge, servingBadge, table, tag } from "./widgets.js";

const MAX_NAMED_VIPS = 2;
const STATES = {
  unreachable: { tone: "critical", label: "Unreachable" },
  fault: { tone: "critical", label: "Fault" },
  no_lease_port: { tone: "warning", label: "No lease port" },
  lagging: { tone: "warning", label: "Lagging" },
  drained: { tone: "info", label: "Drained" },
  degraded: { tone: "warning", label: "Degraded" },
  up: { tone: "ok", label: "Up" },
};

export function nodeTable(status) {
  const directors = status.nodes.filter((node) => node.role === "director");
  const hasRacks = new Set(directors.map((node) => node.rack)).size > 1;
  const row = (node) =>
    h(
      "tr",
      { key: node.name, "data-node": node.name },
      h("th", { scope: "row" }, node.name),
      h("td.bare", badge(STATES[node.state]), node.drained && node.state !== "drained" && tag("drained")),
      h("td.bare", servedVips(node, status)),
      h("td.unlabelled", node.role),
      hasRacks && h("td.rack.unlabelled", node.rack, node.rack_kind === "subnet" && tag("subnet")),
      h("td.mono.unlabelled", node.address),
      h("td.actions", !isWitness(status) && drainButton(node)),
    );
  const headers = ["Node", "State", "VIPs", "Role", hasRacks && "Rack", "Address", h("span.hidden", "Actions")];
  return table(headers, status.nodes.map(row), "This node has not received the list of members yet.");
}

/** Returns null unless the directors are in several racks. */
export function rackOutlook({ survives_rack_loss: survives, critical_racks: racks, guarantee }) {
  if (survives === null) return null;

  const condition = guarantee === "tie_breaker" ? ", unless the tie-breaker fails with it" : "";
  const outcome = survives ? `survived${condition}` : `outage if ${formatAlternatives(racks)} fails`;
  return h("span.muted", `Loss of a rack: ${outcome}`);
}

function servedVips(node, status) {
  const held = status.vips.filter((vip) => holders(vip).includes(node.name));
  if (held.length === 0) return null;

  const served = held.filter(isActive);
  const names = (served.length > 0 ? served : held).map((vip) => vip.name);
  const vips = names.length > MAX_NAMED_VIPS ? formatCount(names.length, "VIP") : formatList(names);
  const label = served.length > 0 ? servingBadge(`Serves ${vips}`) : `Last served ${vips}`;
  return h("a", { href: href(["vips"], { holder: node.name }) }, label);
}

function drainButton(node) {
  const [action, confirm] = node.drained ? ["Undrain", confirmUndrain] : ["Drain", confirmDrain];
  return h("button", { "aria-label": `${action} ${node.name}`, onclick: () => confirm(node) }, `${action}…`);
}
