//! Decides whether the clients of each VIP and service are served. The command line and the
//! dashboard show these verdicts.

use super::report::{Availability, Status};
use super::snapshot::Snapshot;
use hamesh_balancer::health::{ServerCounts, ServiceState};
use hamesh_node::problem::{Problem, ProblemCode, Severity};
use std::collections::BTreeMap;

/// The verdict on a VIP that is `served` or not, and has `problems`.
pub(super) fn availability<'a>(
    snapshot: &Snapshot,
    served: Option<bool>,
    mut problems: impl Iterator<Item = &'a Problem>,
) -> Availability {
    let fails_clients = problems.any(|problem| {
        problem.code == ProblemCode::ClientCheckFailed && problem.severity == Severity::Critical
    });

    match served {
        Some(true) if fails_clients => Availability::ClientsFailing,
        Some(true) => Availability::Served,
        Some(false) if snapshot.quorum_obstacle().is_none() => Availability::Down,
        Some(false) => Availability::Unreachable,
        None => Availability::Unknown,
    }
}

/// Gives each service of `status` its verdict.
pub(super) fn set_service_states(status: &mut Status) {
    let vips = status.vips.iter().map(|vip| (&vip.name, vip.availability));
    let vips: BTreeMap<_, _> = vips.collect();
    let without_vip = if status.cluster.quorum {
        Availability::Served
    } else {
        Availability::Unknown
    };

    for service in &mut status.services {
        let vip = service.vip.as_ref().and_then(|vip| vips.get(vip));
        let vip = *vip.unwrap_or(&without_vip);
        service.state = Some(service_state(service.server_counts, service.quorum, vip));
    }
}

/// Healthy servers are of no use to clients unless a director forwards to them.
fn service_state(counts: ServerCounts, has_quorum: bool, vip: Availability) -> ServiceState {
    let is_all_down = counts.down > 0 && counts.up + counts.unknown + counts.drained == 0;

    match vip {
        // The checks of a node that is cut off fail too.
        Availability::Unreachable | Availability::Unknown => ServiceState::Unknown,
        _ if is_all_down => ServiceState::AllDown,
        _ if !has_quorum => ServiceState::BelowQuorum,
        Availability::Down => ServiceState::VipDown,
        Availability::ClientsFailing => ServiceState::ClientsFailing,
        Availability::Served if counts.down > 0 => ServiceState::Degraded,
        Availability::Served if counts.up > 0 => ServiceState::Healthy,
        Availability::Served => ServiceState::Unchecked,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::fixtures::{LB2, LB3, TestCluster};

    #[test]
    fn only_a_node_with_a_quorum_calls_a_vip_down() {
        let verdict =
            |cluster: &TestCluster| availability(&cluster.snapshot(), Some(false), [].iter());
        let mut cluster = TestCluster::with_holder(LB2);
        assert_eq!(verdict(&cluster), Availability::Down);

        cluster.disconnect(LB2);
        cluster.disconnect(LB3);
        assert_eq!(verdict(&cluster), Availability::Unreachable);
    }

    #[test]
    fn service_is_no_better_than_its_vip() {
        for (up, down, vip, state) in [
            (2, 0, Availability::Served, ServiceState::Healthy),
            (1, 1, Availability::Served, ServiceState::Degraded),
            (
                2,
                0,
                Availability::ClientsFailing,
                ServiceState::ClientsFailing,
            ),
            (2, 0, Availability::Down, ServiceState::VipDown),
            (0, 2, Availability::ClientsFailing, ServiceState::AllDown),
            (0, 2, Availability::Unreachable, ServiceState::Unknown),
        ] {
            let counts = ServerCounts {
                up,
                down,
                ..ServerCounts::default()
            };
            assert_eq!(service_state(counts, up > 0, vip), state);
        }
    }
}
