//! The web dashboard in a real browser. It is opened on lb3, so it must learn of faults from the
//! other nodes.

use super::browser::{Browser, ENTER, ESCAPE, PROGRAMS};
use super::host_routes;
use crate::harness::{TestCase, hamesh};
use crate::testbed::{LB1, LB2, LB3, Testbed, base_config, ip, network};
use anyhow::{Result, ensure};
use hamesh_lab::LAN_NIC;
use hamesh_lab::cluster::{Cluster, WITNESS};
use hamesh_lab::host::Host;
use hamesh_lab::metrics::METRICS_ADDRESS;
use hamesh_lab::variant::VrrpVariant;
use serde_json::json;
use socket2::{Domain, Socket, Type};
use std::fmt::Write;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const TOKEN: &str = "correct-horse-battery-staple";
const SCRIPT_OUTPUT: &str = "<img src=//example.org/x onerror=alert(1)> <b>disk full</b>";
const TRACKER_AND_SERVICE: &str = r#"track = [{ script = "check" }]

[track_script.check]
command = ["/bin/sh", "-c", "! cat /run/fail"]
interval = "500ms"
timeout = "60s"

[service.shop]
vip = "web"
listen = "10.77.0.100:80"
forwarding = "nat"
server = [{ address = "10.77.0.15:8001" }, { address = "10.77.0.15:8002" }]
check = { tcp = {}, interval = "500ms", timeout = "5s", fall = 2, rise = 1 }
"#;

const HOLDER: &str = "tr[data-vip=web] .holder";
const CONFIRM: &str = "dialog button[type=submit]";
const TOKEN_FIELD: &str = "dialog input[type=password]";
const SEARCH: &str = "input[type=search]";

pub fn cases() -> Vec<TestCase> {
    let cases = [
        TestCase::new(
            "observe::dashboard_shows_faults_with_their_causes",
            shows_faults_with_their_causes,
        )
        .needs_root(),
        TestCase::new(
            "observe::dashboard_sends_only_confirmed_commands",
            sends_only_confirmed_commands,
        ),
        TestCase::new(
            "observe::dashboard_shows_who_announces_host_routes",
            shows_who_announces_host_routes,
        ),
        TestCase::new(
            "observe::dashboard_marks_stale_data_and_recovers",
            marks_stale_data_and_recovers,
        ),
        TestCase::new(
            "observe::dashboard_pages_a_large_configuration",
            pages_a_large_configuration,
        )
        .needs(&["ip"]),
    ];
    cases.map(|case| case.needs(&PROGRAMS).full()).into()
}

fn shows_faults_with_their_causes(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let (_healthy, failing) = (listen(&topology.peer, 8001)?, listen(&topology.peer, 8002)?);
    let mut bed = Testbed::form_without_ipvs(
        topology,
        &(base_config(VrrpVariant::V3) + TRACKER_AND_SERVICE),
    )?;
    let browser = open_dashboard(bed.host(LB3), "services/shop")?;

    browser.wait_text("#servers tbody tr", &["10.77.0.15:8002", "up"])?;
    drop(failing);
    browser.wait_text(
        "#servers tbody tr:first-child",
        &["10.77.0.15:8002", "out of pool"],
    )?;
    for column in 3..=5 {
        browser.wait_text(
            &format!("#servers td:nth-child({column})"),
            &["down", "connection refused"],
        )?;
    }
    browser.wait_text("#traffic", &["No counters from lb1", "not programmed"])?;
    browser.save_screenshots("service")?;

    browser.click("nav a[href='#/']")?;
    browser.wait_text(HOLDER, &["lb1"])?;
    let marker = bed.host(LB1).dir().join("run/fail");
    fs::write(&marker, SCRIPT_OUTPUT)?;
    browser.wait_text(HOLDER, &["lb2"])?;
    for selector in ["[data-node=lb1]", "#problems li", "tr[data-vip=web]"] {
        browser.wait_text(selector, &["lb1", "script check", SCRIPT_OUTPUT])?;
    }
    ensure!(
        browser.count("main img, main b")? == 0,
        "the script's output was interpreted as HTML"
    );
    wait_latest_period(&browser, &["lb1 -> lb2", "script check"])?;
    browser.save_screenshots("overview")?;

    browser.click("tr[data-vip=web] a")?;
    bed.host(LB2).set_link_up(LAN_NIC, false)?;
    browser.wait_text("#explanation tr", &["lb2", "Ineligible", LAN_NIC, "down"])?;
    browser.wait_text("#explanation tr", &["lb3", "Holder"])?;
    browser.wait_text("#problems li", &["no standby"])?;
    wait_latest_period(&browser, &["lb2 -> lb3", LAN_NIC])?;
    browser.save_screenshots("vip")?;

    bed.host(LB2).set_link_up(LAN_NIC, true)?;
    fs::remove_file(marker)?;
    browser.wait_text("#explanation tr", &["lb1", "Holder"])?;
    browser.wait_text("#explanation tr", &["lb2", "Standby"])?;

    // The search box must keep its focus and selection while the list below it changes.
    browser.click("nav a[href='#/events']")?;
    browser.fill(SEARCH, "renewal")?;
    browser.evaluate("document.activeElement.setSelectionRange(2, 5)")?;
    bed.cluster.kill(LB1)?;
    browser.wait_text(
        "#events tbody tr",
        &["web", "lb1 -> lb2", "no renewal from lb1 reached a quorum"],
    )?;
    let selection = browser.evaluate(
        "['value', 'selectionStart', 'selectionEnd'].map((p) => document.activeElement[p])",
    )?;
    ensure!(
        selection == json!(["renewal", 2, 5]),
        "the search box changed to {selection}"
    );
    browser.save_screenshots("events")?;

    browser.click("nav a[href='#/']")?;
    browser.wait_text("[data-node=lb1]", &["Unreachable"])?;
    bed.cluster.kill(LB2)?;
    bed.cluster.kill(WITNESS)?;
    browser.wait_text("#banner", &["lb3 has no quorum"])?;
    browser.wait_text("#health", &["Critical"])?;
    browser.wait_text("#problems li", &["quorum", "lb2"])?;
    browser.save_screenshots("no-quorum")?;
    ensure_clean(&browser, &[])
}

