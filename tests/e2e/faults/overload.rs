//! Faults that delay the renewals of every holder.

use super::fixture::{
    DEFAULT_LEASE, Fixture, LB1, LB2, LB3, default_config, harmless_scenario, scenario,
    scenario_with,
};
use crate::harness::TestCase;
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{MESH_PORT, WITNESS, edit};
use hamesh_lab::wait::{wait_for, wait_until};
use std::fs;
use std::time::Instant;

/// Blocks all traffic for longer than the default lease, once the file `/run/reload` exists.
/// `/run/reloading` exists meanwhile.
const FIREWALL_SCRIPT: &str = r#"[vip.web.notify]
master = { command = ["/bin/sh", "-c", """
[ -e /run/reload ] || exit 0
touch /run/reloading
nft 'add table ip reload; add chain ip reload input { type filter hook input priority 0; policy drop; }'
sleep 1.5
nft delete table ip reload
rm /run/reloading
"""] }
"#;

pub fn cases() -> Vec<TestCase> {
    let config = edit(&default_config(), "damping = \"0s\"", "damping = \"15s\"") + FIREWALL_SCRIPT;
    vec![
        harmless_scenario(
            "congested_port_that_passes_only_cs6_moves_no_vip",
            pass_only_cs6,
        )
        .needs(&["nft"])
        .full(),
        scenario_with(
            "firewall_reload_in_master_script_settles",
            config,
            reload_firewall,
        )
        .needs(&["nft"])
        .needs_root()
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

fn reload_firewall(fixture: &mut Fixture) -> Result<()> {
    for director in [LB1, LB2, LB3] {
        fs::write(fixture.host(director).dir().join("run/reload"), "")?;
    }
    fixture.cluster.stop(LB1)?;
    fixture.wait_warning(WITNESS, &["instead of 1s", "notify script /bin/sh"])?;

    fixture.cluster.start(LB1, &[])?;
    fixture.wait_warning(WITNESS, &["lb1", "instead of 1s"])?;
    let reloading = fixture.host(LB1).dir().join("run/reloading");
    wait_for("lb1 to keep the VIP through its script", || {
        let grant = fixture.grant(LB1)?;
        fixture.expect_owner_stays(LB1)?;
        ensure!(
            fixture.grant(LB1)? == grant && !reloading.exists(),
            "lb1 has only just taken over"
        );
        Ok(())
    })?;

    let is_lengthened = |warning: &String| warning.contains("instead of 1s");
    let warnings = fixture.cluster.status(LB1)?.warnings;
    ensure!(
        warnings.iter().any(is_lengthened),
        "the lease is no longer lengthened: {warnings:?}"
    );
    wait_for("the event of the longer lease", || {
        let events = fixture.cluster.command(LB1, &["events", "--json"])?;
        ensure!(events.contains("lease_lengthened"), "{events}");
        Ok(())
    })?;

    fixture.expect_undisturbed(|fixture| {
        fixture
            .cluster
            .wait(LB1, "the configured lease", |status| {
                !status.warnings.iter().any(is_lengthened)
            })?;
        fixture.expect_owner_stays(LB1)
    })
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
    fixture.expect_silence_after(DEFAULT_LEASE)?;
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
