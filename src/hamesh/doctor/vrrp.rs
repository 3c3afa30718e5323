//! Checks that the standbys receive the holder's advertisements, and share its subnet.
//!
//! A *survey* collects a report from each node, with a count of the advertisements that each
//! instance has received. The check repeats the survey, and expects the standbys' counts to rise.

use super::finding::{Finding, Outcome, abbreviate, or_ok};
use super::firewall_tool::FirewallTool;
use hamesh_admin::status::report::Status;
use hamesh_admin::status::survey::Survey;
use hamesh_node::cluster::report::InstanceReport;
use hamesh_node::problem::{Problem, ProblemCode};
use hamesh_vrrp::PROTOCOL;
use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

const SURVEY_INTERVAL: Duration = Duration::from_millis(600);
/// Advertisements count as missing after this many intervals, as for VRRP's master down timer.
const MISSED_ADVERTS: u32 = 3;
/// The counters in a report can be this old if the node is overloaded.
const MAX_REPORT_AGE: Duration = Duration::from_secs(1);
/// The longest time to wait for an advertisement. An instance with a longer timeout is skipped,
/// unless an advertisement happens to arrive.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// The path of one instance's advertisements to one standby.
struct AdvertPath<'a> {
    vip: &'a str,
    holder: &'a str,
    standby: &'a str,
    /// The holder's report in the first survey.
    sender: &'a InstanceReport,
    /// The standby's report in the first survey.
    receiver: &'a InstanceReport,
}

impl AdvertPath<'_> {
    /// Compares the `latest` survey with the first, which was taken `elapsed` ago. Returns `None`
    /// if it is too early for a result.
    fn delivery(&self, latest: &Survey, elapsed: Duration) -> Option<Delivery> {
        let instance = |node| latest.report(node)?.instances.get(self.vip);
        let is_still_holder = instance(self.holder).is_some_and(|sender| sender.master);
        let receiver = match instance(self.standby) {
            Some(receiver) if is_still_holder => receiver,
            Some(_) | None => {
                let reason = "the holder or the standby changed during the test";
                return Some(Delivery::Unknown(reason));
            }
        };

        let timeout =
            Duration::from_millis(self.sender.interval_ms) * MISSED_ADVERTS + MAX_REPORT_AGE;
        if receiver.received != self.receiver.received {
            Some(Delivery::Received)
        } else if elapsed >= timeout {
            let reason = receiver.discarded.clone();
            Some(reason.map_or(Delivery::Missing, Delivery::Discarded))
        } else if elapsed >= MAX_WAIT {
            Some(Delivery::Unknown(
                "the advertisement interval is too long for this test",
            ))
        } else {
            None
        }
    }

    /// Returns the problem with `code` that the standby has for the VIP.
    fn find_problem<'s>(&self, status: &'s Status, code: &ProblemCode) -> Option<&'s Problem> {
        status.problems.iter().find(|problem| {
            problem.code == *code
                && problem.node.as_deref() == Some(self.standby)
                && problem.concerns(self.vip)
        })
    }

    /// Whether the VIP is in the subnet of only one of the two nodes. A VIP outside both is routed
    /// in some other way.
    fn crosses_subnets(&self) -> bool {
        let holder_subnets = &self.sender.subnets;
        let standby_subnets = &self.receiver.subnets;

        self.sender.vip_in_subnet != self.receiver.vip_in_subnet
            && !holder_subnets.is_empty()
            && !standby_subnets.is_empty()
            && !holder_subnets
                .iter()
                .any(|subnet| standby_subnets.contains(subnet))
    }

    /// The finding for `delivery` on this path, or `None` if all is well. `vips` names the
    /// instances that the finding covers.
    fn diagnose(&self, delivery: &Delivery, vips: &str) -> Option<Finding> {
        let Self {
            holder,
            standby,
            sender,
            receiver,
            ..
        } = self;

        let missing = format!(
            "{standby} receives no advertisements from {holder} on {} ({vips})",
            receiver.interface
        );
        let subnets = format!(
            "{holder} is in {} and {standby} in {}",
            abbreviate(&sender.subnets),
            abbreviate(&receiver.subnets)
        );
        let same_lan = "Connect all nodes that can hold a VIP to its LAN, or remove the others \
                        from its `priority`";

        Some(match delivery {
            // Multicast advertisements do not cross a router, so their arrival proves a shared LAN.
            Delivery::Received if self.crosses_subnets() && sender.unicast => Finding::warning(
                format!("{subnets}, so clients may reach {vips} on only one of them"),
                format!("{same_lan}, unless a notify script moves the VIP's route"),
            ),
            Delivery::Received => return None,
            Delivery::Missing if self.crosses_subnets() => {
                Finding::failed(format!("{missing}: {subnets}"), same_lan)
            }
            Delivery::Missing => self.network_failure(missing),
            Delivery::Discarded(reason) => Finding::failed(
                format!("{standby} discards the advertisements for {vips} {reason}"),
                format!(
                    "Make the VRRP settings and passwords equal on {holder} and {standby}, \
                     and reload both"
                ),
            ),
            Delivery::Unknown(reason) => {
                Finding::skipped(format!("{holder} to {standby} ({vips}): {reason}"))
            }
        })
    }

    /// The finding for advertisements that are lost although the subnets do not explain it.
    fn network_failure(&self, message: String) -> Finding {
        let Self {
            holder,
            standby,
            sender,
            ..
        } = self;
        let protocol = if sender.ah {
            libc::IPPROTO_AH
        } else {
            i32::from(PROTOCOL)
        };
        let network = if sender.unicast {
            format!("that `unicast.peers` on {holder} lists {standby}")
        } else {
            "that both are in one VLAN that passes multicast".to_owned()
        };

        // firewalld passes all output.
        let tool = FirewallTool::detect();
        let output_rule = match tool {
            FirewallTool::Nftables => {
                format!("With nftables, add the rule below to the chain `output` on {holder}. ")
            }
            FirewallTool::Firewalld => String::new(),
        };

        let fix = format!(
            "Check {network}. Allow IP protocol {protocol} out of {holder} and into {standby}. \
             {output_rule}On {standby}, run"
        );
        Finding::failed(message, fix).with_command(tool.accept_protocol(protocol))
    }
}

