//! Directors on hosts with containers, NAT and a firewall of their own.

mod fixture;
mod flow;
mod localnode;
mod ntpd;
pub mod paths;

use crate::harness::{TestCase, report_latency};
use crate::vm::daemon::{Daemon, LEASE, vips_toml};
use crate::vm::network::{Network, SECOND_DIRECTOR, SERVERS, V4, VIP, ip, nft};
use anyhow::{Context, Result, ensure};
use fixture::{Attachment, Fixture, check_clean, check_no_vips, config};
use flow::check_blocked;
use hamesh_lab::status::Status;
use hamesh_lab::wait::{holds_for, wait_for};
use paths::{Fault, install_rules, netfilter_paths_are_fenced, open_published_flows};
use std::path::Path;
use std::time::Instant;

pub fn cases() -> Vec<TestCase> {
    fn case(name: &str, body: impl FnOnce(&Path) -> Result<()> + 'static) -> TestCase {
        TestCase::new(format!("host::{name}"), body).needs(&["ip", "nft"])
    }
    let mut cases = vec![
        case(
            "stop_with_or_without_quorum_leaves_nothing",
            stop_with_or_without_quorum_leaves_nothing,
        )
        .needs_root(),
        case(
            "remove_gate_after_kill_leaves_nothing",
            remove_gate_after_kill_leaves_nothing,
        )
        .needs_root(),
        case(
            "addresses_expire_after_kill_and_flush",
            addresses_expire_after_kill_and_flush,
        ),
        case(
            "source_nat_to_the_vip_keeps_the_lease",
            source_nat_to_the_vip_keeps_the_lease,
        )
        .full(),
        case(
            "status_explains_conflicting_settings",
            status_explains_conflicting_settings,
        )
        .needs(&["tc"])
        .full(),
        case(
            "ntpd_answers_on_the_vip_after_each_move",
            ntpd::answers_on_the_vip_after_each_move,
        )
        .needs(&["ntpd", "setpriv"])
        .needs_root()
        .full(),
    ];
    for (name, fault) in [
        ("partitioned", Fault::Partition),
        ("frozen", Fault::Freeze),
        ("killed", Fault::Kill),
    ] {
        let body =
            |attachment| move |dir: &Path| netfilter_paths_are_fenced(dir, attachment, fault);
        cases.push(
            case(
                &format!("{name}_holder_with_a_container_is_fenced"),
                body(Attachment::Routed),
            )
            .needs_root(),
        );
        let bridged = case(
            &format!("{name}_holder_with_a_bridged_guest_is_fenced"),
            body(Attachment::Bridged),
        );
        cases.push(
            bridged
                .needs(&["/proc/sys/net/bridge/bridge-nf-call-iptables"])
                .needs_root()
                .full(),
        );
    }
    cases.extend(localnode::cases());
    cases
}

fn stop_with_or_without_quorum_leaves_nothing(dir: &Path) -> Result<()> {
    let mut fixture = Fixture::start(dir, Attachment::Routed, &config())?;
    install_rules(&fixture)?;
    let flows = open_published_flows(&fixture)?;
    fixture.lb1.daemon.stop()?;
    fixture.lb2.daemon.wait_gate_open()?;
    check_clean(&fixture.lb1.daemon.host)?;
    check_blocked(&flows)?;

    // lb2 still has its lease, but cannot commit the end of its session.
    fixture.witness.kill()?;
    fixture.lb2.daemon.stop()?;
    check_clean(&fixture.lb2.daemon.host)
}

fn remove_gate_after_kill_leaves_nothing(dir: &Path) -> Result<()> {
    let mut fixture = Fixture::start(dir, Attachment::Routed, &config())?;
    install_rules(&fixture)?;
    let flows = open_published_flows(&fixture)?;
    let lb1 = &mut fixture.lb1.daemon;
    ensure!(
        lb1.command(&["remove-gate"]).is_err(),
        "the gate of a running daemon was removed"
    );
    lb1.kill()?;
    lb1.command(&["remove-gate"])?;
    check_clean(&lb1.host)?;
    check_blocked(&flows)
}

fn addresses_expire_after_kill_and_flush(dir: &Path) -> Result<()> {
    let mut fixture = Fixture::start(dir, Attachment::Routed, &config())?;
    let lb1 = &mut fixture.lb1.daemon;
    lb1.kill()?;
    nft(&lb1.host, "flush ruleset")?;
    let addresses = ip(&lb1.host, "address show")?;
    let lifetimes = addresses
        .split("valid_lft ")
        .filter_map(|rest| rest.split_once("sec")?.0.parse::<u64>().ok());
    let longest = lifetimes.max().context("no address has a lifetime")?;
    ensure!(
        longest <= LEASE.as_secs() + 5,
        "an address outlives the lease by more than 5 s: {addresses}"
    );

    fixture.lb2.daemon.wait_gate_open()?;
    let takeover = Instant::now();
    wait_for("the addresses to expire", || check_no_vips(&lb1.host))?;
    report_latency("overlap", takeover.elapsed());
    Ok(())
}

fn source_nat_to_the_vip_keeps_the_lease(dir: &Path) -> Result<()> {
    let network = Network::for_nat(dir)?;
    let mut lb1 = Daemon::bootstrap(&network.director, "", &config())?;
    let mut lb2 = Daemon::configure(
        &network.add_host("lb2", SECOND_DIRECTOR)?,
        SECOND_DIRECTOR[V4],
        "",
    )?;
    let mut witness = Daemon::configure(&network.servers[0], SERVERS[0][V4], "role = \"witness\"")?;
    lb1.admit(&mut lb2, &mut witness)?;
    [&mut witness, &mut lb2, &mut lb1]
        .into_iter()
        .try_for_each(Daemon::stop)?;
    // NAT only applies to new flows. Without the witness, every flow starts on a host with the
    // rule.
    let chain = format!(
        "type nat hook postrouting priority 100; ip protocol != 112 snat to {}",
        VIP[V4]
    );
    for director in [&mut lb1, &mut lb2] {
        nft(
            &director.host,
            &format!("table ip site {{ chain outbound {{ {chain}; }}; }}"),
        )?;
        director.start()?;
    }
    lb1.wait_gate_open()?;
    lb1.wait_warning("source NAT to a VIP has matched mesh packets")?;
    holds_for(LEASE * 2, || {
        let status: Status = lb1.status()?;
        ensure!(
            status.vips.iter().all(|vip| vip.gate == "open"),
            "lb1 lost a lease: {status:?}"
        );
        Ok(())
    })
}

fn status_explains_conflicting_settings(dir: &Path) -> Result<()> {
    let network = Network::for_nat(dir)?;
    let daemon = Daemon::bootstrap(&network.director, "", &vips_toml("100"))?;
    daemon.wait_gate_open()?;
    let warnings = daemon.status::<Status>()?.warnings;

    ip(
        &daemon.host,
        &format!(
            "link add kube-ipvs0 type bridge; addr add {} dev kube-ipvs0",
            VIP[V4]
        ),
    )?;
    daemon.host.bash("tc qdisc add dev eth0 ingress; tc filter add dev eth0 ingress u32 match u32 0 0 classid 1:1")?;
    daemon.wait_warning(&format!("{} is also on kube-ipvs0", VIP[V4]))?;
    daemon.wait_warning("eth0 has an XDP program or a tc ingress filter")?;

    daemon
        .host
        .bash("ip link del kube-ipvs0; tc qdisc del dev eth0 ingress")?;
    daemon.wait_status("the warnings to end", |status| status.warnings == warnings)
}
