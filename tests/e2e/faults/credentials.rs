//! Rotation of node keys and of the CA, and revocation of join tokens, under client traffic.

use super::fixture::{Fixture, LB1, LB2, LB3, NODES, harmless_scenario};
use crate::harness::TestCase;
use crate::testbed::{ensure_contains, ensure_fails};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::WITNESS;
use hamesh_lab::wait::{wait_for, wait_until};
use hamesh_mesh::pki::authority::PrivateKey;
use hamesh_mesh::pki::credentials::Credentials;
use hamesh_mesh::pki::identity::Identity;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::process::Child;
use std::sync::Arc;

pub fn cases() -> Vec<TestCase> {
    vec![
        harmless_scenario(
            "rotating_all_keys_and_the_ca_is_harmless",
            rotate_everything,
        ),
        harmless_scenario(
            "node_offline_during_key_rotations_catches_up",
            rotate_keys_without_lb3,
        )
        .full(),
        harmless_scenario(
            "interrupted_key_rotation_is_completed_by_rerun",
            interrupt_key_rotation,
        )
        .full(),
        harmless_scenario(
            "interrupted_ca_rotation_is_completed_by_rerun",
            interrupt_ca_rotation,
        )
        .full(),
        harmless_scenario(
            "key_rotation_is_completed_after_its_node_is_killed",
            kill_during_key_rotation,
        )
        .full(),
        harmless_scenario(
            "ca_rotation_is_completed_after_its_node_is_killed",
            kill_during_ca_rotation,
        )
        .full(),
        harmless_scenario(
            "revoked_token_and_removed_director_are_refused",
            revoke_and_remove,
        )
        .full(),
    ]
}

fn rotate_everything(fixture: &mut Fixture) -> Result<()> {
    for node in NODES {
        let old = credentials(fixture, node)?;
        fixture.cluster.command(node, &["cert", "rotate"])?;
        ensure!(
            credentials(fixture, node)?.key.hash() != old.key.hash(),
            "{} kept its key",
            fixture.cluster.name(node)
        );
    }
    ensure_fails(
        fixture.cluster.command(WITNESS, &["ca", "rotate"]),
        &["Run the command on a director"],
    )?;
    rotate_ca(fixture, LB2)?;
    // New handshakes show that the running nodes use the stored credentials.
    restart(fixture, LB3)
}

fn rotate_keys_without_lb3(fixture: &mut Fixture) -> Result<()> {
    fixture.cluster.stop(LB3)?;
    for node in [LB1, LB2, WITNESS].repeat(2) {
        fixture.cluster.command(node, &["cert", "rotate"])?;
    }
    let refusal = ["cannot rotate the CA without lb3", "Nothing was changed"];
    ensure_fails(fixture.cluster.command(LB1, &["ca", "rotate"]), &refusal)?;
    ensure!(
        !credentials(fixture, LB1)?.is_rotating_ca(),
        "the rotation started without lb3"
    );
    fixture.recover()
}

fn interrupt_key_rotation(fixture: &mut Fixture) -> Result<()> {
    let (data_dir, old) = (fixture.cluster.data_dir(LB3), credentials(fixture, LB3)?);
    fixture.cluster.kill(LB3)?;
    // The files that a crash leaves after the new key is stored and before it is registered.
    let (identity, key) = (
        Identity::load(&data_dir)?,
        Arc::new(PrivateKey::generate()?),
    );
    let authority = old.authority.as_ref().context("lb3 has no CA key")?;
    let certificate = authority.sign_own(&key, identity.record.id, identity.record.role)?;
    identity.update(&data_dir, |credentials| {
        anyhow::Ok(credentials.replace_key(key, certificate)?)
    })?;
    fixture.recover()?;
    fixture.cluster.command(LB3, &["cert", "rotate"])?;

    fixture.cluster.stop(LB3)?;
    let new = credentials(fixture, LB3)?;
    store_credentials(fixture, LB3, &old)?;
    fixture.cluster.start(LB3, &[])?;
    wait_refused(fixture, LB3, "differs from its registered key")?;
    fixture.cluster.kill(LB3)?;
    store_credentials(fixture, LB3, &new)
}

