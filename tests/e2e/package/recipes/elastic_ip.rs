//! The recipe for an Elastic IP, and Debian's agent for it, against moto's emulation of EC2.

use super::{Fixture, create_cluster, ensure_clean_removal, run_section};
use crate::host_checks::NetworkState;
use crate::package::fixture::{configure, init_cluster, join_cluster};
use crate::package::resources::wait_status;
use crate::package::setup::ensure_exit;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::host::{Process, find_program};
use hamesh_lab::wait::{holds_for, wait_for};
use std::ffi::OsString;
use std::time::Duration;

/// The address of the lab's client, which runs moto.
const API: &str = "10.77.0.250";
const CREDENTIALS: &str = "[default]\naws_access_key_id = x\naws_secret_access_key = x\n";

/// Calls EC2 with the `parameters` of a query, and returns the first `element` of the response.
fn ec2(lab: &Fixture, parameters: &str, element: &str) -> Result<String> {
    let response = lab.client().bash(&format!(
        "curl --silent --fail --aws-sigv4 aws:amz:us-east-1:ec2 --user x:x http://{API}:5000/ \
         --data 'Version=2016-11-15&Action={parameters}'"
    ))?;

    let value = response.split_once(&format!("<{element}>"));
    let value = value.and_then(|(_, rest)| rest.split_once('<'));
    Ok(value
        .with_context(|| format!("no {element} in {response}"))?
        .0
        .to_owned())
}

fn start_moto(lab: &Fixture) -> Result<Process> {
    let program = find_program("moto_server").context("moto is missing")?;
    let arguments = ["-H", API, "-p", "5000"].map(OsString::from);
    lab.client().start("moto", &program, &arguments, &[])
}

pub fn follows_the_holder(lab: &Fixture) -> Result<()> {
    let _moto = start_moto(lab)?;
    let nodes = lab.install(["lb1", "lb2", "witness"])?;
    let [lb1, lb2, _] = &nodes;

    let subnet = wait_for("moto", || ec2(lab, "DescribeSubnets", "subnetId"))?;
    let allocation = ec2(lab, "AllocateAddress&Domain=vpc", "allocationId")?;
    let set_up = |node: &Container| {
        let create = format!("CreateNetworkInterface&SubnetId={subnet}");
        let interface = ec2(lab, &create, "networkInterfaceId")?;
        let variables = format!(
            "ALLOCATION_ID={allocation} INTERFACE_ID={interface}
             AWS_OPTIONS='--region us-east-1 --endpoint-url http://{API}:5000'"
        );
        node.write("/root/.aws/credentials", CREDENTIALS)?;
        run_section(node, "elastic-ip", "Set up", &variables)?;
        anyhow::Ok(interface)
    };
    let first = set_up(lb1)?;
    let second = set_up(lb2)?;
    let wait_address_on = |expected: &str| {
        wait_for(&format!("the address on {expected}"), || {
            let owner = ec2(lab, "DescribeAddresses", "networkInterfaceId")?;
            ensure!(owner == expected, "it is on {owner}");
            Ok(())
        })
    };

    let before = NetworkState::record(lb1)?;
    create_cluster(&nodes, "witness")?;
    wait_address_on(&first)?;
    lb1.bash("hamesh vip move main --to lb2")?;
    wait_address_on(&second)?;

    // A call of the former holder arrives late.
    lb1.bash("elastic-ip start")?;
    wait_address_on(&second)?;

    // A holder that only cannot read the assignment keeps the VIP.
    lb2.bash(&format!("ip route add unreachable {API}"))?;
    wait_status(lb1, &["lb2", "resource elastic-ip", "exit status: 75"])?;
    ensure_exit(lb1, "hamesh explain main", 0, &["lb2"])?;
    lb1.bash("hamesh vip move main --to lb1")?;
    wait_address_on(&first)?;

    // One that cannot fetch the address gives the VIP back.
    let phrases = ["has failed", "resource elastic-ip: start failed"];
    ensure_exit(lb1, "hamesh vip move main --to lb2", 1, &phrases)?;
    wait_status(lb1, &["lb2", "resource elastic-ip", "repeatedly"])?;
    wait_for("the VIP on lb1", || {
        let holder = lb1.status()?.vips.remove(0).holder;
        ensure!(holder.as_deref() == Some("lb1"), "it is on {holder:?}");
        Ok(())
    })?;
    wait_address_on(&first)?;

    ensure_clean_removal(lb1, &before)
}

/// The agent `awseip` reports an unreachable API as a stopped resource.
pub fn agent_survives_an_api_outage(lab: &Fixture) -> Result<()> {
    let _moto = start_moto(lab)?;
    let nodes = lab.install(["lb1", "lb2", "witness"])?;
    let [lb1, lb2, witness] = &nodes;

    let address = wait_for("moto", || {
        ec2(lab, "AllocateAddress&Domain=vpc", "publicIp")
    })?;
    let allocation = ec2(lab, "DescribeAddresses", "allocationId")?;
    let resources = format!(
        "[[vip.web.resources]]\nocf = 'awseip'\ninterval = '3s'\n\
         [vip.web.resources.parameters]\nawscli = '/usr/local/bin/aws'\napi_delay = 0\n\
         elastic_ip = '{address}'\nallocation_id = '{allocation}'"
    );
    let first = emulate_instance(lab, lb1)?;
    emulate_instance(lab, lb2)?;
    for (node, role) in [(lb1, "director"), (lb2, "director"), (witness, "witness")] {
        configure(node, role, &resources)?;
    }

    init_cluster(lb1)?;
    join_cluster(lb2, lb1, "director")?;
    join_cluster(witness, lb1, "witness")?;
    wait_for("the address on lb1", || {
        ensure_contains(&ec2(lab, "DescribeAddresses", "instanceId")?, &[&first])
    })?;
    lb1.bash("hamesh status --wait=50s --check")?;

    for director in [lb2, lb1] {
        director.bash(&format!("ip route add unreachable {API}"))?;
    }
    for director in ["lb1", "lb2"] {
        wait_status(
            lb1,
            &[&format!(
                "{director}: vip.web: resource awseip: check failed"
            )],
        )?;
    }
    holds_for(Duration::from_secs(10), || {
        let journal = lb1.journal("hamesh")?;
        ensure!(!journal.contains("resource stopped"), "{journal}");
        Ok(())
    })?;

    for director in [lb1, lb2] {
        director.bash(&format!("ip route delete unreachable {API}"))?;
    }
    lb1.bash("hamesh status --wait=50s --check").map(drop)
}

/// Gives `node` an instance in moto, and the metadata service that names it. Returns its ID.
fn emulate_instance(lab: &Fixture, node: &Container) -> Result<String> {
    let run = "RunInstances&ImageId=ami-12c6146b&MinCount=1&MaxCount=1";
    let id = ec2(lab, run, "instanceId")?;

    let options = format!("--region us-east-1 --endpoint-url http://{API}:5000");
    let wrapper = format!("#!/bin/sh\nAWS_MAX_ATTEMPTS=1 exec /usr/bin/aws {options} \"$@\"\n");
    node.write("/usr/local/bin/aws", wrapper)?;
    node.write("/root/.aws/credentials", CREDENTIALS)?;
    node.write("/srv/latest/meta-data/instance-id", &id)?;
    node.bash(
        "chmod 755 /usr/local/bin/aws; ip address add 169.254.169.254/32 dev lo
         systemd-run busybox httpd -f -p 169.254.169.254:80 -h /srv",
    )?;
    Ok(id)
}
