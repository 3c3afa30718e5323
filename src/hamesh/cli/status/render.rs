//! The text of `hamesh status`.
//!
//! The default text shows who serves each VIP and whether the next failure is survived, then the
//! problems and the nodes. `--verbose` adds the state of Raft, the leases and the gate.

use crate::cli::output::{BAD, HEADING, PLAIN, WARNING, health_style, paint, severity_style};
use crate::cli::table::{or_dash, styled_table, yes_no};
use anstyle::Style;
use hamesh_admin::status::report::{
    Availability, ClientState, ClusterFormats, ClusterStatus, Guarantee, Health, NodeState,
    NodeStatus, QuorumObstacle, RackKind, Status, VipStatus,
};
use hamesh_balancer::health::ServiceStatus;
use hamesh_config::VipMode;
use hamesh_model::text::{single_line, summarize_names};
use hamesh_node::checks::bfd::SessionStatus;
use hamesh_node::problem::Problem;
use hamesh_state::command::Role;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The length of each list without `--all`.
const MAX_ROWS: usize = 20;
/// The number of lines that the addresses of one VIP take without `--all`.
const MAX_ADDRESS_LINES: usize = 10;
/// The number of standbys that are named for a VIP. Further ones are only counted.
const MAX_STANDBYS: usize = 2;
/// The number of announcing directors that are named for a VIP. `hamesh explain` lists all.
const MAX_ANNOUNCERS: usize = 4;
/// The number of single points of failure that are named for a VIP.
const MAX_SINGLE_POINTS: usize = 3;
/// The number of lines about holders below the headline. The list of problems has all.
const MAX_IMPAIRED_HOLDERS: usize = 3;

/// How much of the status to show.
#[derive(Clone, Copy, Debug, Default)]
pub struct Detail {
    /// Do not cut long lists to their most urgent entries.
    pub all: bool,
    /// Add the internal state, and the problems that follow from others.
    pub verbose: bool,
}

pub fn render(status: &Status, detail: Detail) -> String {
    let limit = if detail.all { usize::MAX } else { MAX_ROWS };

    let mut vips: Vec<_> = status.vips.iter().collect();
    vips.sort_by_key(|vip| (Reverse(vip.health), vip.single_points_of_failure.is_empty()));
    vips.truncate(limit);

    let mut sections = vec![headline(status) + &impaired_holder_lines(status)];
    if !vips.is_empty() {
        sections.push(
            vip_table(&vips, status.cluster.quorum, detail) + &vip_totals(&status.vips, limit),
        );
    }

    let mut problems = status.problems.clone();
    problems.retain(|problem| detail.verbose || !problem.consequence);
    problems.sort_by_key(|problem| Reverse(problem.severity));
    if !problems.is_empty() {
        sections.push(problem_list(&problems, limit));
    }

    if detail.verbose {
        sections.extend(internal_sections(status, &vips));
    } else {
        sections.push(node_table(status));
    }

    if !status.services.is_empty() {
        sections.push(service_table(&status.services, limit));
    }
    if !status.bfd.is_empty() {
        sections.push(bfd_table(&status.bfd));
    }

    sections.join("\n\n")
}

/// The sections that `--verbose` shows instead of the short table of nodes.
fn internal_sections(status: &Status, vips: &[&VipStatus]) -> Vec<String> {
    let cluster = [
        member_table(status) + &rack_loss_line(&status.cluster),
        raft_line(&status.cluster),
        guarantee_line(&status.cluster),
        format_level_line(status),
    ];
    let mut sections = vec![cluster.join("\n")];

    if status.nodes.iter().any(|node| node.links.len() > 1) {
        sections.push(link_table(&status.nodes));
    }
    if !vips.is_empty() {
        sections.push(lease_table(vips, status.cluster.quorum));
    }
    sections
}

