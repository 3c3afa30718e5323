//! The recipes in `deploy/examples/`: the commands of each page, run on the files that the package
//! installs. The recipe for LVS needs IPVS, and is tested in `vm`.

mod ansible;
mod cloud_init;
mod elastic_ip;
mod firewall;
mod mariadb;
mod patroni;
mod proxies;
mod racks;

use super::fixture::{Fixture, case};
use crate::harness::TestCase;
use crate::host_checks::NetworkState;
use crate::recipe;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;
use std::net::Ipv4Addr;

const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);

pub fn cases() -> Vec<TestCase> {
    vec![
        case(
            "recipe_haproxy_vip_follows_a_working_proxy",
            proxies::haproxy,
        )
        .needs(&["haproxy", "nginx", "curl"]),
        case(
            "recipe_haproxy_pair_survives_its_holder",
            proxies::haproxy_pair,
        )
        .needs(&["haproxy", "nginx", "curl"]),
        case("quick_start_follows_its_service", proxies::quick_start)
            .needs(&["haproxy", "nginx", "curl"]),
        case("recipe_nginx_vips_move_independently", proxies::nginx).needs(&["nginx", "curl"]),
        case(
            "recipe_mariadb_rejects_a_late_former_holder",
            mariadb::primary_switch,
        )
        .needs(&["mariadbd"]),
        case(
            "recipe_elastic_ip_survives_failed_and_late_calls",
            elastic_ip::follows_the_holder,
        )
        .needs(&["moto_server", "/usr/bin/aws", "curl"]),
        case(
            "agent_for_an_elastic_ip_survives_an_api_outage",
            elastic_ip::agent_survives_an_api_outage,
        )
        .needs(&["moto_server", "/usr/bin/aws", "curl", "busybox"]),
        case(
            "recipe_patroni_replica_is_a_healthy_standby",
            patroni::switchover,
        )
        .needs(&["patroni", "etcd", "psql", "curl"]),
        case(
            "recipe_firewall_keeps_its_connections",
            firewall::connection_survives,
        )
        .needs(&["conntrackd", "conntrack", "busybox"]),
        case("recipe_racks_survive_their_faults_with_frr", |lab| {
            racks::survive_their_faults(lab, "Install FRR")
        })
        .needs(&["bgpd", "nft"]),
        case("recipe_racks_survive_their_faults_with_bird", |lab| {
            racks::survive_their_faults(lab, "Or install BIRD")
        })
        .needs(&["bgpd", "bird", "nft"]),
        case("recipe_ansible_second_run_changes_nothing", ansible::role)
            .needs(&["ansible-playbook", ansible::PYTHON_APT]),
        case("recipe_ansible_of_debian_maintains_a_pair", |lab| {
            ansible::pair_is_maintained(lab, ansible::DEBIAN_RELEASE)
        })
        .needs(&[ansible::DEBIAN_RELEASE, ansible::PYTHON_APT, "haproxy"]),
        case("recipe_ansible_latest_release_maintains_a_pair", |lab| {
            ansible::pair_is_maintained(lab, ansible::LATEST_RELEASE)
        })
        .needs(&[ansible::LATEST_RELEASE, ansible::PYTHON_APT, "haproxy"]),
        case(
            "recipe_ansible_pair_survives_power_loss",
            ansible::pair_survives_power_loss,
        )
        .needs(&["ansible-playbook", ansible::PYTHON_APT, "haproxy"]),
        case(
            "recipe_ansible_bad_change_leaves_vip_served",
            ansible::bad_change_leaves_vip_served,
        )
        .needs(&["ansible-playbook", ansible::PYTHON_APT, "haproxy"]),
        case(
            "recipe_ansible_change_without_a_director_is_refused",
            ansible::change_without_a_director_is_refused,
        )
        .needs(&["ansible-playbook", ansible::PYTHON_APT, "haproxy"]),
        case(
            "recipe_ansible_lost_health_fails_the_run",
            ansible::lost_health_fails_the_run,
        )
        .needs(&["ansible-playbook", ansible::PYTHON_APT, "haproxy"]),
        case(
            "recipe_ansible_sets_admin_listen",
            ansible::sets_admin_listen,
        )
        .needs(&["ansible-playbook", ansible::PYTHON_APT, "haproxy", "curl"]),
        case(
            "recipe_ansible_check_mode_passes_on_new_hosts",
            ansible::check_mode_passes_on_new_hosts,
        )
        .needs(&["ansible-playbook", ansible::PYTHON_APT]),
        case(
            "recipe_ansible_pair_without_choice_is_refused",
            ansible::pair_without_choice_is_refused,
        )
        .needs(&["ansible-playbook", ansible::PYTHON_APT]),
        case(
            "recipe_cloud_init_pair_survives_power_loss",
            cloud_init::pair_survives_power_loss,
        )
        .needs(&[cloud_init::PACKAGE, "haproxy", "openssl", "curl"]),
        case(
            "recipe_cloud_init_stops_if_the_fetch_fails",
            cloud_init::failed_fetch_stops_the_boot,
        )
        .needs(&[cloud_init::PACKAGE, "haproxy", "curl"]),
        case(
            "recipe_cloud_init_with_the_secret_in_its_user_data",
            cloud_init::secret_in_user_data_forms_a_pair,
        )
        .needs(&[cloud_init::PACKAGE, "haproxy", "openssl"]),
    ]
}

