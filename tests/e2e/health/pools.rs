//! Servers that are added and removed at run time, by command and by DNS.

use crate::harness::TestCase;
use crate::testbed::{
    DIRECTORS, LB1, LB2, LB3, Testbed, base_config, ensure_contains, ensure_fails, network,
};
use anyhow::{Result, anyhow, ensure};
use hamesh_balancer::health::ServiceStatus;
use hamesh_lab::LAN_NIC;
use hamesh_lab::cluster::WITNESS;
use hamesh_lab::host::{Host, Process, find_program};
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use nix::mount::{MsFlags, mount};
use std::ffi::OsString;
use std::path::Path;
use std::{fs, thread};

/// The servers need not exist, because the service has no check.
const SERVICE: &str = r#"
[service.web]
vip = "web"
listen = "10.77.0.100:80"
forwarding = "nat"
"#;
const ONE_SERVER: &str = "server = [{ address = '10.9.0.1:80' }]\n";

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "health::last_usable_server_needs_force",
            last_usable_server_needs_force,
        )
        .full(),
        TestCase::new(
            "health::pool_changes_reach_all_directors_and_last",
            pool_changes_reach_all_directors_and_last,
        ),
        TestCase::new(
            "health::pool_is_replaced_through_the_api",
            pool_is_replaced_through_the_api,
        )
        .full()
        .needs(&["curl"]),
        TestCase::new("health::pool_follows_dns", pool_follows_dns)
            .full()
            .needs(&["curl", "dnsmasq"])
            .needs_root(),
        TestCase::new(
            "health::wrong_dns_answers_are_reported",
            wrong_dns_answers_are_reported,
        )
        .full()
        .needs(&["dnsmasq"])
        .needs_root(),
        TestCase::new(
            "health::dns_cannot_name_absent_director",
            dns_cannot_name_absent_director,
        )
        .full()
        .needs(&["dnsmasq"])
        .needs_root(),
    ]
}

fn config(lines: &str) -> String {
    base_config(VrrpVariant::V3) + SERVICE + lines
}

/// Describes each server by the last byte of its address and its IPVS weight, such as `1=5`.
fn table(service: &ServiceStatus) -> String {
    let entries = service.servers.iter().filter_map(|server| {
        let address = server.address.to_string().replace("10.9.0.", "");
        let weight = server.effective_weight?;
        Some(format!("{}={weight}", address.trim_end_matches(":80")))
    });
    entries.collect::<Vec<_>>().join(" ")
}

fn wait_table(bed: &Testbed, expected: &str) -> Result<()> {
    bed.wait_service(&DIRECTORS, "web", expected, |service| {
        table(service) == expected
    })
}

/// Runs `hamesh service` with space-separated `arguments`.
fn service(bed: &Testbed, node: usize, arguments: &str) -> Result<String> {
    let words: Vec<_> = ["service"]
        .into_iter()
        .chain(arguments.split(' '))
        .collect();
    bed.cluster.command(node, &words)
}

