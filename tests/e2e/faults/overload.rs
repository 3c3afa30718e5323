//! Faults that delay the renewals of every holder.

use super::fixture::{Fixture, LB1, LB2, LB3, LEASE, default_config, harmless_scenario, scenario};
use crate::harness::TestCase;
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{MESH_PORT, WITNESS};
use hamesh_lab::wait::wait_until;
use std::time::Instant;

pub fn cases() -> Vec<TestCase> {
    vec![
        harmless_scenario(
            "congested_port_that_passes_only_cs6_moves_no_vip",
            pass_only_cs6,
        )
        .needs(&["nft"])
        .full(),
        scenario("vip_returns_to_its_holder_after_quorum_loss", lose_quorum).full(),
    ]
}

fn pass_only_cs6(fixture: &mut Fixture) -> Result<()> {
    let lease_port = MESH_PORT + 1;
    fixture.host(LB1).bash(&format!(
        "nft -f - <<END
table ip congestion {{
    chain input {{
        type filter hook input priority 0
        udp dport {{ {MESH_PORT}, {lease_port} }} ip dscp != cs6 drop
    }}
}}
END"
    ))?;
    fixture.expect_owner_stays(LB1)?;
    fixture.cluster.wait_all_connected()
}

/// Without preemption, so that only the return itself can put the VIP on lb3, the director with the
/// lowest priority.
fn lose_quorum(fixture: &mut Fixture) -> Result<()> {
    fixture.reload_all(&(default_config() + "nopreempt = true\n"))?;
    fixture.move_vip(LB3)?;
    fixture.unpin_vip()?;

    let start = Instant::now();
    let partitions = [LB1, LB2, LB3].map(|node| fixture.isolate(node));
    for node in [LB1, LB2, LB3] {
        wait_until("the lease to expire", || {
            fixture
                .cluster
                .status(node)
                .is_ok_and(|status| !status.cluster.quorum)
        })?;
    }
    fixture.expect_silence_after(LEASE)?;
    drop(partitions);

    fixture.wait_owner(LB3)?;
    let other = fixture
        .topology
        .observer
        .first_reply(start, |host| host != "lb3");
    ensure!(other.is_none(), "another director has served the VIP");
    fixture
        .cluster
        .wait(WITNESS, "every director to be a candidate", |status| {
            status.vip().is_some_and(|vip| vip.candidates.len() == 3)
        })?;
    fixture.move_vip(LB1)
}
