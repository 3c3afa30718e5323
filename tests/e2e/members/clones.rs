//! Clones of running members, and the address changes that resemble them.

use super::{
    ExtraNode, ensure_fails, is_reachable, start_founder, start_pair, start_trio, wait_candidates,
};
use crate::harness::{TestCase, hamesh};
use crate::testbed::{LB1, LB2, Testbed};
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{MESH_PORT, WITNESS};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::wait::TIMEOUT;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "members::clone_of_any_member_is_refused",
            clone_of_any_member_is_refused,
        ),
        TestCase::new(
            "members::clone_of_single_node_is_refused",
            clone_of_single_node_is_refused,
        )
        .full(),
        TestCase::new(
            "members::clone_of_only_voter_is_refused_by_peer",
            clone_of_only_voter_is_refused_by_peer,
        )
        .full(),
        TestCase::new("members::renumbered_trio_needs_one_address", |dir| {
            renumber_all(start_trio(dir)?, &[LB2, WITNESS])
        })
        .full(),
        TestCase::new("members::renumbered_pair_needs_one_address", |dir| {
            renumber_all(start_pair(dir)?, &[LB2])
        })
        .full(),
        TestCase::new(
            "members::restart_changes_listen_address",
            restart_changes_listen_address,
        )
        .full(),
    ]
}

