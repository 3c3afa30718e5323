// The table of nodes.

import { confirmDrain, confirmUndrain } from "./commands.js";
import { h } from "./dom.js";
import { formatCount, formatList } from "./format.js";
import { holders } from "./placement.js";
import { causes } from "./problems.js";
import { href } from "./route.js";
import { badge, servingBadge, table, tag } from "./widgets.js";

const MAX_NAMED_VIPS = 2;

export function nodeTable(status) {
  const hasRacks = new Set(status.nodes.map((node) => node.rack)).size > 1;
  const row = (node) => {
    const state = nodeState(node, status);
    return h(
      "tr",
      { key: node.name, "data-node": node.name },
      h("th", { scope: "row" }, node.name),
      h("td.bare", badge(state), node.drained && state.label !== "Drained" && tag("drained")),
      h("td.bare", servedVips(node, status)),
      h("td.unlabelled", node.role),
      hasRacks && h("td.rack.unlabelled", node.rack),
      h("td.mono.unlabelled", node.address),
      h("td.actions", drainButton(node, status)),
    );
  };
  const headers = ["Node", "State", "VIPs", "Role", hasRacks && "Rack", "Address", h("span.hidden", "Actions")];
  return table(headers, status.nodes.map(row), "This node has not received the list of members yet.");
}

function nodeState(node, status) {
  if (!node.reachable) return { tone: "critical", label: "Unreachable" };
  if (node.faults.length > 0) return { tone: "critical", label: "Fault" };
  if (node.drained) return { tone: "info", label: "Drained" };

  const isOwnProblem = (problem) => problem.node === node.name && problem.severity !== "info";
  const isDegraded = causes(status.problems).some(isOwnProblem) || node.lagging || !node.lease_port_reachable;
  return isDegraded ? { tone: "warning", label: "Degraded" } : { tone: "ok", label: "Up" };
}

function servedVips(node, status) {
  const names = status.vips.filter((vip) => holders(vip).includes(node.name)).map((vip) => vip.name);
  if (names.length === 0) return null;

  const vips = names.length > MAX_NAMED_VIPS ? formatCount(names.length, "VIP") : formatList(names);
  const label = status.cluster.quorum ? servingBadge(`Serves ${vips}`) : `Last served ${vips}`;
  return h("a", { href: href(["vips"], { holder: node.name }) }, label);
}

function drainButton(node, status) {
  const [action, confirm] = node.drained ? ["Undrain", confirmUndrain] : ["Drain", confirmDrain];
  return h("button", { "aria-label": `${action} ${node.name}`, onclick: () => confirm(node, status) }, `${action}…`);
}
