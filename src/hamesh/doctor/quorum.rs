//! Reports whether the quorum survives the next failure, according to the daemon.

use super::finding::{Finding, Outcome, SEE_STATUS};
use hamesh_admin::status::report::{ClusterStatus, Guarantee};

pub fn check(cluster: &ClusterStatus) -> Vec<Finding> {
    if cluster.quorum_obstacle.is_some() {
        let message = "this node has no quorum";
        return vec![explain(cluster, Outcome::Failed, message)];
    }

    if !cluster.single_points_of_failure.is_empty() {
        let nodes = cluster.single_points_of_failure.join(" or ");
        let message = format!("the quorum ends if {nodes} fails");
        return vec![explain(cluster, Outcome::Warning, &message)];
    }

    let summary = match (cluster.guarantee, cluster.failure_margin) {
        (Guarantee::TieBreaker, _) => "the tie-breaker lets either director continue alone",
        (Guarantee::PowerFencing, _) => "power fencing lets either director continue alone",
        (Guarantee::Quorum, Some(margin @ 2..)) => &format!("any {margin} nodes may fail"),
        (Guarantee::Quorum, _) => "any one node may fail",
    };
    vec![Finding::ok(summary)]
}

/// Returns a finding with `message`, and with the cause and the advice of the daemon.
fn explain(cluster: &ClusterStatus, outcome: Outcome, message: &str) -> Finding {
    let Some(problem) = &cluster.quorum_problem else {
        return Finding {
            outcome,
            ..Finding::warning(message, SEE_STATUS)
        };
    };

    Finding {
        message: format!("{message}\n{}", problem.description()),
        ..Finding::of_problem(outcome, problem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_admin::status::report::Status;
    use hamesh_testing::status::healthy_trio;
    use serde_json::json;

    #[test]
    fn pair_without_its_peer_gets_the_advice_of_the_status() {
        let Status { mut cluster, .. } = healthy_trio();
        cluster.guarantee = Guarantee::TieBreaker;
        assert_eq!(check(&cluster)[0].outcome, Outcome::Ok);

        let problem = json!({
            "code": "node_unreachable", "severity": "warning", "node": "lb2", "vips": [],
            "fault": false, "message": "is unreachable", "advice": "Check its power",
            "peers": [], "consequence": false,
        });
        cluster.quorum_problem = Some(serde_json::from_value(problem).unwrap());
        cluster.single_points_of_failure = vec!["lb1".to_owned()];

        let message = "the quorum ends if lb1 fails\nlb2: is unreachable";
        assert_eq!(
            check(&cluster),
            [Finding::warning(message, "Check its power")]
        );
    }
}