fn interrupt_ca_rotation(fixture: &mut Fixture) -> Result<()> {
    // This takes the place of a temporary file, so lb3 can store the new CA but not its new
    // certificate.
    let obstacle = fixture.cluster.data_dir(LB3).join(".node.pem.hamesh-tmp");
    fs::create_dir(&obstacle)?;
    ensure_fails(
        fixture.cluster.command(LB2, &["ca", "rotate"]),
        &["incomplete, and waits for lb3"],
    )?;
    ensure!(
        credentials(fixture, LB2)?.issuer() != credentials(fixture, LB3)?.issuer(),
        "both use the same CA"
    );
    restart(fixture, LB2)?;
    restart(fixture, LB3)?;
    fixture.wait_warning(LB1, &["CA rotation is incomplete"])?;
    ensure_fails(
        fixture.cluster.command(LB1, &["token"]),
        &["hamesh ca rotate"],
    )?;

    fs::remove_dir(obstacle)?;
    rotate_ca(fixture, LB3)?;
    restart(fixture, LB2)
}

fn kill_during_key_rotation(fixture: &mut Fixture) -> Result<()> {
    // The first kill leaves both keys in `node.key`. The second follows the switch, and precedes
    // the registration.
    for switches in [false, true] {
        let old = credentials(fixture, LB3)?.key.hash();
        let (command, pause) = start_and_pause(fixture, LB3, &["cert", "rotate"], 1)?;
        let isolation = fixture.isolate(LB3);
        let pause = (!switches).then_some(pause);
        if switches {
            wait_until("the new key", || {
                credentials(fixture, LB3).is_ok_and(|new| new.key.hash() != old)
            })?;
        }
        kill_during(fixture, LB3, command)?;
        drop((pause, isolation));
        let interrupted = credentials(fixture, LB3)?.key.hash();
        ensure!(
            (interrupted != old) == switches,
            "the kill came at the wrong step"
        );
        fixture.recover()?;
        fixture.cluster.command(LB3, &["cert", "rotate"])?;
        ensure!(
            ![old, interrupted].contains(&credentials(fixture, LB3)?.key.hash()),
            "lb3 kept its key"
        );
    }
    restart(fixture, LB3)
}

fn kill_during_ca_rotation(fixture: &mut Fixture) -> Result<()> {
    const TRUST: usize = 2;
    const INSTALL: usize = 4;
    // The other nodes complete the step, and lb2 does not.
    for step in [TRUST, INSTALL] {
        let old = credentials(fixture, LB1)?;
        let (command, _pause) = start_and_pause(fixture, LB2, &["ca", "rotate"], step)?;
        wait_for("lb1 to store the step", || {
            let new = credentials(fixture, LB1)?;
            ensure!(
                new.is_rotating_ca() && (new.issuer() != old.issuer()) == (step == INSTALL),
                "it has not"
            );
            Ok(())
        })?;
        kill_during(fixture, LB2, command)?;
        ensure!(
            credentials(fixture, LB2)?.issuer() == old.issuer(),
            "lb2 has switched to the new CA"
        );
        fixture.recover()?;
        fixture.wait_warning(LB1, &["CA rotation is incomplete"])?;
        rotate_ca(fixture, LB2)?;
    }
    restart(fixture, LB2)
}

/// Starts a command, and blocks the daemon in its `update`th change of the credentials until the
/// file is closed.
///
/// Each change reads `node.pem` after it has written the other files. A FIFO in its place blocks
/// that read.
fn start_and_pause(
    fixture: &Fixture,
    node: usize,
    words: &[&str],
    update: usize,
) -> Result<(Child, File)> {
    let path = fixture.cluster.data_dir(node).join("node.pem");
    let (original, next) = (path.with_extension("original"), path.with_extension("next"));
    let contents = fs::read(&path)?;
    fs::hard_link(&path, &original)?;
    let replace_with_fifo = || -> Result<()> {
        mkfifo(&next, Mode::from_bits_truncate(0o644))?;
        Ok(fs::rename(&next, &path)?)
    };
    let wait_for_reader = || {
        wait_for("a read of node.pem", || {
            Ok(File::options()
                .write(true)
                .custom_flags(libc::O_NONBLOCK)
                .open(&path)?)
        })
    };
    replace_with_fifo()?;
    let command = fixture.cluster.client_command(node, words).spawn()?;
    for _ in 1..update {
        let mut fifo = wait_for_reader()?;
        replace_with_fifo()?;
        fifo.write_all(&contents)?;
    }
    let fifo = wait_for_reader()?;
    fs::rename(&original, &path)?;
    Ok((command, fifo))
}

fn kill_during(fixture: &mut Fixture, node: usize, mut command: Child) -> Result<()> {
    fixture.cluster.kill(node)?;
    ensure!(
        !command.wait()?.success(),
        "the interrupted command reported success"
    );
    Ok(())
}

