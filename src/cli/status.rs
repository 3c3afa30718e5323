//! `hamesh status`.

use super::exit::{ErrorCode, Failure};
use super::options::QueryOptions;
use super::table::{new_table, or_dash, yes_no};
use crate::api::status::{CandidateStatus, NodeStatus, Status, VipStatus};
use crate::bfd::SessionStatus;
use comfy_table::Table;
use std::process::ExitCode;

pub fn run(options: &QueryOptions) -> Result<ExitCode, Failure> {
    let status = options.daemon.client()?.status()?;
    if options.json {
        println!("{}", serde_json::to_string_pretty(&status)?);
    } else {
        print_status(&status);
    }
    Ok(if status.cluster.quorum { ExitCode::SUCCESS } else { ExitCode::from(ErrorCode::NoQuorum as u8) })
}

fn print_status(status: &Status) {
    let Status { cluster, node, .. } = status;
    let quorum = if cluster.quorum { "quorum" } else { "NO QUORUM" };
    let leader = cluster.leader.as_deref().unwrap_or("none");
    let mode = if status.guard { " (guard mode)" } else { "" };
    println!("cluster {}   {quorum}   leader {leader}   term {}   seen from {node}{mode}", cluster.name, cluster.term);
    println!("\n{}\n\n{}", node_table(&status.nodes, node), vip_table(&status.vips));
    if !status.bfd.is_empty() {
        println!("\n{}", bfd_table(&status.bfd));
    }
    if !status.warnings.is_empty() {
        println!("\nWARNINGS\n  {}", status.warnings.join("\n  "));
    }
}

fn node_table(nodes: &[NodeStatus], local: &str) -> Table {
    let mut table = new_table(["NODE", "ROLE", "RACK", "ADDRESS", "REACHABLE", "VOTER", "VERSION", "INTERFACES", ""]);
    for node in nodes {
        table.add_row([
            format!("{}{}", node.name, if node.name == local { "*" } else { "" }),
            node.role.to_string(),
            node.rack.clone(),
            node.address.to_string(),
            yes_no(node.reachable),
            yes_no(node.voter),
            or_dash(node.version.as_ref()),
            if node.interfaces.is_empty() { "-".to_owned() } else { node.interfaces.join(", ") },
            node.reason.clone().unwrap_or_default(),
        ]);
    }
    table
}

fn vip_table(vips: &[VipStatus]) -> Table {
    let mut table = new_table(["VIP", "ADDRESSES", "VRID", "HOLDER", "TOKEN", "LEASE", "STATE", "GATE", "CANDIDATES"]);
    for vip in vips {
        table.add_row([
            vip.sync.as_ref().map_or_else(|| vip.name.clone(), |sync| format!("{} (in {sync})", vip.name)),
            Vec::from_iter(vip.addresses.iter().map(ToString::to_string)).join(" "),
            or_dash(vip.vrid),
            match (&vip.holder, &vip.pinned) {
                (Some(holder), Some(pinned)) if holder == pinned => format!("{holder} (pinned)"),
                (Some(holder), Some(pinned)) => format!("{holder} (moving to {pinned})"),
                (Some(holder), None) => holder.clone(),
                (None, _) => "none".to_owned(),
            },
            or_dash(vip.token),
            or_dash(vip.lease_remaining_ms.map(|ms| format!("{ms} ms"))),
            vip.state.to_string(),
            format!("{}{}", vip.gate, if vip.unfenced { ", NO LEASE" } else { "" }),
            Vec::from_iter(vip.candidates.iter().map(format_candidate)).join(", "),
        ]);
    }
    table
}

fn format_candidate(candidate: &CandidateStatus) -> String {
    let reason = candidate.ineligible_reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
    let hold_down = match candidate.hold_down_ms.div_ceil(1000) {
        0 => String::new(),
        seconds => format!(" (hold-down {seconds} s after {} losses)", candidate.losses),
    };
    format!("{} {}{reason}{hold_down}", candidate.node, candidate.priority)
}

fn bfd_table(sessions: &[SessionStatus]) -> Table {
    let mut table = new_table(["BFD", "NEIGHBOUR", "STATE", "DETECTION", ""]);
    for session in sessions {
        table.add_row([
            session.name.clone(),
            session.neighbour.to_string(),
            session.state.to_string(),
            format!("{} ms", session.detection_ms),
            session.reason.clone().unwrap_or_default(),
        ]);
    }
    table
}
