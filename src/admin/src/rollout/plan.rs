//! Combines the directors' checks of a text into a forecast for the cluster, without I/O.

use super::check::describe_change;
use crate::assessment::Outages;
use crate::assessment::outages::{
    describe_address_user, describe_dropped, describe_failing_service, describe_interruptions,
};
use hamesh_config::finding::{Assessor, Code, Finding};
use hamesh_config::{Config, InstanceConfig, VipEntry};
use hamesh_director::rollout::message::{NodeCheck, VipCheck};
use hamesh_fencing::placement::{self, Director, LanFailover, LanReachability, Reason};
use hamesh_model::text::quote_operand;
use hamesh_state::command::{NodeId, Role, Trial, split_anycast_group};
use hamesh_state::state::State;
use hamesh_vrrp::Version;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;
use utoipa::ToSchema;

/// The time that a trial allows for distributing and reloading a text.
const INSTALL_TIME: Duration = Duration::from_secs(5);
/// The shortest healthy period that confirms a revision.
const MIN_SETTLE_TIME: Duration = Duration::from_secs(5);
/// A slower tracker does not prolong the trial.
const MAX_DETECTION_TIME: Duration = Duration::from_mins(1);

/// The check of each reachable director, or its reason for rejecting the text.
pub type Checks = BTreeMap<NodeId, Result<NodeCheck, String>>;

/// Each director's check of a VIP, by the name of the VIP.
type VipChecks<'a> = BTreeMap<&'a String, Vec<(NodeId, &'a VipCheck)>>;

/// The expected effect of a new `cluster.toml`.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Plan {
    /// The text that this node runs.
    pub running: String,
    /// The reachable directors that run another text than the new one.
    pub differing_directors: Vec<String>,
    /// The changes on each director, and the VIPs that would move.
    pub effects: Vec<String>,
    /// Losses of redundancy and possible mistakes.
    pub warnings: Vec<String>,
    /// Problems that prevent the change unless it is forced.
    pub risks: Vec<String>,
    /// Problems that always prevent the change.
    pub errors: Vec<String>,
    /// The revision that has this text. Null for a dry run.
    pub revision: Option<u64>,
}

impl Plan {
    /// `priority_names` has the pairs of VIP and node name from the text. The nodes named in
    /// `out_of_service` do not count as standbys.
    pub(super) fn new(
        state: &State,
        checks: &Checks,
        priority_names: &[(String, String)],
        out_of_service: &[String],
    ) -> Self {
        let mut plan = Self::default();
        for (node, member) in &state.members {
            if member.role != Role::Director {
                continue;
            }

            let name = &member.name;
            if let Some(Ok(check)) = checks.get(node)
                && !check.is_running
            {
                plan.differing_directors.push(name.clone());
            }

            match checks.get(node) {
                None => plan.warnings.push(format!(
                    "{name} is unreachable, and installs the file when it returns"
                )),
                Some(Err(error)) => plan.errors.push(format!("{name}: {error}")),
                Some(Ok(check)) => plan.effects.push(format!("{name}: {}", check.changes)),
            }
        }

        // A forecast that lacks a director would mislead.
        if !plan.errors.is_empty() {
            return plan;
        }

        plan.forecast_conflicts(checks);
        let successful: Vec<_> = successful_checks(checks).map(|(_, check)| check).collect();
        plan.forecast_outages(&successful);
        plan.forecast_services(state, checks);
        plan.forecast_hosts(state, checks);

        let vips = group_by_vip(checks);
        for (vip, directors) in &vips {
            plan.forecast_faults(state, vip, directors);
            plan.forecast_standbys(state, vip, directors, out_of_service);

            let is_anycast = directors
                .iter()
                .any(|(_, check)| split_anycast_group(&check.group).is_some());
            if is_anycast {
                plan.forecast_announcers(state, vip, directors);
            } else {
                plan.forecast_holder(state, vip, directors);
            }
        }

        plan.check_priority_names(state, priority_names, &vips);
        plan.forecast_sync_groups(checks);
        plan
    }

