// The internal state that `hamesh status --verbose` prints, and the problems that are consequences of others.

import { h } from "./dom.js";
import { formatNumber } from "./format.js";
import { problemSection } from "./problems.js";
import { facts, matchesSearch, pageTitle, paged, searchBox, section, table, tag, vipLink } from "./widgets.js";

const GUARANTEES = { quorum: "quorum", power_fencing: "power fencing", tie_breaker: "tie-breaker" };

export const detailsPage = {
  render({ status, query }) {
    const vips = status.vips.filter((vip) => matchesSearch(query, [vip.name, vip.sync, ...vip.addresses]));
    return [
      pageTitle("Details"),
      section("cluster", "Cluster", null, clusterFacts(status)),
      problemSection(status.problems, query, "Problems and their consequences"),
      section("members", "Nodes", null, memberTable(status)),
      section(
        "leases",
        "Leases",
        searchBox(query, "Search name or address"),
        paged(vips, query, (page) => leaseTable(page, status)),
      ),
    ];
  },
};

function clusterFacts({ cluster, nodes }) {
  const voters = nodes.filter((node) => node.voter);
  const reachable = voters.filter((node) => node.lease_port_reachable).length;
  const margin = cluster.failure_margin === null ? "too few are in service" : `${cluster.failure_margin} more may fail`;
  const { level, log, lease_record: leaseRecord } = cluster.formats;
  return facts([
    ["Name", cluster.name],
    ["Quorum", cluster.quorum_obstacle ? h("span.bad", `no: ${words(cluster.quorum_obstacle)}`) : "yes"],
    ["Voters", `${reachable} of ${voters.length} reachable, ${margin}`],
    ["Guarantee", GUARANTEES[cluster.guarantee]],
    cluster.pair && ["State in the pair", words(cluster.pair)],
    cluster.tie_breaker && ["Tie-breaker", h("span.mono", cluster.tie_breaker)],
    ["Raft leader", cluster.leader ?? h("span.bad", "none")],
    ["Raft term", formatNumber(cluster.term)],
    ["Applied log entry", formatNumber(cluster.applied)],
    ["Format level", `${level} (log ${log}, lease record ${leaseRecord})`],
    ["Epoch", cluster.epoch],
    ["ID", h("span.mono", cluster.id)],
  ]);
}

/** "no_leader" becomes "no leader". */
function words(identifier) {
  return identifier.replaceAll("_", " ");
}

function memberTable(status) {
  const link = ({ address, up }) => h("p", h("span.mono", address), " is ", up ? "up" : h("span.bad", "down"));
  const row = (node) =>
    h(
      "tr",
      { key: node.name },
      h("th", { scope: "row" }, node.name),
      h("td", raftRole(node, status.cluster), node.lagging && tag("lagging")),
      h("td", node.rack),
      h("td", node.version ?? "–"),
      h("td", node.formats ? `${node.formats.oldest_level} to ${node.formats.newest_level}` : "–"),
      h("td", node.lease_port_reachable ? "reachable" : h("span.bad", "unreachable")),
      h("td", node.name === status.node ? "this node" : node.links.map(link)),
      h("td.wide.message", node.reason),
    );
  const headers = ["Node", "Raft role", "Rack", "Version", "Format levels", "Lease port", "Links", "Note"];
  return table(headers, status.nodes.map(row), "This node has not received the list of members yet.");
}

function raftRole(node, cluster) {
  if (node.name === cluster.leader) return "leader";
  return node.voter ? "voter" : "non-voter";
}

function leaseTable(vips, status) {
  const priority = ({ node, priority }) => `${node} ${priority}`;
  const row = (vip) =>
    h(
      "tr",
      { key: vip.name },
      h("th", { scope: "row" }, vipLink(vip.name)),
      h("td", vip.mode, vip.vrid !== null && `, VRID ${vip.vrid}`),
      h("td", vip.candidates.map(priority).join(", ") || "–"),
      h("td", vip.token ?? "–"),
      h("td", vip.state),
      h("td", vip.gate),
      h("td", vip.lease_remaining_ms === null ? "–" : `${formatNumber(vip.lease_remaining_ms)} ms left`),
    );
  const local = ["State", "Gate", "Lease"].map((header) => `${header} on ${status.node}`);
  return table(["VIP", "Mode", "Priorities", "Fencing token", ...local], vips.map(row), "No VIP to show.");
}