fn revoke_and_remove(fixture: &mut Fixture) -> Result<()> {
    let cluster = &mut fixture.cluster;
    let (revoked, before_removal) = (
        cluster.command(LB1, &["token"])?,
        cluster.command(LB1, &["token"])?,
    );
    let output = cluster.command(LB1, &["token", "list"])?;
    let ids = output
        .lines()
        .skip(1)
        .filter_map(|line| line.split(' ').next())
        .collect::<Vec<_>>();
    ensure!(ids.len() == 2, "expected the two unused tokens: {output}");
    ensure!(
        output
            .lines()
            .skip(1)
            .all(|line| line.trim_end().ends_with("yes")),
        "a new token is not usable: {output}"
    );
    ensure_contains(
        &cluster.command(LB1, &["token", "revoke", revoked.trim()])?,
        &[ids[0]],
    )?;
    ensure_fails(
        cluster.command(LB1, &["token", "revoke", ids[0]]),
        &["exit status: 6", ids[1]],
    )?;

    cluster.stop(LB3)?;
    cluster.wait(WITNESS, "lb3 to be unreachable", |status| {
        status
            .nodes
            .iter()
            .any(|node| node.name == "lb3" && !node.reachable)
    })?;
    let (data_dir, moved) = (
        cluster.data_dir(LB3),
        cluster.data_dir(LB3).with_extension("removed"),
    );
    ensure_contains(
        &cluster.command(LB1, &["node", "remove", "lb3"])?,
        &["hamesh ca rotate"],
    )?;
    cluster.wait(LB1, "the removal", |status| status.nodes.len() == 3)?;
    fs::rename(&data_dir, &moved)?;
    for token in [revoked, before_removal] {
        ensure_fails(
            cluster.command(LB3, &["join", token.trim()]),
            &["may have been revoked"],
        )?;
    }

    let outdated = cluster.command(LB1, &["token"])?;
    ensure_contains(
        &cluster.command(LB1, &["ca", "rotate"])?,
        &["join tokens revoked: 1"],
    )?;
    ensure_fails(
        cluster.command(LB3, &["join", outdated.trim()]),
        &["may have been revoked"],
    )?;
    fs::remove_dir_all(&data_dir)?;
    fs::rename(&moved, &data_dir)?;
    cluster.start(LB3, &[])?;
    wait_refused(fixture, LB3, "different CAs")?;

    fixture.cluster.kill(LB3)?;
    fs::remove_dir_all(&data_dir)?;
    fixture.cluster.join(LB3, &mut |_| {})
}

/// Runs the command on `director`, and checks that every node has only the new CA, and every
/// director its key.
fn rotate_ca(fixture: &Fixture, director: usize) -> Result<()> {
    let old = credentials(fixture, director)?;
    fixture.cluster.command(director, &["ca", "rotate"])?;
    let new = credentials(fixture, director)?;
    ensure!(
        new.trusted.len() == 1 && !old.trusted.contains(&new.trusted[0]),
        "an old CA is still trusted"
    );
    for node in NODES {
        let (found, name) = (credentials(fixture, node)?, fixture.cluster.name(node));
        ensure!(found.trusted == new.trusted, "{name} trusts another CA");
        ensure!(
            found.authority.is_some() == (node != WITNESS),
            "{name} wrongly has or lacks the CA key"
        );
    }
    Ok(())
}

fn restart(fixture: &mut Fixture, node: usize) -> Result<()> {
    fixture.cluster.kill(node)?;
    fixture.recover()
}

fn wait_refused(fixture: &Fixture, node: usize, phrase: &str) -> Result<()> {
    fixture.cluster.wait(
        node,
        &format!("a connection error with `{phrase}`"),
        |status| {
            status.nodes.iter().any(|peer| {
                peer.reason
                    .as_ref()
                    .is_some_and(|reason| reason.contains(phrase))
            })
        },
    )?;
    Ok(())
}

fn credentials(fixture: &Fixture, node: usize) -> Result<Arc<Credentials>> {
    Ok(Identity::load(&fixture.cluster.data_dir(node))?.credentials())
}

fn store_credentials(fixture: &Fixture, node: usize, credentials: &Credentials) -> Result<()> {
    let data_dir = fixture.cluster.data_dir(node);
    Identity::load(&data_dir)?.update(&data_dir, |stored| {
        stored.clone_from(credentials);
        Ok(())
    })
}
