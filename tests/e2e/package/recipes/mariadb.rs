//! The recipe for MariaDB.

use super::{Fixture, create_cluster, ensure_clean_removal, renumber, run_section};
use crate::host_checks::NetworkState;
use crate::recipe::VIP;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;

const APPLICATION_SCHEMA: &str = "
    CREATE DATABASE app;
    CREATE TABLE app.orders (id INT PRIMARY KEY);
    CREATE USER app IDENTIFIED BY 'app';
    GRANT SELECT, INSERT ON app.* TO app";
const SCRIPT_LOG: &str = "journalctl --identifier mariadb-promote --output cat";

pub fn primary_switch(lab: &Fixture) -> Result<()> {
    let nodes = lab.install(["db1", "db2", "witness"])?;
    let [db1, db2, _] = &nodes;
    renumber(lab, &nodes)?;
    for (node, variables) in [
        (db1, "SERVER_ID=1 PEER=10.0.0.12"),
        (db2, "SERVER_ID=2 PEER=10.0.0.11"),
    ] {
        run_section(
            node,
            "mariadb",
            "Set up the databases",
            &format!("{variables} PASSWORD=secret"),
        )?;
    }
    for node in [db1, db2] {
        run_section(node, "mariadb", "Set up hamesh", "")?;
    }
    let before = NetworkState::record(db1)?;
    create_cluster(&nodes, "witness")?;
    wait_promoted(db1)?;
    sql(db1, APPLICATION_SCHEMA)?;
    insert_order(lab, 1)?;

    late_holder_is_rejected(db1, db2)?;
    insert_order(lab, 2)?;
    planned_move_waits_for_replication(lab, db1, db2)?;

    db2.bash("systemctl stop mariadb")?;
    wait_promoted(db1)?;
    insert_order(lab, 5)?;
    db2.bash("systemctl start mariadb")?;
    ensure!(is_read_only(db2)?, "the former primary started writable");
    wait_for("the former primary to replicate", || {
        ensure!(
            sql(db2, "SELECT MAX(id) FROM app.orders")? == "5",
            "the last order is missing"
        );
        Ok(())
    })?;

    ensure_clean_removal(db1, &before)
}

/// Freezes db2's hamesh and its running script, lets db1 take the VIP back, and then continues only
/// the script.
fn late_holder_is_rejected(db1: &Container, db2: &Container) -> Result<()> {
    // The lock holds db2's script in its first call.
    db1.bash("systemd-run mariadb -e \"DO GET_LOCK('failover', 60); DO SLEEP(600)\"")?;
    let locker: u64 = wait_for("the lock", || {
        Ok(sql(db1, "SELECT IS_USED_LOCK('failover')")?.parse()?)
    })?;
    db1.bash("hamesh vip move main --to db2")?;
    let script = wait_for("db2's script", || {
        db2.bash("pgrep --oldest --exact mariadb-promote")
    })?;
    let stale_token = token(db2)?;
    let hamesh =
        "$(systemctl show --property MainPID --value hamesh) $(pgrep --exact hamesh-daemon)";
    db2.bash(&format!("kill -STOP {} {hamesh}", script.trim()))?;
    sql(db1, &format!("KILL {locker}"))?;

    let current_token = wait_promoted(db1)?;
    ensure!(
        current_token > stale_token,
        "token {current_token} follows {stale_token}"
    );
    db2.bash(&format!("kill -CONT {script}"))?;
    wait_script_log(
        db2,
        &format!("stale fencing token {stale_token}, highest is {current_token}"),
    )?;
    // No `backup` script has run on db2, so the database alone has kept it read-only.
    ensure!(
        is_read_only(db2)? && !is_read_only(db1)?,
        "the late script changed the primary"
    );

    // A script that starts late is rejected by the new primary.
    let late = db2.try_bash(&format!("HAMESH_TOKEN={stale_token} mariadb-promote"))?;
    ensure!(
        late.stderr.contains("rejected the demotion: ERROR 1644"),
        "the script printed: {}",
        late.stderr
    );
    ensure!(
        is_read_only(db2)? && !is_read_only(db1)?,
        "the late script changed the primary"
    );
    db2.bash("systemctl kill --signal CONT hamesh").map(drop)
}

fn planned_move_waits_for_replication(
    lab: &Fixture,
    db1: &Container,
    db2: &Container,
) -> Result<()> {
    wait_for("db2 to be a candidate", || {
        let vips = db1.status()?.vips;
        ensure!(
            vips.iter()
                .flat_map(|vip| &vip.candidates)
                .any(|candidate| candidate.node == "db2"),
            "{vips:?}"
        );
        Ok(())
    })?;
    sql(db2, "STOP REPLICA SQL_THREAD")?;
    insert_order(lab, 3)?;
    db1.bash("hamesh vip move main --to db2")?;
    wait_for("db2's script to wait for replication", || {
        ensure!(
            sql(db2, "SHOW PROCESSLIST")?.contains("MASTER_GTID_WAIT"),
            "no session waits"
        );
        Ok(())
    })?;
    ensure!(
        is_read_only(db1)? && is_read_only(db2)?,
        "a server is writable during the switch"
    );
    sql(db2, "START REPLICA SQL_THREAD")?;
    wait_promoted(db2)?;
    insert_order(lab, 4)?;
    let orders = sql(db2, "SELECT GROUP_CONCAT(id ORDER BY id) FROM app.orders")?;
    ensure!(
        orders == "1,2,3,4",
        "the new primary has the orders {orders}"
    );
    Ok(())
}

/// Waits until `node` holds the VIP and is writable. Returns the token, on which the status, the
/// log and the script agree.
fn wait_promoted(node: &Container) -> Result<u64> {
    wait_for(&format!("the promotion of {}", node.name()), || {
        let token = token(node)?;
        check_script_log(node, &format!("promoted with token {token}"))?;
        let log = node.journal("hamesh")?;
        ensure!(
            log.split_whitespace()
                .any(|field| field == format!("token={token}")),
            "token {token} is not logged"
        );
        ensure!(!is_read_only(node)?, "the server is read-only");
        Ok(token)
    })
}

/// The token of the lease that `node` holds.
fn token(node: &Container) -> Result<u64> {
    let vip = node
        .status()?
        .vips
        .into_iter()
        .find(|vip| vip.holder.as_deref() == Some(node.name()));
    vip.and_then(|vip| vip.token)
        .with_context(|| format!("{} does not hold the VIP", node.name()))
}

fn wait_script_log(node: &Container, text: &str) -> Result<()> {
    wait_for(&format!("`{text}`"), || check_script_log(node, text))
}

fn check_script_log(node: &Container, text: &str) -> Result<()> {
    let log = node.bash(SCRIPT_LOG)?;
    ensure!(
        log.lines().any(|line| line.ends_with(text)),
        "the script's log lacks `{text}`:\n{log}"
    );
    Ok(())
}

fn is_read_only(node: &Container) -> Result<bool> {
    Ok(sql(node, "SELECT @@read_only")? == "1")
}

fn sql(node: &Container, statements: &str) -> Result<String> {
    Ok(node
        .bash(&format!("mariadb --skip-column-names -e \"{statements}\""))?
        .trim()
        .to_owned())
}

/// Writes through the VIP, with an application's account.
fn insert_order(lab: &Fixture, id: u32) -> Result<()> {
    let command = format!(
        "mariadb --no-defaults -h {VIP} -u app -papp -e 'INSERT INTO app.orders VALUES ({id})'"
    );
    lab.client().bash(&command).map(drop)
}
