//! Whether the standbys receive the holder's advertisements, and share its subnet.

use super::finding::{Finding, abbreviate, or_ok};
use crate::api::survey::Survey;
use crate::cluster::report::InstanceReport;
use crate::vrrp::PROTOCOL;
use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

const SURVEY_INTERVAL: Duration = Duration::from_millis(600);
/// As for VRRP's master down timer.
const MISSED_ADVERTS: u32 = 3;
/// The counters in a report can be this old if the node is overloaded.
const MAX_REPORT_AGE: Duration = Duration::from_secs(1);
/// Instances with longer advertisement intervals are skipped, unless an advertisement happens to
/// arrive.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// The path of one instance's advertisements to one standby.
struct AdvertPath<'a> {
    vip: &'a str,
    holder: &'a str,
    standby: &'a str,
    sender: &'a InstanceReport,
    receiver: &'a InstanceReport,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Delivery {
    Received,
    Missing,
    Discarded(String),
    Unknown(&'static str),
}

/// Repeats the survey until each standby has received an advertisement since `first`, or has missed
/// three.
pub fn check(first: &Survey, survey: impl Fn() -> Result<Survey, String>) -> Vec<Finding> {
    let (mut pending, mut results) = (list_paths(first), Vec::new());
    if pending.is_empty() {
        return vec![Finding::skipped(
            "no VRRP VIP has both a holder and a standby",
        )];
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

    // One finding covers all instances between the same two interfaces.
    let mut groups: BTreeMap<_, Vec<&AdvertPath<'_>>> = BTreeMap::new();
    for (path, delivery) in &results {
        let key = (
            path.holder,
            path.standby,
            &path.receiver.interface,
            path.crosses_subnets(),
            delivery,
        );
        groups.entry(key).or_default().push(path);
    }
    let findings = groups.into_iter().filter_map(|((.., delivery), paths)| {
        paths[0].diagnose(delivery, &abbreviate(paths.iter().map(|path| path.vip)))
    });
    or_ok(
        findings.collect(),
        "every standby receives its holder's advertisements",
    )
}

fn list_paths(survey: &Survey) -> Vec<AdvertPath<'_>> {
    let mut paths = Vec::new();
    for (holder, report) in survey.reports() {
        for (vip, sender) in report
            .instances
            .iter()
            .filter(|(_, instance)| instance.master)
        {
            paths.extend(survey.reports().filter_map(|(standby, report)| {
                let receiver = report
                    .instances
                    .get(vip)
                    .filter(|instance| !instance.master)?;
                Some(AdvertPath {
                    vip,
                    holder,
                    standby,
                    sender,
                    receiver,
                })
            }));
        }
    }
    paths
}

impl AdvertPath<'_> {
    /// Returns `None` if it is too early for a result.
    fn delivery(&self, latest: &Survey, elapsed: Duration) -> Option<Delivery> {
        let instance = |node| latest.report(node)?.instances.get(self.vip);
        let (Some(_), Some(receiver)) = (
            instance(self.holder).filter(|sender| sender.master),
            instance(self.standby),
        ) else {
            return Some(Delivery::Unknown(
                "the holder or the standby changed during the test",
            ));
        };
        let timeout =
            Duration::from_millis(self.sender.interval_ms) * MISSED_ADVERTS + MAX_REPORT_AGE;
        if receiver.received.is_none() {
            Some(Delivery::Unknown(
                "a guard cannot observe advertisements on keepalived's virtual MAC interface",
            ))
        } else if receiver.received != self.receiver.received {
            Some(Delivery::Received)
        } else if elapsed >= timeout {
            Some(
                receiver
                    .discarded
                    .clone()
                    .map_or(Delivery::Missing, Delivery::Discarded),
            )
        } else {
            (elapsed >= MAX_WAIT).then_some(Delivery::Unknown(
                "the advertisement interval is too long for this test",
            ))
        }
    }

    /// Whether the VIP is in the subnet of only one of the two nodes. A VIP outside both is routed
    /// in some other way.
    fn crosses_subnets(&self) -> bool {
        let (ours, theirs) = (&self.sender.subnets, &self.receiver.subnets);
        self.sender.vip_in_subnet != self.receiver.vip_in_subnet
            && !ours.is_empty()
            && !theirs.is_empty()
            && !ours.iter().any(|subnet| theirs.contains(subnet))
    }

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
        let same_lan = "Connect all nodes that can hold a VIP to its LAN, or remove the others from its `priority`";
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
            Delivery::Missing => {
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
                let fix = format!(
                    "Check {network}. Allow IP protocol {protocol} out of {holder} and into {standby}. With nftables, \
                     on {standby}"
                );
                Finding::failed(missing, fix).with_command(format!(
                    "nft insert rule inet filter input meta l4proto {protocol} accept"
                ))
            }
            Delivery::Discarded(reason) => Finding::failed(
                format!("{standby} discards the advertisements for {vips} {reason}"),
                format!(
                    "Make the VRRP settings and passwords equal on {holder} and {standby}, and reload both"
                ),
            ),
            Delivery::Unknown(reason) => {
                Finding::skipped(format!("{holder} to {standby} ({vips}): {reason}"))
            }
        })
    }
}