fn sends_only_confirmed_commands(dir: &Path) -> Result<()> {
    let mut bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    let browser = open_dashboard(bed.host(LB3), "")?;
    browser.click("[aria-label='Drain lb1']")?;
    browser.wait_text(
        "dialog",
        &["read-only", "hamesh node drain lb1", "admin.token_file"],
    )?;
    ensure!(
        browser.count(CONFIRM)? == 0,
        "a read-only listener offers the command"
    );
    browser.save_screenshots("read-only")?;
    browser.click("dialog button")?;

    let (token_file, config) = (
        bed.host(LB3).dir().join("token"),
        bed.host(LB3).dir().join("hamesh.toml"),
    );
    fs::write(&token_file, TOKEN)?;
    fs::set_permissions(&token_file, PermissionsExt::from_mode(0o600))?;
    fs::write(
        &config,
        format!(
            "{}token_file = {token_file:?}\n",
            fs::read_to_string(&config)?
        ),
    )?;
    bed.cluster.restart(LB3)?;
    browser.wait_text("tr[data-vip=web]", &["lb2, lb3"])?;

    browser.press("[aria-label='Drain lb1']", ENTER)?;
    browser.fill(TOKEN_FIELD, &format!("{TOKEN}{ESCAPE}"))?;
    browser.wait_absent("dialog[open]")?;

    browser.click("[aria-label='Move web']")?;
    browser.press("dialog select", "lb3")?;
    browser.fill(TOKEN_FIELD, &format!("wrong{ENTER}"))?;
    browser.wait_text("dialog .callout", &["Move failed", "token"])?;
    browser.save_screenshots("move")?;
    let status = bed.status_json(LB3)?;
    ensure!(
        status["vips"][0]["holder"] == "lb1" && status["vips"][0]["pinned"].is_null(),
        "web moved: {status}"
    );
    ensure!(
        status["nodes"][0]["drained"] == false,
        "the cancelled drain took effect: {status}"
    );

    let confirm = |result: &str, owner: &str| {
        browser.click(CONFIRM)?;
        browser.wait_text("dialog .callout", &[result])?;
        browser.click("dialog button")?;
        bed.topology.wait_owner(owner)?;
        browser.wait_text(HOLDER, &[owner])
    };
    browser.fill(TOKEN_FIELD, TOKEN)?;
    confirm("web is on lb3", "lb3")?;
    browser.click("[aria-label='Unpin web']")?;
    confirm("web is unpinned", "lb1")?;
    browser.click("[aria-label='Drain lb1']")?;
    browser.wait_text("dialog", &["1 VIP will move to other nodes: web"])?;
    confirm("lb1 is drained", "lb2")?;
    browser.click("[aria-label='Undrain lb1']")?;
    confirm("lb1 is back in service", "lb1")?;
    ensure_clean(&browser, &["net::ERR_", "status of 401"])
}