    /// Forecasts the outages if one director replaces `old` with `new`. This needs no cluster, and
    /// assumes that the director serves every VIP that it can hold.
    pub fn for_replacement(old: &Config, new: &Config) -> Self {
        let served = old
            .instances
            .keys()
            .filter_map(|name| Some((name.as_str(), old.local_instance(name)?)));
        let outages = Outages::of_addresses(old, &served.collect(), new, Assessor::Apply);
        let check = describe_change(old, new, outages);

        let mut plan = Self::default();
        plan.effects
            .push(format!("{}: {}", old.node.name, check.changes));
        plan.forecast_outages(&[&check]);
        plan
    }

    /// Adds a risk for each VIP that would have two owners, because a router with the configuration
    /// `new` and the directors with `old` would ignore each other's advertisements.
    pub fn forecast_second_owners(&mut self, old: &Config, new: &Config) {
        for (name, ours) in &old.instances {
            let shares_address = |other: &&InstanceConfig| {
                let mut addresses = other.all_addresses();
                addresses
                    .any(|address| ours.all_addresses().any(|own| own.addr() == address.addr()))
            };

            for theirs in new.instances.values().filter(shares_address) {
                if let Some(setting) = find_incompatible_setting(ours, theirs) {
                    self.risks.push(format!(
                        "vip.{name} would have two owners, because the other directors use \
                         another {setting}"
                    ));
                }
            }
        }
    }

    /// Whether the text may be applied.
    pub fn is_acceptable(&self, force: bool) -> bool {
        self.errors.is_empty() && (force || self.risks.is_empty())
    }

    /// Adds each of `findings` to the list that its verdict selects.
    fn add(&mut self, findings: impl IntoIterator<Item = Finding>) {
        let decision = Assessor::Apply.decide(findings.into_iter().collect(), false);
        for (list, findings) in [
            (&mut self.errors, decision.errors),
            (&mut self.risks, decision.risks),
            (&mut self.warnings, decision.warnings),
        ] {
            list.extend(findings.iter().map(ToString::to_string));
        }
    }

    fn forecast_conflicts(&mut self, checks: &Checks) {
        let in_use: BTreeMap<_, _> = successful_checks(checks)
            .flat_map(|(_, check)| check.in_use.clone())
            .collect();
        self.add(in_use.into_iter().map(describe_address_user));
    }

    fn forecast_outages(&mut self, checks: &[&NodeCheck]) {
        let dropped = checks.iter().flat_map(|check| check.dropped.clone());
        self.add(describe_dropped(&dropped.collect()));

        let interrupted = checks.iter().flat_map(|check| check.interrupted.clone());
        self.add(describe_interruptions(interrupted));
    }

    fn forecast_services(&mut self, state: &State, checks: &Checks) {
        let overridden: BTreeSet<_> = successful_checks(checks)
            .flat_map(|(_, check)| &check.overridden_services)
            .collect();
        for name in overridden {
            self.warnings.push(format!(
                "service.{name} keeps the servers that were added or removed at run time. To use \
                 only those of the file, run `hamesh service reset {}`",
                quote_operand(name)
            ));
        }

        for (node, check) in successful_checks(checks) {
            for (name, failure) in &check.failing_services {
                let director = state.node_name(node);
                let finding = describe_failing_service(name, &director, &failure.reason);
                if failure.is_served {
                    self.add([finding]);
                } else {
                    self.warnings.push(finding.message);
                }
            }
        }
    }

    /// Adds the findings that the directors have sorted by their verdicts themselves.
    fn forecast_hosts(&mut self, state: &State, checks: &Checks) {
        let mut file_risks = successful_checks(checks).map(|(_, check)| &check.file_risks);
        let first = file_risks.find(|risks| !risks.is_empty());
        self.risks.extend(first.into_iter().flatten().cloned());

        for (node, check) in successful_checks(checks) {
            let on_node = |text| format!("{}: {text}", state.node_name(node));
            self.risks.extend(check.host_risks.iter().map(on_node));
            self.warnings.extend(check.warnings.iter().map(on_node));
        }
    }

    fn forecast_faults(&mut self, state: &State, vip: &str, directors: &[(NodeId, &VipCheck)]) {
        for (node, check) in directors {
            let name = state.node_name(*node);
            if let Some(fault) = &check.fault {
                let message = format!("vip.{vip} would be in FAULT on {name}: {fault}");
                self.add([Finding::new(Code::EntersFault, vip, message)]);
            } else if loses_priority(check) {
                self.warnings
                    .push(format!("{name} could no longer hold vip.{vip}"));
            }
        }
    }

