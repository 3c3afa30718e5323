//! `hamesh migrate` beside a keepalived that has programmed IPVS.

use super::network::Network;
use crate::harness::hamesh;
use crate::testbed::ensure_contains;
use anyhow::{Result, ensure};
use hamesh_lab::keepalived;
use hamesh_lab::wait::wait_for;
use std::fs;
use std::path::Path;

/// Both ports are closed. keepalived uses the first server, because its first check is far away.
const CONFIG: &str = "virtual_server 10.5.0.100 80 {
    protocol TCP
    lb_kind NAT
    delay_loop 1000000
    real_server 10.5.0.254 1 {
        TCP_CHECK {
        }
    }
    real_server 10.5.0.254 2 {
        alpha
        TCP_CHECK {
        }
    }
}
";

/// The guest has no systemd, so another reason for a refusal always remains.
pub fn dropped_server_blocks_a_migration_without_force(dir: &Path) -> Result<()> {
    let network = Network::for_nat(dir)?;
    let director = &network.director;
    fs::write(keepalived::config_path(director), CONFIG)?;
    let _keepalived = keepalived::run_with_lvs(director, &keepalived::program()?)?;
    wait_for("keepalived's server", || {
        ensure_contains(&director.bash("ipvsadm -Sn")?, &["10.5.0.254:1"])
    })?;

    for (option, is_blocked) in [("", true), ("--force", false)] {
        let output = director.bash(&format!(
            "'{}' migrate --dry-run --node-name lb1 --interface eth0 {option} 2>&1 || true",
            hamesh().display()
        ))?;
        ensure_contains(
            &output,
            &["would drop  10.5.0.254:1", "not passed  10.5.0.254:2"],
        )?;
        ensure!(output.contains("or add --force") == is_blocked, "{output}");
    }
    Ok(())
}
