//! The text of `hamesh status`.
//!
//! Long reasons go below the tables, so that the tables fit a terminal.

use crate::cli::output::{BAD, HEADING, PLAIN, WARNING, health_style, paint, severity_style};
use crate::cli::table::{or_dash, styled_table, yes_no};
use anstyle::Style;
use hamesh_config::VipMode;
use hamesh_node::admin::status::problem_kind::NO_LEASE_QUORUM;
use hamesh_node::admin::status::report::{
    ClusterFormats, ClusterStatus, Guarantee, Health, NodeStatus, Status, VipStatus,
};
use hamesh_node::checks::bfd::SessionStatus;
use hamesh_node::checks::health::ServiceStatus;
use hamesh_node::cluster::history::Problem;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The length of each list without `--all`.
const MAX_ROWS: usize = 20;
/// The number of standbys that are named for a VIP. Further ones are only counted.
const MAX_STANDBYS: usize = 2;
/// The number of announcing directors that are named for a VIP. `hamesh explain` lists all.
const MAX_ANNOUNCERS: usize = 4;

/// Formats `status`. Unless `all` is set, long lists are cut to their most urgent entries.
pub fn render(status: &Status, all: bool) -> String {
    let limit = if all { usize::MAX } else { MAX_ROWS };

    let mut sections = vec![headline(status)];
    if !status.problems.is_empty() {
        sections.push(problem_list(&status.problems, limit));
    }

    let cluster = [
        node_table(&status.nodes, &status.node),
        guarantee_line(&status.cluster),
        format_level_line(status),
    ];
    sections.push(cluster.join("\n"));

    if status.nodes.iter().any(|node| node.links.len() > 1) {
        sections.push(link_table(&status.nodes));
    }
    if !status.vips.is_empty() {
        sections.push(vip_tables(&status.vips, status.cluster.quorum, limit));
    }
    if !status.services.is_empty() {
        sections.push(service_table(&status.services, limit));
    }
    if !status.bfd.is_empty() {
        sections.push(bfd_table(&status.bfd));
    }

    sections.join("\n\n")
}

/// The first line: the health, the quorum, the leader, and the node that reports them.
fn headline(status: &Status) -> String {
    let Status { cluster, node, .. } = status;
    let health = paint(
        health_style(status.health).bold(),
        status.health.to_string().to_uppercase(),
    );

    let is_blocked =
        |problem: &Problem| problem.code == NO_LEASE_QUORUM && problem.node.as_ref() == Some(node);
    let quorum = if !cluster.quorum {
        paint(BAD, "NO QUORUM")
    } else if status.problems.iter().any(is_blocked) {
        paint(BAD, "no quorum on the lease port")
    } else {
        "quorum".to_owned()
    };

    let leader = cluster.leader.as_deref().unwrap_or("none");
    let mode = if status.guard { " (guard mode)" } else { "" };
    format!(
        "cluster {}: {health}   {quorum}   leader {leader}   seen from {node}{mode}",
        cluster.name
    )
}

/// Returns the line that stands for the items beyond `limit`.
fn omitted_line(total: usize, limit: usize, noun: &str) -> String {
    match total.saturating_sub(limit) {
        0 => String::new(),
        count => format!("\n... and {count} more {noun}; --all lists them"),
    }
}

/// Lists the first `limit` problems under a heading.
pub fn problem_list(problems: &[Problem], limit: usize) -> String {
    let lines = problems.iter().take(limit).map(|problem| {
        let severity = paint(
            severity_style(problem.severity),
            format!("{:8}", problem.severity.to_string()),
        );
        format!("\n{severity}  {}", paint(PLAIN, problem))
    });
    let lines: String = lines.collect();

    let rest = omitted_line(problems.len(), limit, "problems");
    format!("{}{lines}{rest}", paint(HEADING, "PROBLEMS"))
}

/// The table of members, followed by their notes. The `local` node is marked with `*`.
fn node_table(nodes: &[NodeStatus], local: &str) -> String {
    let rows = nodes.iter().map(|node| {
        let (style, state) = node_state(node);
        let cells = [
            format!("{}{}", node.name, if node.name == local { "*" } else { "" }),
            state.to_owned(),
            node.role.to_string(),
            node.rack.clone(),
            node.address.to_string(),
            yes_no(node.voter),
            or_dash(node.version.as_ref()),
        ];
        (style, cells)
    });
    let mut text = styled_table(
        [
            "NODE", "STATE", "ROLE", "RACK", "ADDRESS", "VOTER", "VERSION",
        ],
        rows,
    );

    for node in nodes {
        text += &node_notes(node);
    }

    text
}

/// The lines below the table that explain why `node` is unreachable, not a voter, or in FAULT.
fn node_notes(node: &NodeStatus) -> String {
    let mut text = String::new();
    let subject = if node.reachable {
        "not a voter"
    } else {
        "unreachable"
    };
    if let Some(reason) = &node.reason {
        text += &paint(PLAIN, format!("\n{}: {subject}, {reason}", node.name));
    }

    if let [first, others @ ..] = &node.faults[..] {
        let more = if others.is_empty() {
            String::new()
        } else {
            format!(" (and {} more)", others.len())
        };
        text += &paint(PLAIN, format!("\n{}: FAULT, {first}{more}", node.name));
    }

    text
}

