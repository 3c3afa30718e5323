// The list of current problems.

import { h } from "./dom.js";
import { icon, paged, section, tag, vipLinks, withCode, worstFirst } from "./widgets.js";

const PAGING = { size: 8, parameter: "problems" };

/** The problems that no other problem explains. */
export function causes(problems) {
  return problems.filter((problem) => !problem.consequence);
}

/** Lists the worst first, as `hamesh status` does. Returns null if there are no problems. */
export function problemSection(problems, query, title = "Problems") {
  if (problems.length === 0) return null;
  const sorted = worstFirst(problems, (problem) => problem.severity);
  const list = (page) => h("ul.problems", page.map(problemItem));
  return section("problems", title, null, paged(sorted, query, list, PAGING));
}

function problemItem({ code, severity, node, vips, fault, consequence, message, advice }) {
  const subject = node ?? (vips.length > 0 && vipLinks(vips));
  const text = [fault && "FAULT, ", withCode(message)];
  return h(
    "li",
    { key: `${node} ${vips[0]} ${message}`, "data-problem": code },
    icon(severity, severity),
    h(
      "div.message",
      h("p", subject && h("strong", subject, ": "), text, consequence && tag("consequence")),
      advice && h("p.muted", withCode(advice)),
    ),
    node && vips.length > 0 && h("p.affected", "Affects ", vipLinks(vips)),
  );
}
