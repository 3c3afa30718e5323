//! The metrics, their description in the manual, and the alert rules and Grafana dashboard under a
//! real Prometheus.

use super::service::two_server_service;
use crate::harness::{TestCase, hamesh};
use crate::testbed::{DIRECTORS, LB1, LB2, LB3, Testbed, base_config, network};
use anyhow::{Context, Result, ensure};
use hamesh_lab::cluster::{Cluster, MESH_PORT, WITNESS};
use hamesh_lab::disk::SmallDisk;
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::host::{Host, Process};
use hamesh_lab::metrics::{METRICS_ADDRESS, metrics_page};
use hamesh_lab::topology::Topology;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use regex::Regex;
use serde_json::Value;
use socket2::SockRef;
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fs, thread};

const MONITORING: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/monitoring");
const MANUAL: &str = include_str!("../../../deploy/docs/reference/monitoring.md");
const NODES: [usize; 4] = [WITNESS, LB3, LB2, LB1];
const PROMETHEUS_ADDRESS: &str = "127.0.0.1:9090";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Continues the VIP's section. The relative path gives each director its own tracked file.
const TRACKER: &str = "track = [{ file = \"tracked\", weight = 1 }]\n";
/// Continues the VIP's section. Some alert rules select its results.
const CLIENT_CHECK: &str = "client_check = [{ ping = {}, interval = '200ms', timeout = '2s' }]\n";
/// Some alert rules select anycast VIPs, and every selector must match a series.
const ANYCAST_VIP: &str = "[vip.dns]\nmode = \"anycast\"\naddresses = [\"203.0.113.53/32\"]\n";

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "observe::manual_lists_every_metric",
            manual_lists_every_metric,
        ),
        TestCase::new(
            "observe::alert_rules_pass_their_unit_tests",
            alert_rules_pass_their_unit_tests,
        )
        .needs(&["promtool"])
        .full(),
        TestCase::new(
            "observe::prometheus_alerts_on_faults_and_fills_the_dashboard",
            prometheus_observes_faults,
        )
        .needs(&["prometheus", "promtool"])
        .full(),
    ]
}

fn manual_lists_every_metric(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let _cluster = Cluster::bootstrap(
        &topology,
        hamesh(),
        &base_config(VrrpVariant::V3),
        &mut |_| {},
    )?;
    ensure_matches_manual(&metrics_page(&topology.directors[LB1].host)?)
}

