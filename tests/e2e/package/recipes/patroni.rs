//! The recipe for PostgreSQL with Patroni.

use super::{Fixture, create_cluster, ensure_clean_removal, renumber, run_section};
use crate::host_checks::NetworkState;
use crate::package::setup::ensure_exit;
use crate::recipe::VIP;
use crate::testbed::ensure_contains;
use anyhow::{Result, ensure};
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;

const ETCD: &str = "systemd-run etcd --data-dir /run/etcd \
    --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://10.0.0.13:2379";
const PATRONICTL: &str = "patronictl --config-file /etc/patroni/config.yml";

fn patroni_config(name: &str, address: &str) -> String {
    format!(
        "
scope: main
name: {name}
etcd3: {{ host: '10.0.0.13:2379' }}
restapi: {{ listen: '0.0.0.0:8008', connect_address: '{address}:8008' }}
bootstrap:
  dcs: {{ loop_wait: 1 }}
  initdb: [no-sync]
postgresql:
  listen: '0.0.0.0:5432'
  connect_address: '{address}:5432'
  data_dir: /var/lib/postgresql/patroni
  bin_dir: /usr/lib/postgresql/15/bin
  parameters: {{ unix_socket_directories: /tmp }}
  pg_hba: ['local all all trust', 'host all all all trust', 'host replication all all trust']
  authentication:
    superuser: {{ username: postgres }}
    replication: {{ username: replicator, password: secret }}
"
    )
}

pub fn switchover(lab: &Fixture) -> Result<()> {
    let nodes = lab.install(["db1", "db2", "witness"])?;
    let [db1, db2, witness] = &nodes;
    renumber(lab, &nodes)?;
    witness.bash(ETCD)?;
    for (node, address) in [(db1, "10.0.0.11"), (db2, "10.0.0.12")] {
        node.write(
            "/etc/patroni/config.yml",
            patroni_config(node.name(), address),
        )?;
        node.bash("systemctl start patroni")?;
        wait_for("PostgreSQL", || {
            node.bash("curl --silent --fail localhost:8008/health")
        })?;
        run_section(node, "patroni", "Set up", "")?;
    }

    let before = NetworkState::record(db2)?;
    create_cluster(&nodes, "witness")?;
    wait_primary(lab, db1)?;
    ensure_replica_is_a_standby(db1)?;

    db1.bash(&format!("{PATRONICTL} switchover --candidate db2 --force"))?;
    wait_primary(lab, db2)?;

    // A replica that is really down is a problem.
    db1.bash("systemctl stop patroni")?;
    wait_for("the failed replica in the status", || {
        let status = db2.try_bash("hamesh status")?.stdout;
        ensure_contains(&status, &["DEGRADED", "db1", "outage if"])
    })?;

    ensure_clean_removal(db2, &before)
}

/// Requires every report on `primary` to count db2 as a standby, but not as the target of a move.
fn ensure_replica_is_a_standby(primary: &Container) -> Result<()> {
    let status = primary.bash("hamesh status")?;
    ensure_contains(&status, &["db2 (other role)", "survived"])?;
    ensure!(
        !status.contains("FAULT"),
        "the replica has failed:\n{status}"
    );

    let metrics =
        primary.bash("curl -s --unix-socket /run/hamesh/hamesh.sock http://localhost/metrics")?;
    ensure_contains(&metrics, &["hamesh_vip_standbys{vip=\"main\"} 1"])?;
    let report = primary.try_bash("hamesh doctor")?.stdout;
    ensure_contains(&report, &["no default route on db1, db2", "failed: 0"])?;

    let phrases = ["not a candidate", "does not have the role"];
    ensure_exit(primary, "hamesh vip move main --to db2", 7, &phrases)?;
    ensure_exit(primary, "hamesh node drain db1", 7, &["Switch that role"])
}

/// Waits until the VIP leads to `primary`, which accepts writes, and the cluster is healthy.
fn wait_primary(lab: &Fixture, primary: &Container) -> Result<()> {
    let name = primary.name();
    wait_for(&format!("a write to {name} through the VIP"), || {
        let holder = primary.status()?.vips.remove(0).holder;
        ensure!(holder.as_deref() == Some(name), "the VIP is on {holder:?}");

        let statement = format!("CREATE TABLE IF NOT EXISTS {name} ()");
        lab.client()
            .bash(&format!("psql -h {VIP} -U postgres -c '{statement}'"))
    })?;

    primary.bash("hamesh status --wait=50s --check").map(drop)
}