fn shows_who_announces_host_routes(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let cluster = Cluster::form(&topology, hamesh(), host_routes::CONFIG, |_| {})?;
    let browser = open_dashboard(&topology.directors[LB3].host, "")?;
    browser.wait_text("tr[data-vip=web]", &["anycast", "lb1, lb2, lb3"])?;
    browser.wait_text("tr[data-vip=db]", &["routed", "lb1", "Move"])?;
    browser.wait_text(".summary", &["2 of 2 held", "Each is redundant"])?;
    ensure!(
        browser.count("tr[data-vip=web] button")? == 0,
        "an anycast VIP can be moved"
    );
    browser.click("[aria-label='Drain lb1']")?;
    browser.wait_text(
        "dialog",
        &[
            "1 VIP will move to other nodes: db",
            "lb1 will withdraw web",
        ],
    )?;
    browser.click("dialog button")?;

    cluster.command(LB3, &["node", "drain", "lb1"])?;
    browser.wait_text("[data-node=lb1]", &["Holds no VIP"])?;
    browser.wait_text(
        ".timeline-row[data-vip=web] .withdrawn[aria-label*='an operator drained lb1']",
        &[],
    )?;
    browser.wait_text(
        ".timeline-row[data-vip=db] .period[aria-label*='route moved from lb1 to lb2']",
        &[],
    )?;
    ensure!(
        browser.count(".timeline-row[data-vip=web] .track")? == 3,
        "a director has no bar"
    );
    ensure!(
        browser.count(".timeline-row[data-vip=web] .vacant")? == 0,
        "a withdrawal is shown as an outage"
    );
    browser.save_screenshots("host-routes")?;

    browser.click("tr[data-vip=web] a")?;
    browser.wait_text("#explanation tr", &["lb2", "Announces"])?;
    browser.wait_text("#explanation tr", &["lb1", "Ineligible", "drained"])?;
    ensure!(
        browser.count("main button")? == 0,
        "an anycast VIP can be moved"
    );
    browser.save_screenshots("anycast")?;
    ensure_clean(&browser, &[])
}

fn marks_stale_data_and_recovers(dir: &Path) -> Result<()> {
    let mut bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    let browser = open_dashboard(bed.host(LB3), "")?;
    let wait_stale = || {
        browser.wait_text("#banner", &["Stale data", "lb3"])?;
        browser.wait_text("#health", &["Unknown"])?;
        browser.wait_text(&format!("main.stale {HOLDER}"), &["lb1"])
    };
    let wait_live = || {
        browser.wait_absent("main.stale, #banner p")?;
        browser.wait_text(".source", &["lb3", "live"])
    };
    browser.wait_text(HOLDER, &["lb1"])?;
    wait_live()?;

    bed.cluster.freeze(LB3)?;
    wait_stale()?;
    browser.save_screenshots("stale")?;
    bed.cluster.thaw(LB3)?;
    wait_live()?;

    bed.cluster.kill(LB3)?;
    wait_stale()?;
    bed.cluster.start(LB3, &[])?;
    wait_live()?;
    bed.cluster
        .command(LB1, &["vip", "move", "web", "--to", "lb2"])?;
    wait_latest_period(&browser, &["lb1 -> lb2"])?;

    let phone = json!({ "width": 375, "height": 1400, "deviceScaleFactor": 1, "mobile": false });
    browser.devtools("Emulation.setDeviceMetricsOverride", &phone)?;
    browser.save_screenshots("narrow")?;
    let fits = browser.evaluate("document.documentElement.scrollWidth <= innerWidth")?;
    ensure!(fits == true, "the page is wider than a phone");
    ensure_clean(&browser, &["net::ERR_"])
}