    /// Adds a risk if a served VIP would lose a director, and then depend on a single one.
    fn forecast_standbys(
        &mut self,
        state: &State,
        vip: &str,
        directors: &[(NodeId, &VipCheck)],
        out_of_service: &[String],
    ) {
        let count = |is_usable: fn(&VipCheck) -> bool| {
            let undrained = directors
                .iter()
                .filter(|(node, _)| !state.is_drained(*node));
            undrained.filter(|(_, check)| is_usable(check)).count()
        };
        let before = count(VipCheck::was_eligible);
        let after = count(VipCheck::is_eligible);
        let in_service = directors.iter().filter(|(node, check)| {
            check.is_eligible() && !out_of_service.contains(&state.node_name(*node))
        });

        // `forecast_holder` reports the loss of all directors.
        let is_served = directors.iter().any(|(_, check)| check.is_served);
        if is_served && (1..before).contains(&after) && in_service.count() <= 1 {
            self.risks
                .push(format!("vip.{vip} would be left without a standby"));
        }
    }

    fn forecast_announcers(&mut self, state: &State, vip: &str, directors: &[(NodeId, &VipCheck)]) {
        let mut is_announced = false;
        for (node, check) in directors {
            let is_drained = state.members.get(node).is_some_and(|member| member.drained);
            let announces = check.is_eligible() && !is_drained;
            if announces != check.is_served {
                let action = if announces { "announce" } else { "withdraw" };
                self.effects.push(format!(
                    "{} would {action} vip.{vip}",
                    state.node_name(*node)
                ));
            }
            is_announced |= announces;
        }

        if !is_announced {
            let is_served = directors.iter().any(|(_, check)| check.is_served);
            self.add_unserved(is_served, format!("no director would announce vip.{vip}"));
        }
    }

    /// Ignores delays and LAN reachability, which the grantor also considers.
    fn forecast_holder(&mut self, state: &State, vip: &str, directors: &[(NodeId, &VipCheck)]) {
        let holder = directors
            .iter()
            .find(|(_, check)| check.is_served)
            .map(|(node, _)| *node);

        let name = |node| state.node_name(node);
        // After a rollback, the VIP has no holder until its election has ended.
        let loses_director = directors
            .iter()
            .any(|(_, check)| check.was_eligible() && !check.is_eligible());

        match (holder, next_holder(state, directors)) {
            (None, None) if !loses_director => self
                .warnings
                .push(format!("vip.{vip} would have no holder")),
            (_, None) => self
                .risks
                .push(format!("vip.{vip} would be left without a holder")),
            (None, Some(next)) => {
                let nodes = equal_directors(state, directors, next);
                let names: Vec<_> = nodes.into_iter().map(name).collect();
                self.effects
                    .push(format!("vip.{vip} would start on {}", names.join(" or ")));
            }
            (Some(holder), Some(next)) if holder == next => {}
            (Some(holder), Some(next)) => {
                self.effects.push(format!(
                    "vip.{vip} would move from {} to {}",
                    name(holder),
                    name(next)
                ));
            }
        }
    }

    fn check_priority_names(
        &mut self,
        state: &State,
        priority_names: &[(String, String)],
        vips: &VipChecks<'_>,
    ) {
        for (vip, name) in priority_names {
            if state.member_named(name).is_some() {
                continue;
            }

            let message = format!("vip.{vip}.priority names {name}, which is not a member");
            // The name of a node that is about to join takes nothing away from the others.
            let demoted = vips
                .get(vip)
                .into_iter()
                .flatten()
                .find(|(_, check)| loses_priority(check));
            match demoted {
                Some((node, _)) => {
                    let director = state.node_name(*node);
                    self.risks
                        .push(format!("{message}. {director} would lose its priority"));
                }
                None => self.warnings.push(message),
            }
        }
    }

    fn forecast_sync_groups(&mut self, checks: &Checks) {
        let added: BTreeSet<_> = successful_checks(checks)
            .flat_map(|(_, check)| &check.added_sync_groups)
            .collect();

        for group in added {
            self.risks.push(format!(
                "sync.{group} is new, so a rollback would need a restart of its holder"
            ));
        }
    }

