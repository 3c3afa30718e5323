// The list of current problems.

import { h } from "./dom.js";
import { formatNumber } from "./format.js";
import { icon, paged, section, tag, vipLink, worstFirst } from "./widgets.js";

const PROBLEMS_PER_PAGE = 8;
const MAX_VIP_LINKS = 3;

/** Returns null if there are no problems. */
export function problemSection(problems, query) {
  if (problems.length === 0) return null;
  const faultsFirst = [...problems].sort((a, b) => b.fault - a.fault);
  const sorted = worstFirst(faultsFirst, (problem) => problem.severity);
  const list = (page) => h("ul.problems", page.map(problemItem));
  return section("problems", "Problems", null, paged(sorted, query, list, PROBLEMS_PER_PAGE));
}

function problemItem({ severity, node, vips, fault, message, advice }) {
  const others = vips.length - MAX_VIP_LINKS;
  return h(
    "li",
    { key: `${node} ${vips[0]} ${message}` },
    icon(severity, severity),
    tag(node ?? "cluster"),
    h("div.message", h("p", fault && h("strong", "FAULT: "), message), advice && h("p.muted", withCode(advice))),
    h("span.links", vips.slice(0, MAX_VIP_LINKS).map(vipLink), others > 0 && `and ${formatNumber(others)} more`),
  );
}

/** The daemon puts commands in backticks. */
function withCode(text) {
  return text.split("`").map((part, index) => (index % 2 === 1 ? h("code", part) : part));
}
