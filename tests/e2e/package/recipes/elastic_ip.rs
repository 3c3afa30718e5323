//! The recipe for an Elastic IP, against moto's emulation of EC2.

use super::{Fixture, create_cluster, run_section};
use crate::package::setup::ensure_exit;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::host::find_program;
use hamesh_lab::wait::wait_for;
use std::ffi::OsString;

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

pub fn follows_the_holder(lab: &Fixture) -> Result<()> {
    let program = find_program("moto_server").context("moto is missing")?;
    let arguments = ["-H", API, "-p", "5000"].map(OsString::from);
    let _moto = lab.client().start("moto", &program, &arguments, &[])?;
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
    lb1.bash("hamesh vip move main --to lb2")?;
    wait_status(lb1, &["lb2", "resource elastic-ip", "repeatedly"])?;
    wait_for("the VIP on lb1", || {
        let holder = lb1.status()?.vips.remove(0).holder;
        ensure!(holder.as_deref() == Some("lb1"), "it is on {holder:?}");
        Ok(())
    })?;
    wait_address_on(&first)
}

fn wait_status(node: &Container, phrases: &[&str]) -> Result<()> {
    wait_for("the problem in the status", || {
        ensure_contains(&node.try_bash("hamesh status")?.stdout, phrases)
    })
}
