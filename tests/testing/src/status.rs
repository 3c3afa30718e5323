//! Responses of the status API, for the tests of both its server and its client.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// The status of lb1 in a cluster of three directors, in which lb2 holds the VIP.
pub fn healthy_trio<Status: DeserializeOwned>() -> Status {
    parse(&trio())
}

/// Like [`healthy_trio`], with an anycast VIP that `nodes` announce.
pub fn anycast_trio<Status: DeserializeOwned>(nodes: &[&str]) -> Status {
    let mut status = trio();

    let vip = &mut status["vips"][0];
    vip["mode"] = json!("anycast");
    vip["holder"] = Value::Null;
    vip["standbys"] = json!([]);
    vip["announced_by"] = json!(nodes);
    vip["served"] = json!(!nodes.is_empty());
    if nodes.contains(&"lb1") {
        vip["state"] = json!("MASTER");
    }

    parse(&status)
}

fn trio() -> Value {
    let nodes = ["lb1", "lb2", "lb3"].map(|name| {
        json!({
            "name": name, "id": 1, "role": "director", "rack": "a", "address": "10.0.0.1:7112",
            "reachable": true, "lease_port_reachable": true, "voter": true, "drained": false,
            "interfaces": [], "faults": [], "incarnation": 1, "state": "up", "rack_kind": "named",
            "links": [], "lagging": false, "denies_membership": false,
        })
    });
    let vip = json!({
        "name": "web", "state": "BACKUP", "holder": "lb2", "gate": "closed", "addresses": [],
        "served": true, "track": [], "health": "ok", "standbys": ["lb1", "lb3"], "faults": [],
        "candidates": [{ "node": "lb1", "priority": 100, "losses": 0, "hold_down_ms": 0 }],
        "mode": "vrrp", "announced_by": [], "resources": [], "single_points_of_failure": [],
        "critical_racks": [], "availability": "served", "directors": ["lb1", "lb2", "lb3"],
    });

    json!({
        "version": "", "node": "lb1", "incarnation": 1, "nodes": nodes,
        "vips": [vip], "services": [], "bfd": [], "warnings": [], "health": "ok", "problems": [],
        "cluster": {
            "name": "", "id": "", "epoch": 1, "quorum": true, "failure_margin": 1, "term": 1,
            "applied": 1, "single_points_of_failure": [], "critical_racks": [],
            "guarantee": "quorum", "formats": { "level": 0, "log": 0, "lease_record": 0 },
        },
    })
}

fn parse<Status: DeserializeOwned>(status: &Value) -> Status {
    serde_json::from_str(&status.to_string()).expect("the sample has the fields of a status")
}