/// One node with 1,000 VIPs, each with a service. The first service is large, and the servers of
/// the last are down.
fn pages_a_large_configuration(dir: &Path) -> Result<()> {
    const VRIDS_PER_LINK: usize = 250;
    const MAX_ELEMENTS: u64 = 2500;

    let topology = network(dir)?;
    let host = &topology.directors[LB1].host;
    let mut config = "[lease]\nttl = \"30s\"\n".to_owned();
    for link in 0..4 {
        ip(
            host,
            &format!("link add lan{link} type veth peer name peer{link}"),
        )?;
        host.set_link_up(&format!("peer{link}"), true)?;
        host.add_address(&format!("lan{link}"), [10, 80, link, 254], 24)?;
    }
    for index in 0..1000 {
        let (link, vrid) = (index / VRIDS_PER_LINK, index % VRIDS_PER_LINK + 1);
        let servers = if index == 0 { 1037 } else { 36 };
        let servers = (1..=servers)
            .map(|port| format!("{{ address = \"127.0.0.2:{port}\" }}"))
            .collect::<Vec<_>>();
        writeln!(
            config,
            "[vip.vip{index:03}]\ninterface = \"lan{link}\"\nvrid = {vrid}\naddresses = [\"10.80.{link}.{vrid}/24\"]\n\
             [service.service{index:03}]\nvip = \"vip{index:03}\"\nlisten = \"10.80.{link}.{vrid}:80\"\n\
             forwarding = \"nat\"\nserver = [{}]",
            servers.join(", ")
        )?;
    }
    config += "check = { tcp = {}, interval = \"2s\", fall = 1 }\n";
    let cluster = Cluster::configure(&topology, hamesh(), &config)?;
    cluster.command(LB1, &["init"])?;
    let arguments = [
        "run".into(),
        "--no-ipvs".into(),
        "--config".into(),
        host.dir().join("hamesh.toml").into(),
    ];
    let _daemon = host.start("hamesh", hamesh(), &arguments, &[])?;
    // Chromium aborts its requests whenever an address of its host changes.
    cluster.wait(LB1, "every VIP to be up", |status| {
        status.vips.iter().all(|vip| vip.state == "MASTER")
    })?;

    let browser = open_dashboard(host, "")?;
    let check_page = |name: &str, selector: &str, phrases: &[&str]| {
        browser.wait_text(selector, phrases)?;
        let elements = browser.count("*")?;
        ensure!(
            elements <= MAX_ELEMENTS,
            "the {name} page has {elements} elements"
        );
        browser.save_screenshots(&format!("large-{name}"))
    };
    check_page(
        "overview",
        ".summary",
        &["1,000 of 1,000 held", "of 37,001 up"],
    )?;
    browser.click("nav a[href='#/timeline']")?;
    check_page("timeline", ".pager", &["1–25 of 1,000"])?;
    browser.click("nav a[href='#/events']")?;
    check_page("events", ".pager", &["1–50 of"])?;

    browser.click("nav a[href='#/vips']")?;
    browser.click(".pager button:last-child")?;
    check_page("vips", "#vips", &["vip050", "51–100 of 1,000"])?;
    browser.fill(SEARCH, "10.80.3.250")?;
    browser.wait_text("#vips", &["1 of 1,000", "vip999"])?;

    browser.click("nav a[href='#/services']")?;
    check_page(
        "services",
        "#services tbody tr:first-child",
        &["service999", "36 down"],
    )?;
    browser.click("a[href='#/services/service000']")?;
    browser.click(".pager button:last-child")?;
    check_page("servers", "#servers", &["127.0.0.2:51", "51–100 of 1,037"])?;
    browser.fill(SEARCH, ":1037")?;
    browser.wait_text("#servers tbody tr:only-child", &["127.0.0.2:1037"])?;
    ensure_clean(&browser, &[])
}

/// Starts a real server. Its backlog holds the connections of all TCP checks, so it need not accept
/// them.
fn listen(host: &Host, port: u16) -> Result<Socket> {
    let socket = host
        .netns()
        .run(|| Ok(Socket::new(Domain::IPV4, Type::STREAM, None)?))?;
    socket.bind(&SocketAddr::from(([0, 0, 0, 0], port)).into())?;
    socket.listen(4096)?;
    Ok(socket)
}

fn base_url() -> String {
    format!("http://{METRICS_ADDRESS}/")
}

fn open_dashboard(host: &Host, page: &str) -> Result<Browser> {
    let browser = Browser::start(host)?;
    // The browser's own start page is not part of the test.
    browser.open("about:blank")?;
    browser.take_requested_urls()?;
    browser.take_console_messages()?;
    browser.open(&format!("{}#/{page}", base_url()))?;
    Ok(browser)
}

/// Waits until the timeline shows `phrases` when its latest period has the keyboard focus.
fn wait_latest_period(browser: &Browser, phrases: &[&str]) -> Result<()> {
    let labels = phrases
        .iter()
        .map(|phrase| format!("[aria-label*='{phrase}']"))
        .collect::<Vec<_>>()
        .concat();
    browser.wait_text(&format!(".period:last-child{labels}"), &[])?;
    browser
        .evaluate("document.querySelector('.period:last-child').focus({ preventScroll: true })")?;
    browser.wait_text(".period:focus .tooltip", phrases)
}

/// Checks that all requests went to the daemon, and that every console message contains one of
/// `expected`.
fn ensure_clean(browser: &Browser, expected: &[&str]) -> Result<()> {
    let (own, external): (Vec<_>, Vec<_>) = browser
        .take_requested_urls()?
        .into_iter()
        .partition(|url| url.starts_with(&base_url()));
    ensure!(!own.is_empty(), "the browser recorded no request");
    ensure!(external.is_empty(), "the page requested {external:?}");
    let mut messages = browser.take_console_messages()?;
    messages.retain(|message| !expected.iter().any(|phrase| message.contains(phrase)));
    ensure!(messages.is_empty(), "the console has {messages:#?}");
    Ok(())
}