/// The first line: the health, the VIPs that are down, the lack of a quorum, and the node that reports them.
fn headline(status: &Status) -> String {
    let Status { cluster, node, .. } = status;
    let health = paint(
        health_style(status.health).bold(),
        status.health.to_string().to_uppercase(),
    );
    let mut parts = vec![format!("cluster {}: {health}", single_line(&cluster.name))];

    for (availability, state) in [
        (Availability::Down, "DOWN"),
        (Availability::ClientsFailing, "FAILING for clients"),
        (Availability::Unreachable, "not reachable from here"),
    ] {
        let vips = status
            .vips
            .iter()
            .filter(|vip| vip.availability == availability);
        let names: Vec<_> = vips.map(|vip| &vip.name).collect();
        match names[..] {
            [] => {}
            [vip] => parts.push(paint(BAD, format!("{vip} is {state}"))),
            _ => parts.push(paint(BAD, format!("{} VIPs are {state}", names.len()))),
        }
    }

    match cluster.quorum_obstacle {
        None => {}
        Some(QuorumObstacle::LeasePortBlocked) => {
            parts.push(paint(BAD, "no quorum on the lease port"));
        }
        Some(_) => parts.push(paint(BAD, "NO QUORUM")),
    }

    parts.push(format!("seen from {}", single_line(node)));
    parts.join("   ")
}

