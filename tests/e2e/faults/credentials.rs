//! Rotation of node keys and of the CA, and revocation of join tokens, under client traffic.

use super::fixture::{Fixture, LB1, LB2, LB3, NODES, harmless_scenario};
use crate::harness::TestCase;
use crate::testbed::{ensure_contains, ensure_fails};
use anyhow::{Context, Result, ensure};
use hamesh::mesh::pki::authority::PrivateKey;
use hamesh::mesh::pki::credentials::Credentials;
use hamesh::mesh::pki::identity::Identity;
use hamesh::mesh::wall_now;
use hamesh_lab::cluster::WITNESS;
use std::fs;
use std::sync::Arc;

pub fn cases() -> Vec<TestCase> {
    vec![
        harmless_scenario("rotating_all_keys_and_the_ca_is_harmless", rotate_everything),
        harmless_scenario("node_offline_during_key_rotations_catches_up", rotate_keys_without_lb3).full(),
        harmless_scenario("interrupted_key_rotation_is_completed_by_rerun", interrupt_key_rotation).full(),
        harmless_scenario("interrupted_ca_rotation_is_completed_by_rerun", interrupt_ca_rotation).full(),
        harmless_scenario("revoked_token_and_removed_director_are_refused", revoke_and_remove).full(),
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
    ensure_fails(fixture.cluster.command(WITNESS, &["ca", "rotate"]), &["Run the command on a director"])?;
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
    ensure!(!credentials(fixture, LB1)?.is_rotating_ca(), "the rotation started without lb3");
    fixture.recover()
}

fn interrupt_key_rotation(fixture: &mut Fixture) -> Result<()> {
    let (data_dir, old) = (fixture.cluster.data_dir(LB3), credentials(fixture, LB3)?);
    fixture.cluster.kill(LB3)?;
    // The files that a crash leaves after the new key is stored and before it is registered.
    let (identity, key) = (Identity::load(&data_dir)?, Arc::new(PrivateKey::generate()?));
    let authority = old.authority.as_ref().context("lb3 has no CA key")?;
    let certificate = authority.sign_own(&key, identity.record.id, identity.record.role, wall_now())?;
    identity.update(&data_dir, |credentials| anyhow::Ok(credentials.replace_key(key, certificate)?))?;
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
    // This takes the place of a temporary file, so lb3 can store the new CA but not its new certificate.
    let obstacle = fixture.cluster.data_dir(LB3).join("node.new");
    fs::create_dir(&obstacle)?;
    ensure_fails(fixture.cluster.command(LB2, &["ca", "rotate"]), &["incomplete, and waits for lb3"])?;
    ensure!(credentials(fixture, LB2)?.issuer() != credentials(fixture, LB3)?.issuer(), "both use the same CA");
    restart(fixture, LB2)?;
    restart(fixture, LB3)?;
    fixture.wait_warning(LB1, &["CA rotation is incomplete"])?;
    ensure_fails(fixture.cluster.command(LB1, &["token"]), &["hamesh ca rotate"])?;

    fs::remove_dir(obstacle)?;
    rotate_ca(fixture, LB3)?;
    restart(fixture, LB2)
}

fn revoke_and_remove(fixture: &mut Fixture) -> Result<()> {
    let cluster = &mut fixture.cluster;
    let (revoked, before_removal) = (cluster.command(LB1, &["token"])?, cluster.command(LB1, &["token"])?);
    let output = cluster.command(LB1, &["token", "list"])?;
    let ids = Vec::from_iter(output.lines().skip(1).filter_map(|line| line.split(' ').next()));
    ensure!(ids.len() == 2, "expected the two unused tokens: {output}");
    ensure_contains(&cluster.command(LB1, &["token", "revoke", revoked.trim()])?, &[ids[0]])?;
    ensure_fails(cluster.command(LB1, &["token", "revoke", ids[0]]), &["exit status: 6", ids[1]])?;

    cluster.stop(LB3)?;
    cluster.wait(WITNESS, "lb3 to be unreachable", |status| {
        status.nodes.iter().any(|node| node.name == "lb3" && !node.reachable)
    })?;
    let (data_dir, moved) = (cluster.data_dir(LB3), cluster.data_dir(LB3).with_extension("removed"));
    ensure_contains(&cluster.command(WITNESS, &["node", "remove", "lb3"])?, &["hamesh ca rotate"])?;
    cluster.wait(LB1, "the removal", |status| status.nodes.len() == 3)?;
    fs::rename(&data_dir, &moved)?;
    for token in [revoked, before_removal] {
        ensure_fails(cluster.command(LB3, &["join", token.trim()]), &["may have been revoked"])?;
    }

    let outdated = cluster.command(LB1, &["token"])?;
    ensure_contains(&cluster.command(LB1, &["ca", "rotate"])?, &["join tokens revoked: 1"])?;
    ensure_fails(cluster.command(LB3, &["join", outdated.trim()]), &["may have been revoked"])?;
    fs::remove_dir_all(&data_dir)?;
    fs::rename(&moved, &data_dir)?;
    cluster.start(LB3, &[])?;
    wait_refused(fixture, LB3, "invalid peer certificate")?;

    fixture.cluster.kill(LB3)?;
    fs::remove_dir_all(&data_dir)?;
    fixture.cluster.join(LB3, &mut |_| {})
}

/// Runs the command on `director`, and checks that every node has only the new CA, and every director its key.
fn rotate_ca(fixture: &Fixture, director: usize) -> Result<()> {
    let old = credentials(fixture, director)?;
    fixture.cluster.command(director, &["ca", "rotate"])?;
    let new = credentials(fixture, director)?;
    ensure!(new.trusted.len() == 1 && !old.trusted.contains(&new.trusted[0]), "an old CA is still trusted");
    for node in NODES {
        let (found, name) = (credentials(fixture, node)?, fixture.cluster.name(node));
        ensure!(found.trusted == new.trusted, "{name} trusts another CA");
        ensure!(found.authority.is_some() == (node != WITNESS), "{name} wrongly has or lacks the CA key");
    }
    Ok(())
}

fn restart(fixture: &mut Fixture, node: usize) -> Result<()> {
    fixture.cluster.kill(node)?;
    fixture.recover()
}

fn wait_refused(fixture: &Fixture, node: usize, phrase: &str) -> Result<()> {
    fixture.cluster.wait(node, &format!("a connection error with `{phrase}`"), |status| {
        status.nodes.iter().any(|peer| peer.reason.as_ref().is_some_and(|reason| reason.contains(phrase)))
    })?;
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
