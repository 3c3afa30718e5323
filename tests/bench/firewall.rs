//! Runs large firewall commands on the holder of a VIP, and on a host without hamesh.
//!
//! The benchmark fails if a client loses a request, the VIP moves, or hamesh commits a transaction.

use crate::lan::Lan;
use crate::report::terminal_table;
use anyhow::{Result, ensure};
use hamesh_lab::client::{Client, EchoServer};
use hamesh_lab::cluster::{Cluster, cluster_toml};
use hamesh_lab::host::Host;
use hamesh_lab::status::Status;
use hamesh_lab::topology::PRIORITIES;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::workdir::with_fresh_dir;
use hamesh_lab::{LAN_NIC, PREFIX, VIP, ruleset};
use std::fmt::Write;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

const HOLDER: usize = 0;
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);
const COMMAND_TIMEOUT: Duration = Duration::from_mins(5);
/// Lets the transactions of the claim, or the last replies, arrive.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const CLIENT: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);

/// Each command with the number of transactions that it commits. `$1` is the directory of the files.
const COMMANDS: [(&str, &str, u32); 8] = [
    ("load the set", "nft -f $1/set.nft", 1),
    ("replace the set", "nft -f $1/set.nft", 1),
    ("list the ruleset", "nft list ruleset >/dev/null", 0),
    (
        "add an element",
        "nft add element inet bans hosts { 192.0.2.1 }",
        1,
    ),
    ("delete the set", "nft delete table inet bans", 1),
    ("iptables-restore", "iptables-nft-restore $1/rules.v4", 1),
    ("iptables-save", "iptables-nft-save >/dev/null", 0),
    (
        "iptables -D",
        "iptables-nft -D bans -s 100.64.0.0 -j DROP",
        1,
    ),
];

#[derive(clap::Args, Debug)]
pub struct Options {
    /// Addresses in the nftables set
    #[arg(long, default_value_t = 700_000)]
    addresses: u32,
    /// iptables rules
    #[arg(long, default_value_t = 80_000)]
    rules: u32,
}

pub fn run(options: &Options) -> Result<()> {
    with_fresh_dir("firewall", |dir| {
        write_files(dir, options)?;
        let lan = Lan::new(dir, &["lb1", "lb2", "lb3", "witness"])?;
        let mut cluster = lan.configure_cluster(&cluster_toml(VrrpVariant::V3, &PRIORITIES))?;
        cluster.init_and_join(&mut |_| {})?;
        compare(dir, &lan, &cluster)
    })
}

fn compare(dir: &Path, lan: &Lan, cluster: &Cluster) -> Result<()> {
    let holder = lan.host(HOLDER);
    let plain = Host::new("plain", dir)?;
    let client_host = lan.add_host("client", dir)?;
    client_host.add_address(LAN_NIC, CLIENT, PREFIX)?;

    let is_open = |status: &Status| status.vip().is_some_and(|vip| vip.gate == "open");
    let token = |status: Status| status.vip().and_then(|vip| vip.token);
    let token_before = token(cluster.wait(HOLDER, "an open gate", is_open)?);
    let _server = EchoServer::start(holder, VIP.into())?;
    let client = Client::start(&client_host, VIP.into(), REQUEST_INTERVAL)?;
    sleep(SETTLE_TIME);

    let start = Instant::now();
    let mut expected_generation = ruleset::generation(holder)?;
    let mut rows = Vec::new();
    for (name, command, transactions) in COMMANDS {
        let without = time_command(&plain, command, dir)?;
        let beside = time_command(holder, command, dir)?;
        expected_generation += transactions;
        rows.push([
            name.to_owned(),
            format!("{without:.2?}"),
            format!("{beside:.2?}"),
            format!("{:.2}", beside.div_duration_f64(without)),
        ]);
    }
    let end = Instant::now();

    let header = ["command", "without hamesh", "on the holder", "ratio"];
    println!("{}", terminal_table(header, rows.into_iter()));

    sleep(SETTLE_TIME);
    let lost = client.unanswered(start, end).len();
    let own_transactions = ruleset::generation(holder)? - expected_generation;
    println!("lost requests: {lost}; transactions of hamesh: {own_transactions}");
    ensure!(
        token(cluster.status(HOLDER)?) == token_before,
        "the VIP has moved"
    );
    ensure!(
        lost == 0 && own_transactions == 0,
        "the holder was disturbed"
    );
    Ok(())
}

fn time_command(host: &Host, command: &str, dir: &Path) -> Result<Duration> {
    let dir = dir.display().to_string();
    let start = Instant::now();
    host.output(
        Path::new("/bin/bash"),
        &["-ec", command, "-", &dir],
        COMMAND_TIMEOUT,
    )?;
    Ok(start.elapsed())
}

/// Writes a set of addresses that nft cannot merge into ranges, and a chain of iptables rules.
fn write_files(dir: &Path, options: &Options) -> Result<()> {
    let first = Ipv4Addr::new(100, 64, 0, 0).to_bits();
    let addresses = |count| (0..count).map(|index: u32| Ipv4Addr::from_bits(first + 2 * index));

    let mut set = "add table inet bans\ndelete table inet bans\n\
                   table inet bans { set hosts { type ipv4_addr; flags interval; elements = {\n"
        .to_owned();
    for address in addresses(options.addresses) {
        writeln!(set, "{address},")?;
    }
    fs::write(dir.join("set.nft"), set + "}; }; }\n")?;

    let mut rules = "*filter\n:bans - [0:0]\n".to_owned();
    for address in addresses(options.rules) {
        writeln!(rules, "-A bans -s {address} -j DROP")?;
    }
    fs::write(dir.join("rules.v4"), rules + "COMMIT\n")?;
    Ok(())
}
