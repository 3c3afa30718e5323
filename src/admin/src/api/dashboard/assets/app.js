// The entry point: selects the page, and draws the header and the banners around it.
//
// A page is `{ requests(route), render(context) }`. `requests` returns the resources to load, by name. The context has
// the route's `name` and `query`, the `status`, the `now` of that status in milliseconds, and the polled `resources`.

import { nodeTime } from "./api.js";
import { configurationPage, revisionPage } from "./configuration.js";
import { detailsPage } from "./details.js";
import { updateDialog } from "./dialog.js";
import { h, render } from "./dom.js";
import { eventsPage } from "./events.js";
import { formatDuration, formatList, formatTime } from "./format.js";
import { LiveData } from "./live.js";
import { overviewPage } from "./overview.js";
import { failsClients, isDown, isUnreachable, mayBeDown } from "./placement.js";
import { currentRoute, href } from "./route.js";
import { hasServices, servicePage, servicesPage } from "./services.js";
import { timelinePage } from "./timeline.js";
import { hasTrackers, trackersPage } from "./trackers.js";
import { hasSeveralVips, vipPage, vipsPage } from "./vips.js";
import { HEALTH, UNKNOWN, badge, icon, note } from "./widgets.js";

/** A tab with `hasContent` is offered only if that function accepts the status. */
const TABS = [
  { path: "", label: "Overview", list: overviewPage },
  { path: "vips", label: "VIPs", list: vipsPage, detail: vipPage, hasContent: hasSeveralVips },
  { path: "timeline", label: "Timeline", list: timelinePage, hasContent: hasSeveralVips },
  { path: "events", label: "Events", list: eventsPage },
  { path: "services", label: "Services", list: servicesPage, detail: servicePage, hasContent: hasServices },
  { path: "trackers", label: "Trackers", list: trackersPage, hasContent: hasTrackers },
  { path: "configuration", label: "Configuration", list: configurationPage, detail: revisionPage },
  { path: "details", label: "Details", list: detailsPage },
];
const CLOCK_INTERVAL_MS = 1000;
/** The most VIPs that one sentence of the banner names. The banner must leave room for the page. */
const MAX_BANNER_VIPS = 10;

const live = new LiveData(draw);
let route, tab, page;

function navigate() {
  const previous = route;
  route = currentRoute();
  tab = TABS.find(({ path }) => path === route.page) ?? TABS[0];
  page = (route.name && tab.detail) || tab.list;
  const isSamePage = previous?.page === route.page && previous?.name === route.name;
  live.watch(page.requests?.(route) ?? {}, { keepData: isSamePage });
  // The status must not be older than the resources beside it.
  if (!isSamePage) live.poll();
  draw();
  if (previous && !isSamePage) {
    scrollTo(0, 0);
    document.querySelector("h1")?.focus({ preventScroll: true });
  }
}

function draw() {
  const { data: status, time: now } = live.status;
  const isStale = status !== null && live.status.isStale;
  const health = status && !isStale ? HEALTH[status.health] : UNKNOWN;
  document.title = status ? `${isStale ? "Stale" : health.label} · ${status.cluster.name} · hamesh` : "hamesh";
  const content = status
    ? page.render({ ...route, status, now, isStale, resources: live.resources })
    : note("Loading…");
  render(
    document.getElementById("app"),
    h("div.top", header(status, health, isStale), h("div", { id: "banner", role: "alert" }, banner(status, isStale))),
    h("main", { key: `${route.page}/${route.name}`, class: isStale && "stale" }, content),
  );
  updateDialog(status, isStale);
}

function header(status, health, isStale) {
  const isOffered = (item) => item === tab || !item.hasContent || (status && item.hasContent(status));
  const links = TABS.filter(isOffered).map((item) =>
    h("a", { key: item.path, href: href([item.path]), "aria-current": item === tab && "page" }, item.label),
  );
  const clusterName = status?.cluster.name !== "hamesh" && status?.cluster.name;
  const freshness = isStale ? `${formatDuration(nodeTime() - live.status.time)} old` : "live";
  return h(
    "header",
    h("div.brand", h("img", { src: "assets/icon.svg", alt: "" }), h("strong", "hamesh"), clusterName),
    h("nav.tabs", { "aria-label": "Main" }, links),
    status &&
      h("span.source", { title: `hamesh ${status.version}` }, "From ", h("strong", status.node), ` · ${freshness}`),
    h("span", { id: "health", role: "status" }, badge(health)),
  );
}

function banner(status, isStale) {
  const cause = live.status.error?.message ?? (live.status.isSlow ? "slow response" : "no response");
  if (!status) return live.status.error && bannerLine("Cannot load the status.", `Cause: ${cause}. Retrying.`);
  if (isStale) {
    const time = formatTime(live.status.time);
    const advice = "Retrying. The dashboard of another node may be available.";
    return bannerLine("Stale data.", `The last update from ${status.node} was at ${time} (${cause}). ${advice}`);
  }

  return outageBanner(status);
}

/** Names the VIPs that are or may be down. Returns null if there are none, and this node has a quorum. */
function outageBanner(status) {
  const { node, cluster, vips } = status;
  const down = vips.filter(isDown);
  const failing = vips.filter(failsClients);
  const unreachable = vips.filter(isUnreachable);
  // With a quorum, a VIP is unknown only for a moment after a start.
  const unknown = cluster.quorum ? [] : vips.filter(mayBeDown);

  const names = (some) => formatList(some.map((vip) => vip.name), MAX_BANNER_VIPS);
  const findings = [
    down.length > 0 && `No node serves ${names(down)}.`,
    failing.length > 0 && `The client check fails for ${names(failing)}.`,
    unreachable.length > 0 && `${node} cannot reach ${names(unreachable)}.`,
    unknown.length > 0 && `${names(unknown)} may be down.`,
  ].filter(Boolean);
  if (findings.length === 0) return cluster.quorum ? null : bannerLine(`${node} has no quorum.`);

  const isUncertain = unreachable.length + unknown.length > 0;
  const consequence = isUncertain ? ", and may be cut off. Open the dashboard of another node" : "";
  const isShortened = [down, failing, unreachable, unknown].some((some) => some.length > MAX_BANNER_VIPS);
  return bannerLine(findings.join(" "), [
    !cluster.quorum && `${node} has no quorum${consequence}. `,
    isShortened && h("a", { href: href(["vips"]) }, "Show all VIPs"),
  ]);
}

function bannerLine(title, text) {
  return h("p.banner", icon("critical"), h("span", h("strong", title), " ", text));
}

addEventListener("hashchange", navigate);
// The header counts the age of stale data.
setInterval(() => !document.hidden && live.status.isStale && draw(), CLOCK_INTERVAL_MS);
navigate();
