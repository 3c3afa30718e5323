//! The user-data for cloud-init, run by Debian's cloud-init in containers.

use super::{Fixture, add_gateway, ensure_pair_survives_power_loss, renumber, run_section};
use crate::package::fixture::unpack;
use crate::testbed::ensure_contains;
use anyhow::{Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;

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

/// The file that the secret store serves, on the first host.
const STORED_SECRET: &str = "/root/store/hamesh";

pub fn pair_survives_power_loss(lab: &Fixture) -> Result<()> {
    let mut nodes = prepare_hosts(lab)?;
    let user_data = start_secret_store(&nodes[0])?;
    nodes[0].bash(&format!("openssl rand -hex 32 >{STORED_SECRET}"))?;

    form_cluster(&nodes, &user_data, &nodes[0].read(STORED_SECRET)?)?;
    ensure_pair_survives_power_loss(&mut nodes)
}

pub fn failed_fetch_stops_the_boot(lab: &Fixture) -> Result<()> {
    let [store, node] = prepare_hosts(lab)?;
    start_first_boot(&node, &start_secret_store(&store)?)?;

    let output = wait_first_boot(&node)?;
    ensure!(
        output.contains("404") && !output.contains("hamesh: "),
        "{output}"
    );
    ensure_contains(&node.try_bash("cloud-init status")?.stdout, &["error"])
}

pub fn secret_in_user_data_forms_a_pair(lab: &Fixture) -> Result<()> {
    let nodes = prepare_hosts(lab)?;
    run_section(&nodes[0], "cloud-init", "Without a secret store", "")?;

    let user_data = nodes[0].read(&format!("{RECIPE_DIR}/user-data"))?;
    let secret = nodes[0].read(&format!("{RECIPE_DIR}/secret"))?;
    form_cluster(&nodes, &user_data, &secret)
}

fn prepare_hosts(lab: &Fixture) -> Result<[Container; 2]> {
    let nodes = lab.install(["lb1", "lb2"])?;
    renumber(lab, &nodes)?;
    add_gateway(lab, &nodes)?;
    Ok(nodes)
}

/// Starts a web server on the first host, and returns the recipe's user-data with its URL.
fn start_secret_store(first: &Container) -> Result<String> {
    first.bash(
        "mkdir /root/store
         systemd-run --unit=store /usr/bin/python3 -m http.server --directory /root/store 8000",
    )?;

    let user_data = first.read(&format!("{RECIPE_DIR}/user-data.yml"))?;
    Ok(user_data.replace("https://secrets.example.org", "http://10.0.0.11:8000"))
}

fn form_cluster(nodes: &[Container], user_data: &str, secret: &str) -> Result<()> {
    for node in nodes {
        start_first_boot(node, user_data)?;
    }

    for node in nodes {
        wait_first_boot(node)?;
        run_section(node, "cloud-init", "Check", "")?;

        let logs = node.bash("cat /var/log/cloud-init*.log; journalctl --all")?;
        ensure!(
            !logs.contains(secret.trim()),
            "a log of {} has the secret",
            node.name()
        );
    }
    Ok(())
}

fn start_first_boot(node: &Container, user_data: &str) -> Result<()> {
    prepare_image(node, user_data)?;
    node.bash(&format!(
        "cloud-init schema --config-file {SEED_DIR}/user-data
         systemd-run --unit=first-boot --remain-after-exit sh -ec '{STAGES}'"
    ))
    .map(drop)
}

/// Returns the output of the user-data's commands.
fn wait_first_boot(node: &Container) -> Result<String> {
    wait_for(&format!("cloud-init to finish on {}", node.name()), || {
        node.bash("cat /var/log/cloud-init-output.log; test -e /run/cloud-init/result.json")
    })
}

/// Starts HAProxy, unpacks cloud-init, and writes its seed.
fn prepare_image(node: &Container, user_data: &str) -> Result<()> {
    node.bash("systemctl start haproxy; rm -rf /etc/cloud /var/lib/cloud /var/log/cloud-init*")?;
    unpack(node, PACKAGE)?;

    node.write("/etc/cloud/cloud.cfg.d/99-lab.cfg", SETTINGS)?;
    node.write(
        &format!("{SEED_DIR}/meta-data"),
        format!("instance-id: {}\n", node.name()),
    )?;
    node.write(&format!("{SEED_DIR}/user-data"), user_data)
}
