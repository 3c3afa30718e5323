//! Commands of an operator. A change is `config apply` for hamesh, and the same edit and a reload
//! for keepalived.

use super::super::config::{ADDRESS, Config};
use super::super::site::{LB1, LB2, Site};
use super::{FAULT_DURATION, Situation};
use anyhow::Result;
use std::time::{Duration, Instant};

/// The time from the start of a wrong change until the operator undoes it.
const REACTION_TIME: Duration = Duration::from_secs(6);

pub const SITUATIONS: &[Situation] = &[
    Situation::new("apply-second-address", "a change adds an address", |site| {
        site.force_apply(Config {
            addresses: &[ADDRESS, "10.77.0.101/24"],
            ..Config::DEFAULT
        })
    }),
    Situation::new(
        "apply-renamed-group",
        "a change gives the VIP another group name and VRID",
        |site| {
            site.force_apply(Config {
                group: "main",
                vrid: 100,
                ..Config::DEFAULT
            })
        },
    ),
    Situation::new(
        "apply-wrong-interface",
        "a change misspells the interface",
        |site| {
            apply_mistake(
                site,
                Config {
                    interface: "eht0",
                    ..Config::DEFAULT
                },
            )
        },
    ),
    Situation::new(
        "apply-wrong-check",
        "a change tracks a port on which nothing listens",
        |site| apply_mistake(site, WITH_WRONG_CHECK),
    ),
    Situation::new(
        "apply-foreign-address",
        "a change adds the address of a client",
        |site| {
            apply_mistake(
                site,
                Config {
                    addresses: &[ADDRESS, "10.77.0.31/24"],
                    ..Config::DEFAULT
                },
            )
        },
    ),
    Situation::new(
        "apply-own-address",
        "a change adds the holder's own address; later the standby stops",
        |site| {
            apply_mistake(
                site,
                Config {
                    addresses: &[ADDRESS, "10.77.0.11/24"],
                    ..Config::DEFAULT
                },
            )?;
            site.stop(LB2)
        },
    ),
    Situation::new(
        "apply-taken-device",
        "a change names the mesh interface as a virtual MAC device",
        |site| apply_mistake(site, WITH_TAKEN_DEVICE_NAME),
    ),
    Situation::new(
        "recover-unplugged",
        "`recover` on an unplugged standby, which is then reconnected",
        recover_unplugged,
    ),
];

const WITH_WRONG_CHECK: Config = Config {
    cluster_toml: r#"track = [{ check = { tcp = {}, port = 8440, interval = "1s", fall = 2 } }]"#,
    script: Some("#!/bin/bash\nexec </dev/tcp/127.0.0.1/8440\n"),
    keepalived_blocks: "vrrp_script port {\nscript /run/script\ninterval 1\nfall 2\n}",
    keepalived_options: "track_script {\nport\n}",
    ..Config::DEFAULT
};

const WITH_TAKEN_DEVICE_NAME: Config = Config {
    cluster_toml: r#"
[vip.second]
interface = "eth0"
vrid = 52
addresses = ["10.77.0.101/24"]
virtual_mac = "eth1""#,
    keepalived_blocks: "vrrp_instance second {
interface eth0
virtual_router_id 52
use_vmac eth1
virtual_ipaddress {
10.77.0.101/24
}
}",
    ..Config::DEFAULT
};

fn apply_mistake(site: &mut Site, mistake: Config) -> Result<()> {
    let start = Instant::now();
    let is_in_effect = site.apply(mistake)?;
    site.keep_fault(REACTION_TIME.saturating_sub(start.elapsed()))?;

    if is_in_effect {
        site.force_apply(Config::DEFAULT)?;
    }
    Ok(())
}

fn recover_unplugged(site: &mut Site) -> Result<()> {
    site.set_carrier(LB2, false)?;
    site.wait(FAULT_DURATION)?;
    site.run_command(LB2, &["recover", "--yes"]);
    site.set_carrier(LB2, true)?;
    site.wait(FAULT_DURATION)?;

    // The cluster must still survive a failure.
    site.stop(LB1)
}