    /// Reports a VIP or service that would not be served. That is a risk only if it is served now.
    fn add_unserved(&mut self, is_served: bool, message: String) {
        if is_served {
            self.risks.push(message);
        } else {
            self.warnings.push(message);
        }
    }
}

/// Describes `node` to the placement rule. The forecast assumes a healthy LAN and no recent failures.
fn forecast_director(state: &State, node: NodeId, check: &VipCheck) -> Director<()> {
    Director {
        id: (),
        node,
        priority: check.priority,
        preempt: !check.nopreempt,
        is_pinned: state.is_pinned(&check.group, node),
        is_drained: state.is_drained(node),
        is_held_down: false,
        reachability: Some(LanReachability::Holder),
    }
}

/// The director that the placement rule would choose once all `directors` run the checked text.
fn next_holder(state: &State, directors: &[(NodeId, &VipCheck)]) -> Option<NodeId> {
    let mut holder = None;
    let mut standbys = Vec::new();
    for (node, check) in directors.iter().filter(|(_, check)| check.is_eligible()) {
        let director = forecast_director(state, *node, check);
        if check.is_served && holder.is_none() {
            holder = Some(director);
        } else if !director.is_drained {
            standbys.push(director);
        }
    }

    let ranking = placement::rank(holder.as_ref(), standbys, LanFailover::Suspended);
    let successor = ranking
        .into_iter()
        .find(|ranked| matches!(ranked.reason, Reason::Vacant | Reason::Displaces(_)))
        .map(|ranked| ranked.director);

    successor.or(holder).map(|director| director.node)
}

/// The directors that tie with `best`, which is one of them. A VIP without a holder starts on the
/// one whose VRRP timer expires first, and the others do not preempt it.
fn equal_directors(state: &State, directors: &[(NodeId, &VipCheck)], best: NodeId) -> Vec<NodeId> {
    let mut candidates = BTreeMap::new();
    for (node, check) in directors {
        if check.is_eligible() && !state.is_drained(*node) {
            candidates.insert(*node, forecast_director(state, *node, check));
        }
    }

    let Some(best) = candidates.get(&best) else {
        return Vec::new();
    };
    let tied = candidates
        .values()
        .filter(|other| placement::is_tie(best, other));
    tied.map(|director| director.node).collect()
}

fn loses_priority(check: &VipCheck) -> bool {
    check.had_priority && check.priority.is_none()
}

/// Returns the conditions that the checked text must meet once it is installed.
pub fn define_trial(checks: &Checks, confirm_within: Option<Duration>) -> Trial {
    let served: BTreeSet<_> = successful_checks(checks)
        .flat_map(|(_, check)| &check.vips)
        .filter(|(_, vip)| vip.is_served)
        .map(|(name, _)| name.clone())
        .collect();

    let longest = |time: fn(&NodeCheck) -> Duration| {
        successful_checks(checks)
            .map(|(_, check)| time(check))
            .max()
    };
    let takeover_time = longest(|check| check.takeover_time).unwrap_or_default();
    let detection_time = longest(|check| check.detection_time).unwrap_or_default();

    Trial {
        directors: checks.keys().copied().collect(),
        vips: served.into_iter().collect(),
        tolerance: INSTALL_TIME.saturating_add(takeover_time),
        settle_time: MIN_SETTLE_TIME + detection_time.min(MAX_DETECTION_TIME),
        confirm_within,
    }
}

fn group_by_vip(checks: &Checks) -> VipChecks<'_> {
    let mut vips = VipChecks::new();
    for (node, check) in successful_checks(checks) {
        for (name, vip) in &check.vips {
            vips.entry(name).or_default().push((node, vip));
        }
    }

    vips
}

fn successful_checks(checks: &Checks) -> impl Iterator<Item = (NodeId, &NodeCheck)> {
    checks
        .iter()
        .filter_map(|(node, check)| Some((*node, check.as_ref().ok()?)))
}

