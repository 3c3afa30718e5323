//! The user-data for cloud-init, run by Debian's cloud-init in containers.

use super::{Fixture, add_gateway, ensure_pair_survives_power_loss, renumber, run_section};
use anyhow::{Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;
use std::path::Path;

/// Debian's package, which `tests/run` downloads.
pub const PACKAGE: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/../tools/cloud-init.deb");

const RECIPE_DIR: &str = "/usr/share/doc/hamesh/examples/cloud-init";
const SEED_DIR: &str = "/var/lib/cloud/seed/nocloud";

/// The seed directory is the only source of data. The lab configures the network, and the omitted
/// modules manage disks, SSH and apt.
const SETTINGS: &str = "\
datasource_list: [NoCloud]
datasource: { NoCloud: { fs_label: null } }
network: { config: disabled }
cloud_init_modules: [write-files]
cloud_config_modules: [runcmd]
cloud_final_modules: [scripts-user]
";

/// The commands of cloud-init's four units.
const STAGES: &str = "cloud-init init --local; cloud-init init; \
    cloud-init modules --mode=config; cloud-init modules --mode=final";

pub fn pair_survives_power_loss(lab: &Fixture) -> Result<()> {
    let mut nodes = lab.install(["lb1", "lb2"])?;
    renumber(lab, &nodes)?;
    add_gateway(lab, &nodes)?;
    run_section(&nodes[0], "cloud-init", "Create the user-data", "")?;
    let user_data = nodes[0].read(&format!("{RECIPE_DIR}/user-data"))?;
    let secret = nodes[0].read(&format!("{RECIPE_DIR}/secret"))?;

    for node in &nodes {
        prepare_image(node, &user_data)?;
        node.bash(&format!(
            "cloud-init schema --config-file {SEED_DIR}/user-data
             systemd-run --unit=first-boot --remain-after-exit sh -ec '{STAGES}'"
        ))?;
    }

    for node in &nodes {
        wait_for(&format!("cloud-init to finish on {}", node.name()), || {
            node.bash("cat /var/log/cloud-init-output.log; test -e /run/cloud-init/result.json")
        })?;
        run_section(node, "cloud-init", "Check", "")?;

        let logs = node.bash("cat /var/log/cloud-init*.log; journalctl --all")?;
        ensure!(
            !logs.contains(secret.trim()),
            "a log of {} has the secret",
            node.name()
        );
    }

    ensure_pair_survives_power_loss(&mut nodes)
}

/// Starts HAProxy, unpacks cloud-init, and writes its seed.
fn prepare_image(node: &Container, user_data: &str) -> Result<()> {
    node.copy(Path::new(PACKAGE), "/root/cloud-init.deb")?;
    // `dpkg-deb --extract` would replace the link /lib with a directory.
    node.bash(
        "systemctl start haproxy
         rm -rf /etc/cloud /var/lib/cloud /var/log/cloud-init*
         dpkg-deb --fsys-tarfile /root/cloud-init.deb | tar -C / --keep-directory-symlink -x",
    )?;

    node.write("/etc/cloud/cloud.cfg.d/99-lab.cfg", SETTINGS)?;
    node.write(
        &format!("{SEED_DIR}/meta-data"),
        format!("instance-id: {}\n", node.name()),
    )?;
    node.write(&format!("{SEED_DIR}/user-data"), user_data)
}