fn clone_of_any_member_is_refused(dir: &Path) -> Result<()> {
    let mut bed = start_trio(dir)?;
    let machine = ExtraNode::attach(&bed.topology)?;
    let start = Instant::now();
    for original in [WITNESS, LB2, LB1] {
        copy_node(&mut bed, original, &machine)?;
        ensure_refused(&machine)?;
        for node in [LB1, LB2, WITNESS] {
            wait_clone_warning(&bed, node, original)?;
        }
    }
    bed.ensure_keeps_vip("lb1", start)?;

    // A supervisor restarts the clone while the original is down.
    bed.cluster.stop(LB1)?;
    ensure_refused(&machine)?;
    bed.topology.wait_owner("lb2")?;
    bed.cluster.start(LB1, &[])?;
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn clone_of_single_node_is_refused(dir: &Path) -> Result<()> {
    let mut bed = start_founder(dir)?;
    let machine = ExtraNode::attach(&bed.topology)?;
    copy_node(&mut bed, LB1, &machine)?;
    ensure_refused(&machine)?;
    wait_clone_warning(&bed, LB1, LB1)?;
    bed.ensure_never_two_owners()
}

fn clone_of_only_voter_is_refused_by_peer(dir: &Path) -> Result<()> {
    let mut bed = start_pair(dir)?;
    let machine = ExtraNode::attach(&bed.topology)?;
    copy_node(&mut bed, LB1, &machine)?;
    let _partition = bed.topology.mesh.cut(
        &[machine.port],
        &[bed.topology.mesh_port(LB1)],
        FrameFilter::Any,
    );
    ensure_refused(&machine)?;
    wait_clone_warning(&bed, LB2, LB1)?;
    bed.ensure_never_two_owners()
}

fn restart_changes_listen_address(dir: &Path) -> Result<()> {
    let mut bed = start_trio(dir)?;
    let file = config_file(&bed, LB1);
    let config = fs::read_to_string(&file)?;
    let set_port = |port: u16| {
        fs::write(
            &file,
            config.replace(&format!(":{MESH_PORT}"), &format!(":{port}")),
        )
    };

    let start = Instant::now();
    set_port(7200)?;
    bed.cluster.restart(LB1)?;
    bed.ensure_keeps_vip("lb1", start)?;

    for (port, clean) in [(7300, true), (7400, false)] {
        set_port(port)?;
        bed.cluster.restart_with(LB1, |cluster| {
            if clean {
                cluster.stop(LB1)
            } else {
                cluster.kill(LB1)
            }?;
            cluster.start(LB1, &[])
        })?;
        let status = bed.cluster.wait(LB2, "lb1 to be reachable", |status| {
            is_reachable(status, "lb1")
        })?;
        ensure!(
            !status
                .warnings
                .iter()
                .any(|warning| warning.contains("clone")),
            "{:?}",
            status.warnings
        );
        wait_candidates(&bed, LB2, &["lb1"])?;
        bed.topology.wait_owner("lb1")?;
    }
    bed.ensure_never_two_owners()
}

/// Moves lb1 and the `others` to new ports while all are down. The others then name only lb1.
fn renumber_all(mut bed: Testbed, others: &[usize]) -> Result<()> {
    let nodes = [&[LB1], others].concat();
    for &node in &nodes {
        bed.cluster.kill(node)?;
    }
    for &node in &nodes {
        let file = config_file(&bed, node);
        fs::write(
            &file,
            fs::read_to_string(&file)?.replace(&format!(":{MESH_PORT}"), ":7200"),
        )?;
        bed.cluster.start(node, &[])?;
    }
    for &node in &nodes {
        bed.cluster.wait(node, "the daemon to start", |_| true)?;
    }

    // Hints go to the registered ports, so these nodes do not find each other.
    bed.cluster.wait(LB2, "the advice to connect", |status| {
        let warnings = status.warnings.join("\n");
        warnings.contains("hamesh node connect") && !warnings.contains("hamesh recover")
    })?;

    let first = bed.topology.mesh_address(LB1);
    ensure_fails(
        bed.cluster
            .command(LB2, &["node", "connect", &first.to_string()]),
        &["no other member answers"],
    )?;
    for &node in others {
        let output = bed
            .cluster
            .command(node, &["node", "connect", &format!("{first}:7200")])?;
        ensure!(output.contains("connected to lb1"), "{output}");
    }
    for &node in &nodes {
        bed.cluster
            .wait(node, "all nodes to be connected", |status| {
                status.cluster.quorum
                    && status.nodes.iter().all(|node| node.reachable)
                    && !super::warns_about_lease_port(status)
            })?;
    }
    bed.topology.wait_owner("lb1")?;
    bed.ensure_never_two_owners()
}

fn config_file(bed: &Testbed, node: usize) -> PathBuf {
    bed.cluster.cluster_file(node).with_file_name("hamesh.toml")
}

/// Copies the data and configuration of a running node to `machine`, and adjusts `listen`.
fn copy_node(bed: &mut Testbed, node: usize, machine: &ExtraNode) -> Result<()> {
    let data_dir = machine.host.dir().join(bed.cluster.name(node));
    fs::create_dir(&data_dir)?;
    // The pause makes the copy consistent, like a disk snapshot.
    bed.cluster.freeze(node)?;
    for entry in fs::read_dir(bed.cluster.data_dir(node))? {
        let entry = entry?;
        fs::copy(entry.path(), data_dir.join(entry.file_name()))?;
    }
    bed.cluster.thaw(node)?;
    let config = fs::read_to_string(config_file(bed, node))?
        .replace(
            &*bed.cluster.data_dir(node).to_string_lossy(),
            &data_dir.to_string_lossy(),
        )
        .replace(
            &*bed.cluster.socket(node).to_string_lossy(),
            &machine.host.dir().join("hamesh.sock").to_string_lossy(),
        )
        .replace(
            &bed.topology.mesh_address(node).to_string(),
            &ExtraNode::ADDRESS.to_string(),
        );
    Ok(fs::write(machine.config_file(), config)?)
}

fn ensure_refused(machine: &ExtraNode) -> Result<()> {
    let result = machine.host.output(
        hamesh(),
        &["run".into(), "--config".into(), machine.config_file()],
        TIMEOUT,
    );
    ensure_fails(result, &["exit status: 7", "is a clone"])
}

fn wait_clone_warning(bed: &Testbed, node: usize, original: usize) -> Result<()> {
    let expected = format!(
        "clone of {} at {}",
        bed.cluster.name(original),
        ExtraNode::ADDRESS
    );
    bed.cluster.wait(node, &expected, |status| {
        status
            .warnings
            .iter()
            .any(|warning| warning.contains(&expected))
    })?;
    Ok(())
}