/// Moves the client and `nodes` to the subnet of the recipes. The nodes get 10.0.0.11 and the
/// following addresses.
fn renumber(lab: &Fixture, nodes: &[Container]) -> Result<()> {
    for (node, number) in nodes.iter().zip(11..) {
        node.bash(&format!(
            "ip -4 address flush dev eth0; ip address add 10.0.0.{number}/24 dev eth0"
        ))?;
    }
    lab.client()
        .add_address("eth0", Ipv4Addr::new(10, 0, 0, 250), 24)
}

/// Makes the client the gateway of `nodes`, so that it can be their tie-breaker.
fn add_gateway(lab: &Fixture, nodes: &[Container]) -> Result<()> {
    for node in nodes {
        node.bash(&format!("ip route replace default via {GATEWAY}"))?;
    }
    lab.client().add_address("eth0", GATEWAY, 24)
}

/// Cuts the power of the director that holds the VIP, and waits until the other one serves it.
fn ensure_pair_survives_power_loss([first, second]: &mut [Container; 2]) -> Result<()> {
    let status = first.status()?;
    let holder = status.vips.first().and_then(|vip| vip.holder.as_deref());
    let holder = holder.context("the VIP has no holder")?;
    let (holder, standby) = if holder == first.name() {
        (first, second)
    } else {
        (second, first)
    };

    holder.power_off()?;
    wait_address(standby, "10.0.0.100/24")
}

fn wait_address(node: &Container, address: &str) -> Result<()> {
    wait_for(&format!("{address} on {}", node.name()), || {
        node.bash(&format!("ip address | grep -F {address}"))
            .map(drop)
    })
}

/// Runs the commands under `heading` in the installed recipe's directory, after the shell
/// assignments `variables`.
fn run_section(node: &Container, recipe: &str, heading: &str, variables: &str) -> Result<()> {
    let commands = recipe::commands(recipe, heading)?;
    node.bash(&format!(
        "cd /usr/share/doc/hamesh/examples/{recipe}\n{variables}\n{commands}"
    ))
    .map(drop)
}

/// Purges the package, after which `node` must have the state from `before` its first start.
fn ensure_clean_removal(node: &Container, before: &NetworkState) -> Result<()> {
    node.bash("dpkg --purge hamesh")?;
    before.ensure_restored(node)
}

/// Creates the cluster as the index page describes. `last_role` is the role of the third node.
fn create_cluster([first, second, third]: &[Container; 3], last_role: &str) -> Result<()> {
    first.bash("hamesh init")?;
    for (node, role) in [(second, "director"), (third, last_role)] {
        let output = first.bash(&format!("hamesh token --role {role}"))?;
        node.bash(&format!(
            "hamesh join {}",
            output
                .split_whitespace()
                .last()
                .context("no token was printed")?
        ))?;
    }
    wait_three_voters(first)
}

fn wait_three_voters(node: &Container) -> Result<()> {
    wait_for("three voters", || {
        let nodes = node.status()?.nodes;
        ensure!(
            nodes.iter().filter(|node| node.voter).count() == 3,
            "the nodes are {nodes:?}"
        );
        Ok(())
    })
}
