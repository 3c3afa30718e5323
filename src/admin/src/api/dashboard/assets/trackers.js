// The trackers, resources and BFD sessions of the local node. Other nodes report only the trackers that fail.

import { h } from "./dom.js";
import { problemSection } from "./problems.js";
import {
  UNKNOWN,
  badge,
  matchesSearch,
  note,
  pageTitle,
  paged,
  searchBox,
  section,
  table,
  vipLink,
  vipLinks,
  worstFirst,
} from "./widgets.js";

const PROBLEM_CODES = ["tracker_down", "resource_failed", "resource_not_stopped"];
const RESOURCE_STATES = {
  started: { tone: "ok", label: "Started" },
  stopped: { tone: "unknown", label: "Stopped" },
  failed: { tone: "critical", label: "Failed" },
  shared: { tone: "unknown", label: "Shared" },
  unknown: UNKNOWN,
};

export const trackersPage = {
  render({ status, query }) {
    const vips = status.vips;
    const elsewhere = peerProblems(status);
    return [
      pageTitle("Trackers"),
      section(
        "trackers",
        `Trackers on ${status.node}`,
        searchBox(query, "Search tracker or VIP"),
        trackerTable(vips, query),
      ),
      problemSection(elsewhere, query, "Failing on other nodes"),
      resourceSection(vips, status, query),
      status.bfd.length > 0 && section("bfd", `BFD sessions on ${status.node}`, null, bfdTable(status.bfd, query)),
      note("Other nodes report only their failures. Open the dashboard of a node to see all its trackers."),
    ];
  },
};

/** Whether the page has anything to show. */
export function hasTrackers(status) {
  const isTracked = (vip) => vip.track.length > 0 || vip.resources.length > 0;
  return status.vips.some(isTracked) || status.bfd.length > 0 || peerProblems(status).length > 0;
}

export function trackerTable(vips, query) {
  const row = ({ key, tracker, names }) =>
    h(
      "tr",
      { key },
      h("th", { scope: "row" }, tracker.object),
      h("td.bare", badge(trackerState(tracker))),
      h("td", trackerEffect(tracker)),
      h("td", vipLinks(names)),
      h("td.wide.message", tracker.state !== "up" && tracker.reason),
    );
  const matches = groupTrackers(vips).filter(({ tracker, names }) => matchesSearch(query, [tracker.object, ...names]));
  const sorted = worstFirst(matches, ({ tracker }) => trackerState(tracker).tone);
  const headers = ["Tracker", "State", "Effect", "VIPs", "Reason"];
  return paged(sorted, query, (page) => table(headers, page.map(row), "No tracker to show."));
}

/** Returns null if none of `vips` has a resource. */
export function resourceSection(vips, status, query) {
  const resources = vips.flatMap((vip) => vip.resources.map((resource) => ({ ...resource, vip: vip.name })));
  if (resources.length === 0) return null;

  const row = ({ name, state, error, vip }) =>
    h(
      "tr",
      { key: `${vip} ${name}` },
      h("th", { scope: "row" }, name),
      h("td.bare", badge(RESOURCE_STATES[state])),
      h("td", vipLink(vip)),
      h("td.wide.message", error),
    );
  const sorted = worstFirst(resources, ({ error }) => (error ? "critical" : "ok"));
  const list = (page) => table(["Resource", "State", "VIP", "Error"], page.map(row));
  return section(
    "resources",
    `Resources on ${status.node}`,
    null,
    paged(sorted, query, list, { parameter: "resources" }),
  );
}

function peerProblems(status) {
  return status.problems.filter(({ code, node }) => PROBLEM_CODES.includes(code) && node !== status.node);
}

/** A tracker that has the same effect on several VIPs gets one entry, with their `names`. */
function groupTrackers(vips) {
  const groups = new Map();
  for (const vip of vips) {
    for (const tracker of vip.track) {
      const key = JSON.stringify(tracker);
      if (!groups.has(key)) groups.set(key, { key, tracker, names: [] });
      groups.get(key).names.push(vip.name);
    }
  }
  return [...groups.values()];
}

function trackerState({ state, failing, fault }) {
  if (state === "unknown") return UNKNOWN;

  const label = { up: "Up", down: "Down" }[state] ?? `Value ${state}`;
  if (failing) return { tone: fault ? "critical" : "warning", label };
  // A tracker of a role is down on every node but one, which is no failure.
  return { tone: state === "down" ? "unknown" : "ok", label };
}

function trackerEffect({ fault, priority_delta: delta }) {
  if (fault) return "FAULT";
  return delta === 0 ? "none" : `priority ${delta > 0 ? "+" : ""}${delta}`;
}

function bfdTable(sessions, query) {
  const tone = ({ up }) => (up === null ? "unknown" : up ? "ok" : "critical");
  const row = (session) =>
    h(
      "tr",
      { key: session.name },
      h("th", { scope: "row" }, session.name),
      h("td.bare", badge({ tone: tone(session), label: session.state })),
      h("td.mono", session.neighbour),
      h("td", `${Math.round(session.detection_ms)} ms`),
      h("td.wide.message", session.reason),
    );
  const list = (page) => table(["Session", "State", "Neighbour", "Detection time", "Reason"], page.map(row));
  return paged(worstFirst(sessions, tone), query, list, { parameter: "sessions" });
}
