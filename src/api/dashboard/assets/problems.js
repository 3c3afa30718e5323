// The list of current problems.

import { h } from "./dom.js";
import { formatNumber } from "./format.js";
import { icon, paged, section, tag, vipLink, worstFirst } from "./widgets.js";

const PROBLEMS_PER_PAGE = 8;
const MAX_VIP_LINKS = 3;

/** Returns null if there are no problems. */
export function problemSection(problems, query) {
  if (problems.length === 0) return null;
  const sorted = worstFirst(problems, (problem) => problem.severity);
  const list = (page) => h("ul.problems", page.map(problemItem));
  return section("problems", "Problems", null, paged(sorted, query, list, PROBLEMS_PER_PAGE));
}

function problemItem({ code, severity, node, vips, fault, message, advice }) {
  const others = vips.length - MAX_VIP_LINKS;
  return h(
    "li",
    { key: `${code} ${node} ${vips[0]}` },
    icon(severity, severity),
    tag(node ?? "cluster"),
    h("div.message", h("p", fault && h("strong", "FAULT: "), message), advice && h("p.muted", advice)),
    h("span.links", vips.slice(0, MAX_VIP_LINKS).map(vipLink), others > 0 && `and ${formatNumber(others)} more`),
  );
}