/// The result for one [`AdvertPath`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Delivery {
    Received,
    Missing,
    /// The standby rejects the advertisements for this reason.
    Discarded(String),
    /// The path cannot be tested for this reason.
    Unknown(&'static str),
}

/// Groups the paths that share a finding: those between the same nodes, on the same interface, and
/// with the same result.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FindingKey<'a> {
    holder: &'a str,
    standby: &'a str,
    interface: &'a str,
    crosses_subnets: bool,
    delivery: &'a Delivery,
}

/// Repeats the survey until each standby has received an advertisement since `first`, or has missed
/// [`MISSED_ADVERTS`].
pub fn check(
    status: &Status,
    first: &Survey,
    survey: impl Fn() -> Result<Survey, String>,
) -> Vec<Finding> {
    let paths = list_paths(first);
    if paths.is_empty() {
        return vec![Finding::skipped(
            "no VRRP VIP has both a holder and a standby",
        )];
    }

    // A standby with another VRID ignores the advertisements, so its counter proves nothing.
    let mut findings = Vec::new();
    let mut pending = Vec::new();
    let mut results = Vec::new();
    for path in paths {
        if let Some(problem) = path.find_problem(status, &ProblemCode::ConfigDrift) {
            findings.push(Finding::of_problem(Outcome::Failed, problem));
        } else if path.find_problem(status, &ProblemCode::OtherRole).is_some() {
            let reason = "a director in another role ignores advertisements";
            results.push((path, Delivery::Unknown(reason)));
        } else {
            pending.push(path);
        }
    }

    let start = Instant::now();
    while !pending.is_empty() {
        sleep(SURVEY_INTERVAL);
        let elapsed = start.elapsed();
        let latest = match survey() {
            Ok(latest) => latest,
            Err(error) => return vec![Finding::skipped(error)],
        };

        for path in std::mem::take(&mut pending) {
            match path.delivery(&latest, elapsed) {
                Some(delivery) => results.push((path, delivery)),
                None => pending.push(path),
            }
        }
    }

    findings.extend(diagnose_paths(&results));
    or_ok(
        findings,
        "every standby receives its holder's advertisements",
    )
}

fn diagnose_paths(results: &[(AdvertPath<'_>, Delivery)]) -> Vec<Finding> {
    let mut groups: BTreeMap<_, Vec<&AdvertPath<'_>>> = BTreeMap::new();
    for (path, delivery) in results {
        let key = FindingKey {
            holder: path.holder,
            standby: path.standby,
            interface: &path.receiver.interface,
            crosses_subnets: path.crosses_subnets(),
            delivery,
        };
        groups.entry(key).or_default().push(path);
    }

    let mut findings = Vec::new();
    for (key, paths) in groups {
        let vips = abbreviate(paths.iter().map(|path| path.vip));
        findings.extend(paths[0].diagnose(key.delivery, &vips));
    }

    findings
}

/// Pairs each MASTER in `survey` with every node that has the same instance and is not MASTER.
fn list_paths(survey: &Survey) -> Vec<AdvertPath<'_>> {
    let mut paths = Vec::new();
    for (holder, report) in survey.reports() {
        for (vip, sender) in &report.instances {
            if !sender.master {
                continue;
            }

            for (standby, report) in survey.reports() {
                if let Some(receiver) = report.instances.get(vip)
                    && !receiver.master
                {
                    paths.push(AdvertPath {
                        vip,
                        holder,
                        standby,
                        sender,
                        receiver,
                    });
                }
            }
        }
    }

    paths
}
