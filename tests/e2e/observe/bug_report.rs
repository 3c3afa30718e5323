//! `hamesh doctor --report` has the facts, and none of the secrets.

use super::shell::ensure_result;
use crate::harness::TestCase;
use crate::testbed::{LB1, Testbed, base_config, ensure_contains, network};
use anyhow::{Result, ensure};
use hamesh_lab::host::Host;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use std::fs;
use std::path::Path;

/// Continues the table of the VIP.
const TOML_SECRETS: &str = r#"
# The password was SECRET.
track = [{ script = "db", weight = -1 }, { process = ["db", "-pSECRET"], weight = -1 }]
client_check = [{ http = { path = "/?key=SECRET", regex = "SECRET" }, port = 80 }]
notify.master = { command = ["sh", "-c", "echo SECRET; false"] }

[notify.mail]
to = ["noc@example.org"]
server = "127.0.0.1:587"
starttls = true
username = "SECRET"
password_file = "SECRET"

[vip.db]
interface = "eth0"
vrid = 52
addresses = ["10.77.0.101/24"]
resources = [{ start = ["KEY=SECRET db"], check = ["db", "SECRET"], stop = ["true", "SECRET"] }]

[track_script.db]
command = ["sh", "-c", "echo SECRET; false"]
"#;
const KEEPALIVED_SECRETS: &str = r#"
$WORD=SECRET
vrrp_script db {
    script "/bin/missing -pSECRET"
}
vrrp_instance web {
    interface eth0
    virtual_router_id 51
    SECRET
    authentication {
        auth_type PASS
        auth_pass SECRET
    }
    virtual_ipaddress {
        10.77.0.100/24
    }
    track_script {
        db
    }
    notify_master "/bin/true $WORD" ! SECRET
}
"#;

pub fn cases() -> Vec<TestCase> {
    let case = TestCase::new("observe::bug_report_has_no_secret", has_no_secret);
    vec![case.full().needs(&["ip", "nft"])]
}

fn ensure_report(host: &Host, facts: &[&str]) -> Result<()> {
    let file = host.dir().join("report.json");
    let arguments = format!("doctor --report {}", file.display());
    ensure_result(host, &arguments, 0, &["wrote"])?;

    let report = fs::read_to_string(file)?;
    serde_json::from_str::<serde_json::Value>(&report)?;
    ensure!(!report.contains("SECRET"), "{report}");
    ensure_contains(&report, facts)
}

fn has_no_secret(dir: &Path) -> Result<()> {
    let config = base_config(VrrpVariant::V3) + TOML_SECRETS;
    let mut bed = Testbed::form(network(dir)?, &config)?;
    wait_for("the output of the script", || {
        ensure_contains(&bed.cluster.status_text(LB1, &[])?, &["SECRET"])
    })?;

    let facts = [
        "\"vrid\"",
        "table inet hamesh",
        "inet 10.77.0.11/24",
        "started",
    ];
    ensure_report(bed.host(LB1), &facts)?;
    ensure_report(bed.host(LB1), &["\"problems\"", "is failing"])?;

    bed.cluster.kill(LB1)?;
    ensure_report(bed.host(LB1), &facts)?;

    let cluster_file = bed.cluster.cluster_file(LB1);
    for (mistake, fact) in [
        ("timeout = 'SECRET'", "\"vrid\""),
        ("SECRET", "not valid TOML"),
    ] {
        fs::write(&cluster_file, config.clone() + mistake)?;
        ensure_report(bed.host(LB1), &[fact, "cluster.toml:"])?;
    }

    let node_file = bed.cluster.config_file(LB1);
    let node = fs::read_to_string(&node_file)?
        .replace("cluster = ", "keepalived_config = ")
        .replace("cluster.toml", "keepalived.conf");
    fs::write(node_file, node)?;
    fs::write(
        cluster_file.with_file_name("keepalived.conf"),
        KEEPALIVED_SECRETS,
    )?;
    ensure_report(bed.host(LB1), &["\"vrid\": 51"])
}