/// The style of the row of `node`, and its most serious condition for the STATE column.
fn node_state(node: &NodeStatus) -> (Style, &'static str) {
    if !node.reachable {
        (BAD, "unreachable")
    } else if !node.faults.is_empty() {
        (WARNING, "FAULT")
    } else if !node.lease_port_reachable {
        (WARNING, "no lease port")
    } else if node.lagging {
        (WARNING, "lagging")
    } else if node.drained {
        (WARNING, "drained")
    } else {
        (PLAIN, "up")
    }
}

/// States what prevents two nodes from serving one VIP.
pub fn guarantee_line(cluster: &ClusterStatus) -> String {
    match cluster.guarantee {
        Guarantee::Quorum => "guarantee: quorum (never two owners)".to_owned(),
        Guarantee::PowerFencing => "guarantee: power fencing (never two owners)".to_owned(),
        Guarantee::TieBreaker => format!(
            "guarantee: tie-breaker {} (one owner, unless it answers in both halves of a split \
             LAN)",
            or_dash(cluster.tie_breaker)
        ),
    }
}

/// States the cluster's format level, and the versions of the formats in use.
fn format_level_line(status: &Status) -> String {
    let ClusterFormats {
        level,
        log,
        lease_record,
    } = status.cluster.formats;
    let versions: BTreeSet<_> = status
        .nodes
        .iter()
        .filter_map(|node| Some(node.formats.as_ref()?.wire))
        .collect();
    let versions: Vec<_> = versions.iter().map(u8::to_string).collect();
    let wire = versions.join(" and ");

    format!("format level {level}: log {log}, lease record {lease_record}, wire {wire}")
}

/// The table of the redundant links to each peer.
fn link_table(nodes: &[NodeStatus]) -> String {
    let rows = nodes.iter().flat_map(|node| {
        node.links.iter().zip(1_usize..).map(|(link, number)| {
            let (style, state) = if link.up {
                (PLAIN, "up")
            } else {
                (BAD, "down")
            };
            let cells = [
                node.name.clone(),
                number.to_string(),
                link.address.clone(),
                state.to_owned(),
            ];
            (style, cells)
        })
    });
    styled_table(["PEER", "LINK", "ADDRESS", "STATE"], rows)
}

/// One table for the VRRP VIPs, and one for those that are announced as host routes.
///
/// Only the `limit` least healthy VIPs are listed. If there are more, all are counted below.
fn vip_tables(vips: &[VipStatus], quorum: bool, limit: usize) -> String {
    let mut sorted: Vec<_> = vips.iter().collect();
    sorted.sort_by_key(|vip| Reverse(vip.health));
    let (vrrp, routed): (Vec<_>, Vec<_>) = sorted
        .into_iter()
        .take(limit)
        .partition(|vip| vip.mode == VipMode::Vrrp);

    let mut tables = Vec::new();
    if !vrrp.is_empty() {
        tables.push(vrrp_table(&vrrp, quorum));
    }
    if !routed.is_empty() {
        tables.push(routed_table(&routed, quorum));
    }

    let mut text = tables.join("\n\n");
    if vips.len() > limit {
        text += &omitted_line(vips.len(), limit, "VIPs");
        text += &vip_totals(vips);
    }

    text
}

/// The lines that count `vips` by health and by holder. A VIP without a holder counts for `none`.
fn vip_totals(vips: &[VipStatus]) -> String {
    let unheld = vips
        .iter()
        .filter(|vip| vip.holders().is_empty())
        .map(|_| "none");
    let holders = vips
        .iter()
        .flat_map(VipStatus::holders)
        .map(String::as_str)
        .chain(unheld);

    let by_health = tally(vips.iter().map(|vip| vip.health));
    let by_holder = tally(holders);
    format!("\nVIPs by health: {by_health}\nVIPs by holder: {by_holder}")
}

fn vrrp_table(vips: &[&VipStatus], quorum: bool) -> String {
    let rows = vips
        .iter()
        .map(|vip| (vip_style(vip), vip_cells(vip, quorum)));
    let header = [
        "VIP", "ADDRESS", "HEALTH", "HOLDER", "STANDBYS", "TOKEN", "STATE", "GATE",
    ];
    styled_table(header, rows)
}

fn routed_table(vips: &[&VipStatus], quorum: bool) -> String {
    let rows = vips.iter().map(|vip| {
        let [name, address, health, holder, standbys, token, state, gate] = vip_cells(vip, quorum);
        let mode = vip.mode.to_string();
        let cells = [
            name, address, mode, health, holder, standbys, token, state, gate,
        ];
        (vip_style(vip), cells)
    });

    let header = [
        "VIP",
        "ADDRESS",
        "MODE",
        "HEALTH",
        "ANNOUNCED BY",
        "STANDBYS",
        "TOKEN",
        "STATE",
        "GATE",
    ];
    styled_table(header, rows)
}