/// The lines below the headline for the holders that may not serve their clients, such as one with
/// a failing weighted tracker.
fn impaired_holder_lines(status: &Status) -> String {
    let problems = status.problems.iter().filter(|it| it.impairs_service());
    let problems: Vec<_> = problems.collect();

    // The headline names the VIPs that certainly fail.
    let mut impaired = BTreeMap::<_, Vec<_>>::new();
    for vip in status
        .vips
        .iter()
        .filter(|vip| vip.availability == Availability::Served)
    {
        for holder in vip.holders() {
            let mut own = problems
                .iter()
                .filter(|it| it.node.as_ref() == Some(holder));
            if own.any(|problem| problem.concerns(&vip.name)) {
                impaired.entry(holder).or_default().push(vip.name.clone());
            }
        }
    }

    let lines = impaired
        .iter()
        .take(MAX_IMPAIRED_HOLDERS)
        .map(|(node, vips)| {
            let names = summarize_names(vips);
            let line = format!("{node} holds {names}, but may not serve its clients");
            format!("\n{}", paint(WARNING, line))
        });
    lines.collect()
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

/// The short table of members. A guarantee other than the usual one follows it.
fn node_table(status: &Status) -> String {
    let rows = status.nodes.iter().map(|node| {
        let cells = [
            node_label(node, status),
            node.state.to_string(),
            node.role.to_string(),
            node.address.to_string(),
            rack_cell(node),
        ];
        (node_style(node), cells)
    });

    let directors = status
        .nodes
        .iter()
        .filter(|node| node.role == Role::Director);
    let racks: BTreeSet<_> = directors.map(|node| &node.rack).collect();
    let table = if racks.len() > 1 {
        styled_table(["NODE", "STATE", "ROLE", "ADDRESS", "RACK"], rows)
            + &rack_loss_line(&status.cluster)
    } else {
        let rows = rows.map(|(style, [cells @ .., _rack])| (style, cells));
        styled_table(["NODE", "STATE", "ROLE", "ADDRESS"], rows)
    };

    match status.cluster.guarantee {
        Guarantee::Quorum => table,
        Guarantee::PowerFencing | Guarantee::TieBreaker => {
            format!("{table}\n{}", guarantee_line(&status.cluster))
        }
    }
}

fn rack_cell(node: &NodeStatus) -> String {
    match node.rack_kind {
        RackKind::Named | RackKind::Unset => node.rack.clone(),
        RackKind::Subnet => format!("subnet {}", node.rack),
    }
}

/// The line below the members, if the directors are in several racks.
fn rack_loss_line(cluster: &ClusterStatus) -> String {
    let outcome = match cluster.survives_rack_loss {
        None => return String::new(),
        Some(true) if cluster.guarantee == Guarantee::TieBreaker => {
            "survived, unless the tie-breaker fails with it"
        }
        Some(true) => "survived",
        Some(false) => &format!("outage if {} fails", cluster.critical_racks.join(" or ")),
    };
    paint(PLAIN, format!("\nloss of a rack: {outcome}"))
}

/// The full table of members, followed by their notes.
fn member_table(status: &Status) -> String {
    let rows = status.nodes.iter().map(|node| {
        let cells = [
            node_label(node, status),
            node.state.to_string(),
            node.role.to_string(),
            rack_cell(node),
            node.address.to_string(),
            yes_no(node.voter),
            or_dash(node.version.as_ref()),
        ];
        (node_style(node), cells)
    });
    let header = [
        "NODE", "STATE", "ROLE", "RACK", "ADDRESS", "VOTER", "VERSION",
    ];
    let mut text = styled_table(header, rows);

    for node in &status.nodes {
        text += &node_notes(node);
    }

    text
}

/// The name of `node`, with `*` if it is the local one.
fn node_label(node: &NodeStatus, status: &Status) -> String {
    let mark = if node.name == status.node { "*" } else { "" };
    format!("{}{mark}", node.name)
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

fn node_style(node: &NodeStatus) -> Style {
    match node.state {
        NodeState::Up => PLAIN,
        NodeState::Unreachable => BAD,
        NodeState::Fault
        | NodeState::NoLeasePort
        | NodeState::Lagging
        | NodeState::Drained
        | NodeState::Degraded => WARNING,
    }
}

fn raft_line(cluster: &ClusterStatus) -> String {
    format!(
        "Raft: leader {}, term {}, applied index {}, epoch {}",
        cluster.leader.as_deref().unwrap_or("none"),
        cluster.term,
        cluster.applied,
        cluster.epoch
    )
}

/// Names the mechanism that prevents two nodes from serving one VIP.
pub fn guarantee_line(cluster: &ClusterStatus) -> String {
    match cluster.guarantee {
        Guarantee::Quorum => "guarantee: quorum".to_owned(),
        Guarantee::PowerFencing => "guarantee: power fencing".to_owned(),
        Guarantee::TieBreaker => format!("guarantee: tie-breaker {}", or_dash(cluster.tie_breaker)),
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

/// The table that shows who serves each VIP, and what the next failure would do to it.
fn vip_table(vips: &[&VipStatus], has_quorum: bool, detail: Detail) -> String {
    let mut rows = Vec::new();
    for vip in vips {
        let mut addresses = address_lines(vip, detail).into_iter();
        let cells = [
            vip_label(vip),
            or_dash(addresses.next()),
            vip.health.to_string(),
            holder_cell(vip, has_quorum),
            standby_cell(vip, &vip.standbys, has_quorum),
            next_failure_cell(vip),
            clients_cell(vip),
        ];
        rows.push((vip_style(vip), cells));

        for address in addresses {
            let cells = ["", &address, "", "", "", "", ""].map(str::to_owned);
            rows.push((vip_style(vip), cells));
        }
    }

    let header = [
        "VIP",
        "ADDRESS",
        "HEALTH",
        "SERVED BY",
        "STANDBYS",
        "NEXT FAILURE",
        "CLIENTS",
    ];
    styled_table(header, rows.into_iter())
}

/// The lines of the ADDRESS cell: one per address, up to [`MAX_ADDRESS_LINES`].
fn address_lines(vip: &VipStatus, detail: Detail) -> Vec<String> {
    let mut lines: Vec<_> = vip.addresses.iter().map(ToString::to_string).collect();
    if !detail.all && lines.len() > MAX_ADDRESS_LINES {
        let omitted = lines.split_off(MAX_ADDRESS_LINES - 1);
        lines.push(format!("and {} more", omitted.len()));
    }
    lines
}

/// The table of leases and priorities, with the local node's VRRP state and gate.
fn lease_table(vips: &[&VipStatus], has_quorum: bool) -> String {
    let rows = vips.iter().map(|vip| {
        let with_priorities = |nodes: &[String]| -> Vec<_> {
            nodes.iter().map(|node| with_priority(vip, node)).collect()
        };
        let holders = shorten(&with_priorities(vip.holders()), MAX_ANNOUNCERS);

        let cells = [
            vip.name.clone(),
            vip.mode.to_string(),
            holders.unwrap_or_else(|| "none".to_owned()),
            standby_cell(vip, &with_priorities(&vip.standbys), has_quorum),
            or_dash(vip.token),
            vip.state.to_string(),
            vip.gate.to_string(),
        ];
        (vip_style(vip), cells)
    });

    let header = [
        "VIP",
        "MODE",
        "HOLDER",
        "STANDBYS",
        "TOKEN",
        "LOCAL STATE",
        "LOCAL GATE",
    ];
    styled_table(header, rows)
}

/// The lines that count `vips` by health and by holder, if there are more than `limit`. A VIP
/// without a holder counts for `none`.
fn vip_totals(vips: &[VipStatus], limit: usize) -> String {
    if vips.len() <= limit {
        return String::new();
    }

    let unheld = vips
        .iter()
        .filter(|vip| vip.holders().is_empty())
        .map(|_| "none");
    let holders = vips
        .iter()
        .flat_map(VipStatus::holders)
        .map(String::as_str)
        .chain(unheld);

    let omitted = omitted_line(vips.len(), limit, "VIPs");
    let by_health = tally(vips.iter().map(|vip| vip.health));
    let by_holder = tally(holders);
    format!("{omitted}\nVIPs by health: {by_health}\nVIPs by holder: {by_holder}")
}

fn vip_style(vip: &VipStatus) -> Style {
    if vip.health != Health::Ok {
        health_style(vip.health)
    } else if !vip.single_points_of_failure.is_empty() {
        WARNING
    } else {
        PLAIN
    }
}

/// The name of `vip`, with its sync group or an unusual mode.
fn vip_label(vip: &VipStatus) -> String {
    match (&vip.sync, vip.mode) {
        (Some(sync), _) => format!("{} (in {sync})", vip.name),
        (None, VipMode::Vrrp) => vip.name.clone(),
        (None, VipMode::Routed | VipMode::Anycast) => format!("{} ({})", vip.name, vip.mode),
    }
}

/// The SERVED BY cell. Without a quorum, the holder may have changed unnoticed.
fn holder_cell(vip: &VipStatus, has_quorum: bool) -> String {
    if let Some(router) = vip.external_master
        && (vip.holders().is_empty() || vip.served.is_none())
    {
        return format!("{router} (external)");
    }
    let Some(holders) = shorten(vip.holders(), MAX_ANNOUNCERS) else {
        return "none".to_owned();
    };

    match vip.served {
        None => return format!("{holders} (last known)"),
        Some(false) if !has_quorum => return format!("{holders} (not reachable)"),
        Some(false) => return format!("{holders} (not serving)"),
        Some(true) => {}
    }

    match &vip.pinned {
        Some(pinned) if *pinned == holders => format!("{holders} (pinned)"),
        Some(pinned) if vip.mode != VipMode::Anycast => format!("{holders} (moving to {pinned})"),
        Some(_) | None => holders,
    }
}

/// The STANDBYS cell. An anycast VIP needs none.
fn standby_cell(vip: &VipStatus, standbys: &[String], has_quorum: bool) -> String {
    let mut names = standbys.to_vec();
    names.extend(
        vip.other_role
            .iter()
            .map(|name| format!("{name} (other role)")),
    );

    match shorten(&names, MAX_STANDBYS) {
        Some(names) => names,
        None if !has_quorum => "unknown".to_owned(),
        None if vip.mode == VipMode::Anycast => "-".to_owned(),
        None => "none".to_owned(),
    }
}

/// The CLIENTS cell.
fn clients_cell(vip: &VipStatus) -> String {
    let directors = shorten(&vip.clients.tested_by, MAX_STANDBYS).unwrap_or_default();
    match vip.clients.state {
        ClientState::NotTested => "not tested".to_owned(),
        ClientState::Pending => "being tested".to_owned(),
        ClientState::Ok => format!("ok from {directors}"),
        ClientState::Failing => format!("FAILING from {directors}"),
    }
}

/// The NEXT FAILURE cell.
fn next_failure_cell(vip: &VipStatus) -> String {
    let Some(survives) = vip.survives_next_failure else {
        return "-".to_owned();
    };

    match &vip.single_points_of_failure[..] {
        [] if survives => "survived".to_owned(),
        [] if !vip.critical_racks.is_empty() => {
            format!("outage if rack {} fails", vip.critical_racks.join(" or "))
        }
        [] => "doubtful".to_owned(),
        [node] => format!("outage if {node} fails"),
        nodes if nodes.len() > MAX_SINGLE_POINTS => {
            format!("outage if any of {} nodes fails", nodes.len())
        }
        [others @ .., last] => format!("outage if {} or {last} fails", others.join(", ")),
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
/// most servers down, then those with the most drained.
fn service_table(services: &[ServiceStatus], limit: usize) -> String {
    let mut sorted: Vec<_> = services.iter().collect();
    sorted.sort_by_key(|service| {
        let counts = service.server_counts;
        (service.quorum, Reverse((counts.down, counts.drained)))
    });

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
            counts.drained.to_string(),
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
        "SERVICE", "VIP", "LISTEN", "UP", "DOWN", "UNKNOWN", "DRAINED", "QUORUM",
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

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_node::problem::{ProblemCode, Severity};
    use hamesh_testing::status::healthy_trio;

    /// The lines below the header, for a VIP with `count` addresses.
    fn vip_lines(count: u8, detail: Detail) -> Vec<String> {
        let Status { mut vips, .. } = healthy_trio();
        vips[0].addresses = (1..=count).map(|host| [10, 0, 0, host].into()).collect();

        let table = vip_table(&[&vips[0]], true, detail);
        table.lines().skip(1).map(str::to_owned).collect()
    }

    #[test]
    fn first_line_names_a_vip_that_is_down() {
        let mut status = healthy_trio();
        assert!(!headline(&status).contains("DOWN"));

        status.vips[0].availability = Availability::Down;
        assert!(headline(&status).contains("web is DOWN"));

        status.vips[0].availability = Availability::ClientsFailing;
        assert!(headline(&status).contains("web is FAILING for clients"));

        status.vips[0].availability = Availability::Unreachable;
        assert!(headline(&status).contains("web is not reachable from here"));
    }

    #[test]
    fn holder_with_a_failing_tracker_is_named_below_the_headline() {
        let second_line = |node: &str| {
            let mut status: Status = healthy_trio();
            let problem = serde_json::json!({
                "code": ProblemCode::TrackerDown, "severity": "warning", "node": node,
                "vips": ["web"], "fault": false, "message": "script haproxy is down",
                "peers": [], "consequence": false,
            });
            status.problems = vec![serde_json::from_value(problem).unwrap()];
            status.vips[0].survives_next_failure = Some(false);

            let text = render(&status, Detail::default());
            assert!(text.contains("doubtful"), "{text}");
            text.lines().nth(1).unwrap().to_owned()
        };

        assert!(second_line("lb2").contains("lb2 holds web, but may not serve its clients"));
        assert_eq!(second_line("lb1"), "");
    }

    #[test]
    fn problems_are_listed_worst_first_and_otherwise_in_the_daemons_order() {
        let problem = |severity, message: &str| Problem {
            severity,
            ..Problem::new(ProblemCode::HostSetting, message.to_owned())
        };
        let mut status: Status = healthy_trio();
        status.problems = vec![
            problem(Severity::Info, "fourth"),
            problem(Severity::Warning, "second"),
            problem(Severity::Critical, "first"),
            problem(Severity::Warning, "third"),
        ];

        let text = render(&status, Detail::default());
        let (_, list) = text.split_once("PROBLEMS").unwrap();
        let positions = ["first", "second", "third", "fourth"].map(|it| list.find(it).unwrap());
        assert!(positions.is_sorted(), "{text}");
    }

    #[test]
    fn each_address_has_a_line() {
        let lines = vip_lines(2, Detail::default());
        assert!(lines[0].starts_with("web  10.0.0.1  ok"), "{lines:?}");
        assert_eq!(lines[1..], ["     10.0.0.2"]);
    }

    #[test]
    fn long_list_of_addresses_is_cut_unless_all_are_requested() {
        let lines = vip_lines(30, Detail::default());
        assert_eq!(lines[9..], ["     and 21 more"]);

        let all = Detail {
            all: true,
            verbose: false,
        };
        assert_eq!(vip_lines(30, all).len(), 30);
    }
}
