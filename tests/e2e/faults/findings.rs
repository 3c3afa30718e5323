//! The verdicts of a reload and of `config apply` on the faults that a change introduces.

use super::fixture::{Fixture, LB1, extra_group, handover_scenario, long_lease_config};
use super::rollout::{REFUSED, apply};
use crate::harness::TestCase;
use crate::testbed::{ensure_contains, ensure_fails};
use anyhow::Result;
use hamesh_lab::cluster::edit;
use hamesh_lab::{VIP, VRID};

const MISSING_SCRIPT: &str = "notify = { master = { command = ['/missing/script'] } }\n";
const SERVICE_WITH_MISSING_SCRIPT: &str = "[service.web]\nlisten = '10.77.0.100:80'\n\
    forwarding = 'nat'\nserver = [{ address = '10.77.0.32:80' }]\n\
    quorum_down = { command = ['/missing/script'] }\n";
/// The address of the first client.
const USED_ADDRESS: &str = "10.77.0.31/24";

pub fn cases() -> Vec<TestCase> {
    vec![
        handover_scenario("findings::new_faults_need_force", new_faults_need_force).full(),
        handover_scenario(
            "findings::known_fault_only_degrades",
            known_fault_only_degrades,
        )
        .full(),
    ]
}

fn own_address_check() -> String {
    format!("track = [{{ check = {{ ping = {{}}, address = '{VIP}' }} }}]\n")
}

fn new_faults_need_force(fixture: &mut Fixture) -> Result<()> {
    let config = long_lease_config();
    let other_vrid = format!("vrid = {}", VRID + 9);
    let cases = [
        (
            config.clone() + MISSING_SCRIPT,
            "cannot run /missing/script",
        ),
        (
            config.clone() + SERVICE_WITH_MISSING_SCRIPT,
            "cannot run /missing/script",
        ),
        (config.clone() + &own_address_check(), "its own address"),
        (
            config.clone() + &extra_group(1, &[USED_ADDRESS], "lb1 = 100"),
            "is in use",
        ),
        (
            edit(&config, &format!("vrid = {VRID}"), &other_vrid),
            "would be down for about",
        ),
        (edit(&config, "/24", "/8"), "Check the prefix length"),
    ];

    fixture.expect_undisturbed(|fixture| {
        for (text, phrase) in &cases {
            fixture.write_config(LB1, text)?;
            let result = fixture.cluster.command(LB1, &["reload"]);
            ensure_fails(result, &[phrase, "reload --force"])?;
            fixture.reload(LB1, &config)?;
        }

        // A script would first have to be allowed on the other directors.
        for (text, phrase) in &cases[2..] {
            apply(fixture, LB1, text, &[], REFUSED, &[phrase, "--force"])?;
        }
        Ok(())
    })
}

fn known_fault_only_degrades(fixture: &mut Fixture) -> Result<()> {
    let faulty = long_lease_config() + MISSING_SCRIPT;
    fixture.write_config(LB1, &faulty)?;
    fixture.cluster.command(LB1, &["reload", "--force"])?;
    fixture.wait_warning(LB1, &["cannot run /missing/script"])?;

    let changed = format!("# Another line\n{faulty}nopreempt = true\n");
    fixture.write_config(LB1, &changed)?;
    let output = fixture.cluster.command(LB1, &["reload"])?;
    ensure_contains(&output, &["vip.web changed"])?;

    fixture.reload(LB1, &long_lease_config())
}