/// Sends `replace_servers` with comma-separated JSON objects to lb2, and returns the response.
fn replace_servers(bed: &Testbed, servers: &str) -> Result<String> {
    let body = format!(r#"{{"replace_servers": {{"service": "web", "servers": [{servers}]}}}}"#);
    let socket = bed.cluster.socket(LB2);
    bed.host(LB2).bash(&format!(
        "curl --silent --unix-socket {socket:?} --json '{body}' http://localhost/v1/commands"
    ))
}

fn pool_changes_reach_all_directors_and_last(dir: &Path) -> Result<()> {
    let mut bed = Testbed::form_without_ipvs(network(dir)?, &config(ONE_SERVER))?;

    thread::scope(|scope| {
        let bed = &bed;
        let additions = [
            (LB1, "add web 10.9.0.2:80"),
            (LB2, "add web 10.9.0.3:80 --weight 5"),
            (LB3, "add web 10.9.0.4:80"),
        ];
        let threads = additions.map(|(node, words)| scope.spawn(move || service(bed, node, words)));
        for thread in threads {
            thread.join().map_err(|_| anyhow!("a thread panicked"))??;
        }
        anyhow::Ok(())
    })?;
    wait_table(&bed, "1=1 2=1 3=5 4=1")?;

    ensure_fails(service(&bed, WITNESS, "add web 10.9.0.5:80"), &["witness"])?;
    ensure_fails(service(&bed, LB1, "add web [fd00::1]:80"), &["family"])?;
    ensure_fails(service(&bed, LB1, "remove web 10.9.0.5:80"), &["no server"])?;

    // Removed servers drain, whether they were configured or added.
    service(&bed, LB1, "remove web 10.9.0.1:80")?;
    service(&bed, LB2, "remove web 10.9.0.2:80")?;
    service(&bed, LB3, "weight web 10.9.0.4:80 7")?;
    wait_table(&bed, "1=0 2=0 3=5 4=7")?;

    // The approvals of the servers depend on the CA, which must not take them along.
    bed.cluster.command(LB1, &["ca", "rotate"])?;
    for node in DIRECTORS {
        bed.cluster.kill(node)?;
    }
    for node in DIRECTORS {
        fs::write(
            bed.cluster.cluster_file(node),
            config(&format!("drain_timeout = '1s'\n{ONE_SERVER}")),
        )?;
        bed.cluster.start(node, &[])?;
    }
    bed.cluster.wait_all_connected()?;
    wait_table(&bed, "3=5 4=7")?;

    service(&bed, LB2, "add web 10.9.0.1:80")?;
    wait_table(&bed, "1=1 3=5 4=7")
}

fn last_usable_server_needs_force(dir: &Path) -> Result<()> {
    let servers = "server = [{ address = '10.9.0.1:80' }, { address = '10.9.0.2:80' }]\n";
    let bed = Testbed::form_without_ipvs(network(dir)?, &config(servers))?;

    service(&bed, LB2, "drain web 10.9.0.1:80 --wait")?;
    for words in [
        "drain web 10.9.0.2:80",
        "disable web 10.9.0.2:80",
        "remove web 10.9.0.2:80",
        "weight web 10.9.0.2:80 0",
        "add web 10.9.0.2:80 --weight 0",
    ] {
        ensure_fails(
            service(&bed, LB3, words),
            &["last usable server", "--force"],
        )?;
    }

    service(&bed, LB3, "drain web 10.9.0.2:80 --force --wait")?;
    super::wait_warning(&bed, LB3, "0 of 2 are down, 2 drained")?;

    for verb in ["drain", "remove", "disable"] {
        service(&bed, LB1, "reset web")?;
        service(&bed, LB1, "enable web 10.9.0.1:80 --wait")?;
        service(&bed, LB1, "enable web 10.9.0.2:80 --wait")?;
        wait_table(&bed, "1=1 2=1")?;

        let succeeded = thread::scope(|scope| {
            let take = |node, server| {
                let words = format!("{verb} web 10.9.0.{server}:80");
                let bed = &bed;
                scope.spawn(move || service(bed, node, &words))
            };
            let threads = [take(LB2, 1), take(LB3, 2)];
            threads.map(|thread| thread.join().is_ok_and(|result| result.is_ok()))
        });
        ensure!(succeeded != [true, true], "{verb} took both servers");

        // A command that fails leaves its server in use.
        bed.wait_service(&DIRECTORS, "web", "the results of the race", |service| {
            let table = table(service);
            ["1=1", "2=1"].map(|entry| !table.contains(entry)) == succeeded
        })?;
    }
    Ok(())
}

fn pool_is_replaced_through_the_api(dir: &Path) -> Result<()> {
    let bed = Testbed::form_without_ipvs(network(dir)?, &config(ONE_SERVER))?;
    let replace = |servers: &str| replace_servers(&bed, servers);

    replace(r#"{"address": "10.9.0.2:80"}, {"address": "10.9.0.3:80", "weight": 4}"#)?;
    wait_table(&bed, "1=0 2=1 3=4")?;

    let refusal = replace(r#"{"address": "10.9.0.4:80"}, {"address": "10.9.0.4:80"}"#)?;
    ensure_contains(&refusal, &["listed twice"])?;

    replace(r#"{"address": "10.9.0.1:80"}, {"address": "10.9.0.3:80"}"#)?;
    wait_table(&bed, "1=1 2=0 3=1")?;
    ensure_fails(service(&bed, LB1, "enable web 10.9.0.2:80"), &["removed"])?;

    // The changes are visible, outlast an edit of the file, and can be undone.
    replace(r#"{"address": "10.9.0.3:80"}"#)?;
    let shown = service(&bed, LB2, "show web")?;
    ensure_contains(&shown, &["added 10.9.0.3:80", "removed 10.9.0.1:80"])?;

    let file = dir.join("edited.toml");
    fs::write(&file, config(&ONE_SERVER.replace(".1:", ".5:")))?;
    let dry_run = ["config", "apply", "--dry-run", &file.display().to_string()];
    ensure_contains(&bed.cluster.command(LB2, &dry_run)?, &["service reset web"])?;

    service(&bed, LB3, "reset web")?;
    wait_table(&bed, "1=1 2=0 3=0")
}

/// Starts a name server for the domain `test`, with the space-separated `records` as options.
pub fn start_dns(host: &Host, records: &str) -> Result<Process> {
    let options = "-d -C /dev/null --no-resolv --no-hosts --pid-file= --user=root --local=/test/";
    let words = options.split(' ').chain(records.split_whitespace());
    let arguments: Vec<_> = words.map(OsString::from).collect();

    let program = find_program("dnsmasq").ok_or(anyhow!("dnsmasq is missing"))?;
    host.start("dnsmasq", &program, &arguments, &[])
}

/// Replaces /etc/resolv.conf. Each test has a mount namespace of its own, or a virtual machine.
pub fn use_name_server(dir: &Path, address: &str) -> Result<()> {
    let resolver = dir.join("resolv.conf");
    fs::write(
        &resolver,
        format!("nameserver {address}\noptions timeout:1 attempts:1\n"),
    )?;
    let none = None::<&str>;
    mount(
        Some(&resolver),
        "/etc/resolv.conf",
        none,
        MsFlags::MS_BIND,
        none,
    )?;
    Ok(())
}

fn pool_follows_dns(dir: &Path) -> Result<()> {
    use_name_server(dir, "10.77.0.15")?;

    let topology = network(dir)?;
    let srv = "--srv-host=_web._tcp.test,big.test,80,0,9 --host-record=big.test,10.9.0.9";
    let hosts = "--host-record=web.test,10.9.0.1 --host-record=web.test,10.9.0.2";
    let dns = start_dns(&topology.peer, &format!("{srv} {hosts}"))?;

    let servers = "server = [{ address = 'web.test:80' }, { address = '_web._tcp.test' }]\n";
    let mut bed = Testbed::form_without_ipvs(topology, &config(servers))?;
    wait_table(&bed, "1=1 2=1 9=9")?;

    let refusal = replace_servers(&bed, r#"{"address": "10.9.0.4:80"}"#)?;
    ensure_contains(&refusal, &["follow the DNS name"])?;

    // After its return, this server must still leave with its record.
    service(&bed, LB1, "remove web 10.9.0.1:80")?;
    service(&bed, LB1, "add web 10.9.0.1:80")?;

    let wait_failure = |bed: &Testbed, name: &str| {
        wait_for("a failed lookup", || {
            let status = bed.cluster.status_text(LB1, &[])?;
            ensure_contains(&status, &["keeps its servers", name])
        })
    };

    // Neither a missing name server nor a missing name changes the pool, even across a restart.
    drop(dns);
    wait_failure(&bed, "_web._tcp.test")?;
    bed.cluster.stop(LB1)?;
    bed.cluster.start(LB1, &[])?;
    let dns = start_dns(&bed.topology.peer, &srv.replace(",0,9", ",0,8"))?;
    wait_table(&bed, "1=1 2=1 9=8")?;
    wait_failure(&bed, "web.test:80")?;

    drop(dns);
    let hosts = hosts.replace("10.9.0.1", "10.9.0.3");
    let _dns = start_dns(&bed.topology.peer, &format!("{srv} {hosts}"))?;
    wait_table(&bed, "1=1 2=1 3=1 9=9")?;
    wait_table(&bed, "1=0 2=1 3=1 9=9")
}

/// Each director has its own name server. The answers of lb1 apply while its lookup works.
fn wrong_dns_answers_are_reported(dir: &Path) -> Result<()> {
    use_name_server(dir, "127.0.0.1")?;
    let servers = "server = [{ address = '_web._tcp.test' }]\n";
    let bed = Testbed::form_without_ipvs(network(dir)?, &config(servers))?;

    let srv = "--srv-host=_web._tcp.test,a.test,80,10 --srv-host=_web._tcp.test,b.test,80,20";
    let serve = |node, address: &str| {
        let hosts = format!("--host-record=a.test,{address} --host-record=b.test,10.9.0.2");
        start_dns(bed.host(node), &format!("{srv} {hosts}"))
    };
    let wait_warning = |phrases: &[&str]| {
        wait_for("a warning", || {
            ensure_contains(&bed.cluster.status_text(LB3, &[])?, phrases)
        })
    };

    let lb1_dns = serve(LB1, "10.9.0.1")?;
    wait_table(&bed, "1=1 2=0")?;
    let lb2_dns = serve(LB2, "10.9.0.3")?;
    wait_warning(&["differently than lb1", "10.9.0.3:80"])?;
    drop((lb1_dns, lb2_dns));

    for (address, cause) in [
        ("127.0.0.1", "loopback"),
        ("10.77.0.100", "it is a VIP"),
        ("10.77.0.12", "it is a director"),
    ] {
        let _dns = serve(LB1, address)?;
        wait_warning(&["keeps its servers", cause])?;
        wait_table(&bed, "1=1 2=0")?;
    }

    // The name server refuses this target, which must not hide the other two.
    let refused = "10.9.0.4 --srv-host=_web._tcp.test,c.example.org,80,30";
    let _dns = serve(LB1, refused)?;
    wait_warning(&["cannot resolve its target c.example.org"])?;
    wait_table(&bed, "1=1 2=0 4=1")?;

    service(&bed, LB2, "drain web 10.9.0.1:80")?;
    service(&bed, LB2, "remove web 10.9.0.4:80")?;
    wait_table(&bed, "1=0 2=1 4=0")?;
    ensure_contains(&service(&bed, LB2, "show web")?, &["backup (in use)"])
}

fn dns_cannot_name_absent_director(dir: &Path) -> Result<()> {
    use_name_server(dir, "10.77.0.15")?;
    let topology = network(dir)?;
    let records =
        ["10.9.0.1", "10.9.0.2", "10.77.0.12"].map(|ip| format!("--host-record=web.test,{ip} "));
    let servers = "server = [{ address = 'web.test:80' }]\n";
    let mut bed = Testbed::form_without_ipvs(topology, &config(servers))?;

    bed.cluster.stop(LB2)?;
    bed.cluster.wait(LB1, "lb2 to be unreachable", |status| {
        status.nodes.iter().any(|node| !node.reachable)
    })?;
    let dns = start_dns(&bed.topology.peer, &records.concat())?;
    let wait_servers = |expected: &str| {
        bed.wait_service(&[LB1, LB3], "web", expected, |service| {
            table(service) == expected
        })
    };
    wait_servers("1=1 2=1")?;

    // A listed server turns out to be a director, and the name server no longer answers.
    drop(dns);
    bed.host(LB3).add_address(LAN_NIC, [10, 9, 0, 2], 32)?;
    wait_servers("1=1").map(drop)
}