fn vip_style(vip: &VipStatus) -> Style {
    if vip.health == Health::Ok {
        PLAIN
    } else {
        health_style(vip.health)
    }
}

/// The cells of `vip`, in the order of the columns of [`vrrp_table`].
fn vip_cells(vip: &VipStatus, quorum: bool) -> [String; 8] {
    let name = match &vip.sync {
        Some(sync) => format!("{} (in {sync})", vip.name),
        None => vip.name.clone(),
    };
    let standbys: Vec<_> = vip
        .standbys
        .iter()
        .map(|node| with_priority(vip, node))
        .collect();
    let no_standby = if vip.mode == VipMode::Anycast {
        "-"
    } else {
        "none"
    };

    [
        name,
        shorten(&vip.addresses, 1).unwrap_or_else(|| "-".to_owned()),
        vip.health.to_string(),
        holder_cell(vip, quorum),
        shorten(&standbys, MAX_STANDBYS).unwrap_or_else(|| no_standby.to_owned()),
        or_dash(vip.token),
        vip.state.to_string(),
        vip.gate.to_string(),
    ]
}

/// The HOLDER cell. Without a `quorum`, the holder may have changed unnoticed.
fn holder_cell(vip: &VipStatus, quorum: bool) -> String {
    let Some(holders) = shorten(vip.holders(), MAX_ANNOUNCERS) else {
        return match vip.external_master {
            Some(router) => format!("{router} (external)"),
            None => "none".to_owned(),
        };
    };

    if !quorum {
        return format!("{holders} (last known)");
    }
    if vip.mode == VipMode::Anycast {
        return holders;
    }

    match &vip.pinned {
        Some(pinned) if *pinned == holders => format!("{holders} (pinned)"),
        Some(pinned) => format!("{holders} (moving to {pinned})"),
        None => with_priority(vip, &holders),
    }
}

/// Appends the priority of `node` to its name, if it is a candidate for `vip`.
fn with_priority(vip: &VipStatus, node: &str) -> String {
    let candidate = vip
        .candidates
        .iter()
        .find(|candidate| candidate.node == node);
    match candidate {
        Some(candidate) => format!("{node} {}", candidate.priority),
        None => node.to_owned(),
    }
}

/// Lists `shown` items and counts the others, as in `a, b, 3 more`. `None` if there are no items.
fn shorten(items: &[impl ToString], shown: usize) -> Option<String> {
    if items.is_empty() {
        return None;
    }

    let listed: Vec<_> = items.iter().take(shown).map(ToString::to_string).collect();
    let listed = listed.join(", ");
    match items.len().saturating_sub(shown) {
        0 => Some(listed),
        others => Some(format!("{listed}, {others} more")),
    }
}

/// Counts equal values, as in `lb1 500, lb2 499`.
fn tally<T: Ord + std::fmt::Display>(values: impl Iterator<Item = T>) -> String {
    let mut counts: BTreeMap<T, usize> = BTreeMap::new();
    for value in values {
        *counts.entry(value).or_default() += 1;
    }

    let counts: Vec<_> = counts
        .iter()
        .map(|(value, count)| format!("{value} {count}"))
        .collect();
    counts.join(", ")
}

/// The table of the first `limit` services: those without a server quorum, then those with the
/// most servers down.
fn service_table(services: &[ServiceStatus], limit: usize) -> String {
    let mut sorted: Vec<_> = services.iter().collect();
    sorted.sort_by_key(|service| (service.quorum, Reverse(service.server_counts.down)));

    let rows = sorted.into_iter().take(limit).map(|service| {
        let counts = &service.server_counts;
        let listen: Vec<_> = service.listen.split(", ").collect();
        let cells = [
            service.name.clone(),
            or_dash(service.vip.as_ref()),
            shorten(&listen, 1).unwrap_or_default(),
            counts.up.to_string(),
            counts.down.to_string(),
            counts.unknown.to_string(),
            yes_no(service.quorum),
        ];
        let style = if !service.quorum {
            BAD
        } else if counts.down > 0 {
            WARNING
        } else {
            PLAIN
        };
        (style, cells)
    });

    let header = [
        "SERVICE", "VIP", "LISTEN", "UP", "DOWN", "UNKNOWN", "QUORUM",
    ];
    styled_table(header, rows) + &omitted_line(services.len(), limit, "services")
}

fn bfd_table(sessions: &[SessionStatus]) -> String {
    let rows = sessions.iter().map(|session| {
        let cells = [
            session.name.clone(),
            session.neighbour.to_string(),
            session.state.to_string(),
            format!("{} ms", session.detection_ms),
            session.reason.clone().unwrap_or_default(),
        ];
        (PLAIN, cells)
    });
    styled_table(["BFD", "NEIGHBOUR", "STATE", "DETECTION", "REASON"], rows)
}