/// Compares the name, type and help text of every family, and the labels of those that have
/// samples.
fn ensure_matches_manual(page: &str) -> Result<()> {
    let row = Regex::new(r"(?m)^\| `(hamesh_\w+)` \| (\w+) \|(.*)\| (.*) \|$")?;
    let family = Regex::new(r"(?m)^# HELP (\w+) (.*)\.\n# TYPE \w+ (\w+)$")?;
    let documented = row
        .captures_iter(MANUAL)
        .map(|row| [1, 2, 4].map(|at| row[at].to_owned()))
        .collect::<BTreeSet<_>>();
    let exported = family
        .captures_iter(page)
        .map(|help| [1, 3, 2].map(|at| help[at].to_owned()))
        .collect::<BTreeSet<_>>();
    let differences = documented
        .symmetric_difference(&exported)
        .collect::<Vec<_>>();
    ensure!(
        !exported.is_empty() && differences.is_empty(),
        "only in the manual or on the page: {differences:#?}"
    );

    let label = Regex::new(r#"[{,](\w+)=""#)?;
    for row in row.captures_iter(MANUAL) {
        let name = format!(
            "{}{}",
            &row[1],
            if &row[2] == "histogram" { "_count" } else { "" }
        );
        let Some(sample) = page
            .lines()
            .find(|line| line.split(['{', ' ']).next() == Some(&name))
        else {
            continue;
        };
        let labels = label
            .captures_iter(sample)
            .map(|label| format!("`{}`", &label[1]))
            .collect::<Vec<_>>();
        ensure!(
            labels.join(", ") == row[3].trim(),
            "the manual lists other labels for {sample}"
        );
    }
    Ok(())
}

fn alert_rules_pass_their_unit_tests(dir: &Path) -> Result<()> {
    let (rules, tests) = (
        format!("{MONITORING}/alerts.yml"),
        format!("{MONITORING}/alerts.test.yml"),
    );
    Host::new("promtool", dir)?.bash(&format!("promtool test rules '{tests}' >&2"))?;
    let (rules, tests) = (fs::read_to_string(rules)?, fs::read_to_string(tests)?);
    for alert in rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
    {
        ensure!(
            tests.contains(&format!("alertname: {alert}\n")),
            "{alert} has no test"
        );
        ensure!(
            MANUAL.contains(&format!("| `{alert}` |")),
            "{alert} is not in the manual"
        );
    }
    Ok(())
}

fn prometheus_observes_faults(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let listen = |port| -> Result<TcpListener> {
        let listener = topology
            .peer
            .netns()
            .run(|| Ok(TcpListener::bind(("0.0.0.0", port))?))?;
        // The checks' connections are never accepted, so they all stay in the backlog.
        SockRef::from(&listener).listen(i32::MAX)?;
        Ok(listener)
    };
    let (_first_server, second_server) = (listen(8001)?, listen(8002)?);
    for director in &topology.directors {
        director
            .host
            .bash("echo 1 >/proc/sys/net/ipv4/ip_forward")?;
    }
    let config = base_config(VrrpVariant::V3)
        + TRACKER
        + CLIENT_CHECK
        + ANYCAST_VIP
        + &two_server_service("http");
    let disk = SmallDisk::mount(&topology.directors[LB3].host.dir().join("data"), 32)?;
    let mut bed = Testbed::new(topology, "lb1", |topology| {
        form_with_public_metrics(topology, &config)
    })?;
    let prometheus = Prometheus::start(&bed)?;
    prometheus.wait_query(r#"count(hamesh_vip_standbys{vip="web"} == 2) == 4"#)?;
    prometheus.wait_query("absent(ALERTS) and max(hamesh_health) == 0")?;

    disk.fill()?;
    drop(second_server);
    ensure!(
        bed.reload(LB3, "[vip.web]\nvird = 1\n").is_err(),
        "the reload succeeded"
    );
    set_trackers(&bed, &[LB2, LB3], "-254")?;
    prometheus.wait_alert("HameshRealServersDown", r#"service="http""#)?;
    prometheus.wait_alert("HameshReloadRejected", r#"instance="lb3""#)?;
    prometheus.wait_alert("HameshVipFault", r#"instance="lb2", vip="web""#)?;
    prometheus.wait_alert(
        "HameshTrackerDown",
        r#"instance="lb3", tracker=~"file .*tracked""#,
    )?;
    prometheus.wait_alert("HameshVipNoStandby", r#"vip="web""#)?;
    prometheus.wait_query(r#"hamesh_problems{instance="lb1", node="lb2", code="tracker_down"}"#)?;
    prometheus.wait_query(r#"hamesh_vip_health{instance="lb1"} == 1"#)?;
    for host in DIRECTORS
        .map(|director| bed.host(director))
        .into_iter()
        .chain([&bed.topology.witness])
    {
        let (page, file) = (metrics_page(host)?, host.dir().join("metrics"));
        ensure_matches_manual(&page)?;
        fs::write(&file, page)?;
        host.bash(&format!("promtool check metrics <'{}'", file.display()))?;
    }
    set_trackers(&bed, &[LB2, LB3], "0")?;
    bed.reload(LB3, &config)?;
    prometheus.wait_query("min(hamesh_config_last_reload_successful) == 1")?;
    prometheus.wait_query(r#"min(hamesh_vip_standbys{vip="web"}) == 2"#)?;

    for target in ["lb2", "lb3", "lb1", "lb2", "lb3", "lb1"] {
        bed.cluster
            .command(LB2, &["vip", "move", "web", "--to", target])?;
        bed.topology.wait_owner(target)?;
    }
    prometheus.wait_alert("HameshVipFlapping", r#"vip="web", alertstate="firing""#)?;
    prometheus
        .wait_query(r#"hamesh_failover_duration_seconds_count{instance="lb2", previous_holder="resigned"} == 2"#)?;
    prometheus.wait_alert(
        "HameshDiskProblem",
        r#"node="lb3", code="disk_nearly_full""#,
    )?;
    bed.cluster.kill(LB1)?;
    prometheus.wait_alert("HameshNodeDown", r#"instance="lb1""#)?;
    prometheus.wait_alert("HameshNodeUnreachable", r#"node="lb1""#)?;
    prometheus.wait_query(
        r#"sum(hamesh_failover_duration_seconds_count{previous_holder="silent"}) == 1"#,
    )?;

    let ports = bed.topology.mesh_ports();
    let _blocked = bed
        .topology
        .mesh
        .cut(&ports, &ports, FrameFilter::Udp(MESH_PORT + 1));
    prometheus.wait_alert("HameshLeasePortBlocked", r#"node="lb2""#)?;
    prometheus.wait_alert("HameshVipNotServed", r#"vip="web""#)?;
    prometheus.wait_query("min(hamesh_health) == 2")?;

    prometheus.check_rules()?;
    prometheus.check_dashboard()
}

fn form_with_public_metrics(topology: &Topology, config: &str) -> Result<Cluster> {
    let mut cluster = Cluster::configure(topology, hamesh(), config)?.without_ipvs();
    for file in NODES.map(|node| cluster.cluster_file(node).with_file_name("hamesh.toml")) {
        let public = format!("0.0.0.0:{}", METRICS_ADDRESS.port());
        fs::write(
            &file,
            fs::read_to_string(&file)?.replace(&METRICS_ADDRESS.to_string(), &public),
        )?;
    }
    cluster.init_and_join(&mut |_| {})?;
    Ok(cluster)
}

fn set_trackers(bed: &Testbed, directors: &[usize], value: &str) -> Result<()> {
    directors
        .iter()
        .try_for_each(|director| Ok(fs::write(bed.host(*director).dir().join("tracked"), value)?))
}

/// A Prometheus on the witness that scrapes all nodes over the mesh network, with their names as
/// `instance`.
struct Prometheus {
    host: Host,
    started: u64,
    _process: Process,
}

impl Prometheus {
    fn start(bed: &Testbed) -> Result<Self> {
        let targets = NODES.map(|node| {
            let (address, name) = (bed.topology.mesh_address(node), bed.cluster.name(node));
            format!(
                "{{ targets: ['{address}:{}'], labels: {{ instance: {name} }} }}",
                METRICS_ADDRESS.port()
            )
        });
        let host = bed.topology.witness.clone();
        let config = format!(
            "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\n\
             rule_files: ['{MONITORING}/alerts.yml']\n\
             scrape_configs: [{{ job_name: hamesh, static_configs: [{}] }}]\n",
            targets.join(", ")
        );
        fs::write(host.dir().join("prometheus.yml"), config)?;
        let args = [
            format!("--config.file={}/prometheus.yml", host.dir().display()).into(),
            format!("--storage.tsdb.path={}/tsdb", host.dir().display()).into(),
            format!("--web.listen-address={PROMETHEUS_ADDRESS}").into(),
        ];
        let process = host.start("prometheus", Path::new("prometheus"), &args, &[])?;
        Ok(Self {
            host,
            started: unix_time()?,
            _process: process,
        })
    }

    /// Returns the `data` of a successful response.
    fn get(&self, path: &str, parameters: &[(&str, &str)]) -> Result<Value> {
        let encode = |byte: u8| {
            if byte.is_ascii_alphanumeric() {
                char::from(byte).into()
            } else {
                format!("%{byte:02x}")
            }
        };
        let parameters = parameters.iter().map(|(name, value)| {
            format!("{name}={}", value.bytes().map(encode).collect::<String>())
        });
        let target = format!(
            "/api/v1/{path}?{}",
            parameters.collect::<Vec<_>>().join("&")
        );
        let response = self.host.netns().run(|| {
            let mut stream = TcpStream::connect(PROMETHEUS_ADDRESS)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            // HTTP/1.0 rules out a chunked response.
            stream.write_all(format!("GET {target} HTTP/1.0\r\n\r\n").as_bytes())?;
            Ok(io::read_to_string(stream)?)
        })?;
        let mut response: Value =
            serde_json::from_str(response.split_once("\r\n\r\n").context("no body")?.1)?;
        ensure!(response["status"] == "success", "{target}: {response}");
        Ok(response["data"].take())
    }

    fn query(&self, query: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(
            self.get("query", &[("query", query)])?["result"].take(),
        )?)
    }

    /// Returns the series that have a value other than NaN at some time since the start. Fails if
    /// there is none.
    fn history(&self, query: &str) -> Result<Vec<Value>> {
        let (query, start, end) = (
            &format!("({query}) >= 0"),
            self.started.to_string(),
            (unix_time()? + 1).to_string(),
        );
        let mut data = self.get(
            "query_range",
            &[
                ("query", query),
                ("start", &start),
                ("end", &end),
                ("step", "0.5"),
            ],
        )?;
        let series: Vec<Value> = serde_json::from_value(data["result"].take())?;
        ensure!(!series.is_empty(), "`{query}` has never had a value");
        Ok(series)
    }

    fn wait_query(&self, query: &str) -> Result<()> {
        let result = wait_for(&format!("`{query}`"), || {
            thread::sleep(POLL_INTERVAL);
            ensure!(!self.query(query)?.is_empty(), "it has no result");
            Ok(())
        });
        let problems = r#"{__name__=~"ALERTS|hamesh_problems"}"#;
        result.with_context(|| {
            format!(
                "with {}",
                Value::from(self.query(problems).unwrap_or_default())
            )
        })
    }

    /// Waits until an alert is pending or firing.
    fn wait_alert(&self, name: &str, matchers: &str) -> Result<()> {
        self.wait_query(&format!(
            "ALERTS{{alertname=\"{name}\", job=\"hamesh\", {matchers}}}"
        ))
    }

    fn ensure_series_exist(&self, query: &str) -> Result<()> {
        let selector = Regex::new(r"\b((?:instance:)?hamesh_[\w:]+|up)\b(\{[^}]*\})?")?;
        ensure!(selector.is_match(query), "`{query}` selects no series");
        selector
            .find_iter(query)
            .try_for_each(|selector| self.history(selector.as_str()).map(drop))
    }

    fn check_rules(&self) -> Result<()> {
        let data = self.get("rules", &[])?;
        for rule in items(&data["groups"]).flat_map(|group| items(&group["rules"])) {
            ensure!(rule["health"] == "ok", "{rule}");
            self.ensure_series_exist(rule["query"].as_str().context("a rule has no query")?)?;
        }
        Ok(())
    }

    /// Every panel must have shown data, with the labels that its legend uses.
    fn check_dashboard(&self) -> Result<()> {
        let members = self.history("hamesh_cluster_info")?;
        let cluster_id = members[0]["metric"]["cluster_id"]
            .as_str()
            .context("no cluster ID")?;

        let mut text = fs::read_to_string(format!("{MONITORING}/grafana-dashboard.json"))?;
        for (variable, value) in [
            ("$cluster", cluster_id),
            ("$vip", "web"),
            ("$service", "http"),
            ("$__rate_interval", "10s"),
        ] {
            text = text.replace(variable, value);
        }
        let dashboard: Value = serde_json::from_str(&text)?;
        let (legend_label, label_values) = (
            Regex::new(r"\{\{(\w+)\}\}")?,
            Regex::new(r"^label_values\((.*), (\w+)\)$")?,
        );
        let ensure_label = |query: &str, label: &str| {
            let has_label = self
                .history(query)?
                .iter()
                .all(|series| series["metric"][label].is_string());
            ensure!(has_label, "`{query}` has no label `{label}`");
            Ok(())
        };
        for variable in
            items(&dashboard["templating"]["list"]).filter(|variable| variable["type"] == "query")
        {
            let call = variable["query"]
                .as_str()
                .and_then(|query| label_values.captures(query));
            let call = call.with_context(|| format!("unsupported variable: {variable}"))?;
            ensure_label(&call[1], &call[2])?;
        }
        let targets = items(&dashboard["panels"])
            .flat_map(|panel| items(&panel["targets"]))
            .collect::<Vec<_>>();
        ensure!(
            targets.len() == text.matches("\"expr\"").count(),
            "some queries are not in a top-level panel"
        );
        for target in targets {
            let query = target["expr"].as_str().context("a panel has no query")?;
            self.ensure_series_exist(query)?;
            self.history(query)?;
            let legend = target["legendFormat"].as_str().unwrap_or_default();
            legend_label
                .captures_iter(legend)
                .try_for_each(|label| ensure_label(query, &label[1]))?;
        }
        Ok(())
    }
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn unix_time() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs())
}
