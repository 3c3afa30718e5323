//! The health URLs.

use super::client::expect;
use crate::testbed::{DIRECTORS, LB1, LB2, Testbed, base_config, ensure_contains, network};
use anyhow::Result;
use hamesh_lab::LAN_NIC;
use hamesh_lab::cluster::MESH_PORT;
use hamesh_lab::host::Host;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{holds_for, wait_for};
use std::path::Path;
use std::time::Duration;

const DARK_WINDOW: Duration = Duration::from_secs(3);

/// Checks all URLs on all nodes. The cluster is ready if and only if there is a `holder`.
fn check_urls(hosts: &[&Host], holder: Option<usize>) -> Result<()> {
    let status = |is_ok| if is_ok { 200 } else { 503 };
    for (node, host) in hosts.iter().enumerate() {
        for method in ["GET", "HEAD", "OPTIONS"] {
            expect(host, &format!("{method} /healthz"), 200)?;
            expect(host, &format!("{method} /readyz"), status(holder.is_some()))?;
            expect(
                host,
                &format!("{method} /v1/vips/web/master"),
                status(holder == Some(node)),
            )?;
            expect(host, &format!("{method} /v1/vips/wbe/master"), 404)?;
        }
    }
    Ok(())
}

pub fn unserved_vip(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    let hosts = [
        &DIRECTORS.map(|node| bed.host(node))[..],
        &[&bed.topology.witness],
    ]
    .concat();
    let wait_holder = |holder| {
        wait_for(&format!("the URLs to show {holder:?}"), || {
            check_urls(&hosts, holder)
        })
    };
    wait_holder(Some(LB1))?;
    wait_for("lb2 to be a candidate", || {
        ensure_contains(
            &expect(hosts[LB1], "GET /v1/vips/web", 200)?,
            &[r#""successor":"lb2""#],
        )
    })?;
    bed.cluster
        .command(LB1, &["vip", "move", "web", "--to", "lb2"])?;
    expect(hosts[LB1], "GET /v1/vips/web/master", 503)?;
    wait_holder(Some(LB2))?;
    bed.cluster.command(LB1, &["vip", "unpin", "web"])?;

    // In both of these faults, Raft keeps its quorum.
    let block = format!(
        "nft 'add table inet test; add chain inet test in {{ type filter hook input priority 0; }}; \
         add rule inet test in udp dport {} drop'",
        MESH_PORT + 1
    );
    hosts
        .iter()
        .try_for_each(|host| host.bash(&block).map(drop))?;
    wait_holder(None)?;
    holds_for(DARK_WINDOW, || check_urls(&hosts, None))?;
    hosts
        .iter()
        .try_for_each(|host| host.bash("nft delete table inet test").map(drop))?;
    wait_holder(Some(LB1))?;

    DIRECTORS
        .into_iter()
        .try_for_each(|node| bed.host(node).set_link_up(LAN_NIC, false))?;
    wait_holder(None)?;
    ensure_contains(
        &expect(hosts[LB1], "GET /readyz", 503)?,
        &["web", "no holder"],
    )
}