/// Names a setting in which two routers must agree to hold an election, but do not.
fn find_incompatible_setting(
    first: &InstanceConfig,
    second: &InstanceConfig,
) -> Option<&'static str> {
    let advertised = |instance: &InstanceConfig| -> BTreeSet<IpAddr> {
        instance.addresses.iter().map(VipEntry::addr).collect()
    };

    if first.mode != second.mode {
        Some("mode")
    } else if first.vrid != second.vrid {
        Some("VRID")
    } else if first.version != second.version {
        Some("VRRP version")
    } else if first.auth != second.auth || first.hmac != second.hmac {
        Some("authentication")
    } else if first.version == Version::V2 && first.interval != second.interval {
        Some("advertisement interval")
    } else if first.unicast.is_some() != second.unicast.is_some()
        || first.multicast != second.multicast
    {
        Some("destination for advertisements")
    } else if advertised(first) != advertised(second) {
        Some("list of addresses")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::resolve_config;

    /// The checks of the VIP `web`, which the first director serves.
    fn checks_of(directors: impl IntoIterator<Item = VipCheck>) -> Checks {
        (1..)
            .zip(directors)
            .map(|(node, vip)| {
                let vips = BTreeMap::from([(
                    "web".to_owned(),
                    VipCheck {
                        is_served: node == 1,
                        ..vip
                    },
                )]);
                (
                    NodeId(node),
                    Ok(NodeCheck {
                        vips,
                        ..NodeCheck::default()
                    }),
                )
            })
            .collect()
    }

    fn plan(directors: [VipCheck; 2], named: &str) -> Plan {
        let checks = checks_of(directors);
        assert_eq!(define_trial(&checks, None).vips, ["web"]);
        let names = named
            .split_whitespace()
            .map(|name| ("web".to_owned(), name.to_owned()))
            .collect::<Vec<_>>();
        Plan::new(&State::default(), &checks, &names, &[])
    }

    fn priority(priority: u8) -> VipCheck {
        VipCheck {
            had_priority: true,
            priority: Some(priority),
            ..VipCheck::default()
        }
    }

    fn faulty() -> VipCheck {
        VipCheck {
            fault: Some("interface eht0 does not exist".into()),
            ..priority(200)
        }
    }

    #[test]
    fn vip_moves_only_by_preemption_or_fault() {
        let patient = || VipCheck {
            nopreempt: true,
            ..priority(200)
        };
        for (directors, moves) in [
            ([priority(100), priority(100)], false),
            ([priority(100), priority(101)], true),
            ([priority(100), patient()], false),
            ([faulty(), patient()], true),
            ([priority(100), faulty()], false),
        ] {
            let plan = plan(directors, "");
            assert_eq!(
                plan.effects,
                Vec::from_iter(moves.then_some("vip.web would move from n1 to n2"))
            );
        }
    }

    #[test]
    fn new_vip_can_start_on_each_director_with_the_highest_priority() {
        for (directors, names) in [
            ([priority(100), priority(100), priority(50)], "n1 or n2"),
            ([priority(100), priority(101), priority(100)], "n2"),
            ([faulty(), priority(200), priority(200)], "n2 or n3"),
        ] {
            let directors: Vec<_> = (1..).map(NodeId).zip(&directors).collect();
            let mut plan = Plan::default();
            plan.forecast_holder(&State::default(), "web", &directors);
            assert_eq!(plan.effects, [format!("vip.web would start on {names}")]);
        }
    }

    #[test]
    fn loss_of_the_last_standby_must_be_forced() {
        let demoted = VipCheck {
            priority: None,
            ..priority(0)
        };
        for directors in [
            [priority(100), faulty()],
            [faulty(), priority(100)],
            [priority(100), demoted],
        ] {
            let risks = plan(directors, "").risks;
            assert_eq!(risks, ["vip.web would be left without a standby"]);
        }

        let still_faulty = VipCheck {
            had_fault: true,
            ..faulty()
        };
        assert!(plan([priority(100), still_faulty], "").is_acceptable(false));
        assert!(plan([priority(100), priority(200)], "").is_acceptable(false));
    }

    #[test]
    fn director_out_of_service_replaces_no_standby() {
        let is_acceptable = |second, out_of_service: &[String]| {
            let checks = checks_of([priority(100), second, priority(50)]);
            Plan::new(&State::default(), &checks, &[], out_of_service).is_acceptable(false)
        };
        let third = ["n3".to_owned()];

        assert!(is_acceptable(faulty(), &[]));
        assert!(is_acceptable(priority(90), &third));
        assert!(!is_acceptable(faulty(), &third));
    }

    #[test]
    fn loss_of_a_served_vip_must_be_forced() {
        let plan = plan([faulty(), faulty()], "");
        assert_eq!(plan.risks, ["vip.web would be left without a holder"]);
        assert!(!plan.is_acceptable(false) && plan.is_acceptable(true));
    }

    #[test]
    fn outage_must_be_forced() {
        let [first, second] = [100, 101].map(|host| IpAddr::from([10, 0, 0, host]));
        let interrupted = BTreeMap::from([(second, Duration::from_secs(3))]);
        let check = NodeCheck {
            dropped: vec![first],
            interrupted,
            ..NodeCheck::default()
        };
        let risks = Plan::new(
            &State::default(),
            &[(NodeId(1), Ok(check))].into(),
            &[],
            &[],
        )
        .risks;
        assert_eq!(risks[0], "10.0.0.100 would no longer be served");
        assert!(risks[1].starts_with("10.0.0.101 would be down for about 3 s"));
    }

    #[test]
    fn replacement_risks_the_addresses_that_it_drops_or_interrupts() {
        let config = |vrid, addresses| {
            resolve_config(&format!(
                "[vip.web]\ninterface = 'eth0'\nvrid = {vrid}\naddresses = [{addresses}]"
            ))
        };
        let both = config(1, "'10.7.0.1/24', '10.7.0.2/24'");
        let risks = |new: &Config| Plan::for_replacement(&both, new).risks;

        assert_eq!(risks(&both), Vec::<String>::new());
        assert_eq!(
            risks(&config(1, "'10.7.0.1/24'")),
            ["10.7.0.2 would no longer be served"]
        );
        assert!(risks(&config(2, "'10.7.0.1/24'"))[1].starts_with("10.7.0.1 would be down"));
    }

    #[test]
    fn router_that_cannot_join_the_election_is_a_second_owner() {
        let config = |name, settings| {
            resolve_config(&format!(
                "[vip.{name}]\ninterface = 'eth0'\naddresses = ['10.7.0.1/24']\n{settings}"
            ))
        };
        let risks = |settings| {
            let mut plan = Plan::default();
            let old = config("web", "vrid = 1\nversion = 2");
            plan.forecast_second_owners(&old, &config("other", settings));
            plan.risks.concat()
        };

        assert_eq!(risks("vrid = 1\nversion = 2\npriority = 50"), "");
        assert!(risks("vrid = 2\nversion = 2").ends_with("VRID"));
        assert!(risks("vrid = 1").ends_with("VRRP version"));
        let slower = "vrid = 1\nversion = 2\nadvertisement_interval = '2s'";
        assert!(risks(slower).ends_with("advertisement interval"));
    }

    #[test]
    fn anycast_vip_never_moves_and_needs_one_director() {
        let anycast = |checks: [VipCheck; 2]| {
            plan(
                checks.map(|check| VipCheck {
                    group: "web@lb".into(),
                    ..check
                }),
                "",
            )
        };
        assert_eq!(
            anycast([priority(100), priority(200)]).effects,
            ["n2 would announce vip.web"]
        );
        let repaired = VipCheck {
            had_fault: true,
            ..priority(100)
        };
        let replaced = anycast([faulty(), repaired]);
        assert_eq!(
            replaced.effects,
            ["n1 would withdraw vip.web", "n2 would announce vip.web"]
        );
        assert!(replaced.is_acceptable(false));
        assert_eq!(
            anycast([faulty(), faulty()]).risks,
            ["no director would announce vip.web"]
        );
    }

    #[test]
    fn unknown_name_is_a_risk_only_if_a_director_loses_its_priority() {
        let dropped = plan(
            [
                priority(200),
                VipCheck {
                    priority: None,
                    ..priority(0)
                },
            ],
            "lb22",
        );
        assert_eq!(
            dropped.risks[1],
            "vip.web.priority names lb22, which is not a member. n2 would lose its priority"
        );
        let added = plan([priority(200), priority(100)], "lb4");
        assert!(added.is_acceptable(false) && added.warnings.len() == 1);
    }
}
