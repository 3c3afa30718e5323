// The nodes, grouped by rack.

import { confirmDrain, confirmUndrain } from "./commands.js";
import { h } from "./dom.js";
import { formatCount, formatList, formatNumber } from "./format.js";
import { holders } from "./placement.js";
import { href } from "./route.js";
import { badge, tag } from "./widgets.js";

const MAX_REASONS = 3;

export function nodesByRack(status) {
  const racks = [...new Set(status.nodes.map((node) => node.rack))].sort();
  const rack = (name) => {
    const cards = status.nodes.filter((node) => node.rack === name).map((node) => nodeCard(node, status));
    return h("div.rack", { key: name }, h("h3", name ? `Rack ${name}` : "No rack"), h("div.cards", cards));
  };
  return h("div.racks", racks.map(rack));
}

function nodeState(node, status) {
  if (!node.reachable) return { tone: "critical", label: "Unreachable" };
  if (node.faults.length > 0) return { tone: "critical", label: "Fault" };
  if (node.drained) return { tone: "info", label: "Drained" };
  const hasProblem = status.problems.some((problem) => problem.node === node.name && problem.severity !== "info");
  if (hasProblem || node.lagging || !node.lease_port_reachable) return { tone: "warning", label: "Degraded" };
  return { tone: "ok", label: "Up" };
}

function nodeCard(node, status) {
  const state = nodeState(node, status);
  const held = status.vips.filter((vip) => holders(vip).includes(node.name)).map((vip) => vip.name);
  const reasons = node.reachable ? node.faults : [node.reason ?? `No connection from ${status.node}`];
  const hidden = reasons.length - MAX_REASONS;
  const heldVips = held.length > 2 ? formatCount(held.length, "VIP") : formatList(held);
  const holding = `${status.cluster.quorum ? "Holds" : "Last held"} ${heldVips}`;
  const [action, confirm] = node.drained ? ["Undrain", confirmUndrain] : ["Drain", confirmDrain];
  return h(
    "article.node",
    { key: node.name, class: state.tone, "data-node": node.name },
    h("div.row", h("h4", node.name), badge(state)),
    h(
      "p.tags",
      node.name === status.cluster.leader && h("span.tag.accent", "leader"),
      tag(node.role),
      h("span.tag", { title: node.reachable && node.reason }, node.voter ? "voter" : "non-voter"),
      node.drained && state.label !== "Drained" && tag("drained"),
      node.version && node.version !== status.version && tag(`version ${node.version}`),
    ),
    h("p.muted.mono", node.address),
    reasons.length > 0 &&
      h(
        "ul.reasons",
        reasons.slice(0, MAX_REASONS).map((reason) => h("li.message", reason)),
        hidden > 0 && h("li", `and ${formatNumber(hidden)} more`),
      ),
    h(
      "div.row.footer",
      held.length > 0
        ? h("a", { href: href(["vips"], { holder: node.name }) }, holding)
        : h("span.muted", "Holds no VIP"),
      h("button", { "aria-label": `${action} ${node.name}`, onclick: () => confirm(node, status) }, `${action}…`),
    ),
  );
}
