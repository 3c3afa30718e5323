//! The web dashboard in a real browser. It is opened on lb3, so it must learn of faults from the
//! other nodes.

use super::browser::{Browser, ENTER, ESCAPE, PROGRAMS};
use super::clients::drop_packets;
use super::host_routes;
use crate::harness::{TestCase, hamesh};
use crate::testbed::{LB1, LB2, LB3, Testbed, base_config, ensure_contains, ip, network};
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{Cluster, WITNESS};
use hamesh_lab::frame::FrameFilter;
use hamesh_lab::host::Host;
use hamesh_lab::metrics::METRICS_ADDRESS;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::{LAN_NIC, MESH_NIC};
use serde_json::json;
use socket2::{Domain, Socket, Type};
use std::fmt::Write;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

pub(super) const TOKEN: &str = "correct-horse-battery-staple";
const SCRIPT_OUTPUT: &str = "<img src=//example.org/x onerror=alert(1)> <b>disk full</b>";
pub(super) const TRACKER_AND_SERVICE: &str = r#"track = [{ script = "check" }]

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

/// A VIP with a long name, a long address and a resource.
const WIDE_VIP_CONFIG: &str = r#"
[vip.customer_portal_frontend_with_a_very_long_name]
interface = "eth0"
vrid = 60
addresses = ["fd77:1234:5678:9abc:def0:1234:5678:9abc/64"]
track = [{ script = "check" }]

[[vip.customer_portal_frontend_with_a_very_long_name.resources]]
name = "marker"
start = ["/bin/touch", "/run/marker"]
check = ["/usr/bin/test", "-e", "/run/marker"]
stop = ["/bin/rm", "-f", "/run/marker"]
"#;
const WIDE_VIP: &str = "customer_portal_frontend_with_a_very_long_name";

/// A client check and a service for web, and a VIP without a standby whose name precedes it.
const CLIENT_CHECK_CONFIG: &str = r#"
client_check = [{ ping = {}, interval = "200ms", timeout = "500ms" }]

[service.shop]
vip = "web"
listen = "10.77.0.100:80"
forwarding = "nat"
server = [{ address = "10.77.0.15:8001" }]

[vip.api]
interface = "eth0"
vrid = 60
addresses = ["10.77.0.101/24"]
priority = { lb1 = 100 }
"#;

const PHONE_WIDTH: u32 = 390;
const PHONE_HEIGHT: u32 = 700;
/// The least width at which tables are not shown as cards.
const TABLET_WIDTH: u32 = 1024;
/// Lists the terms outside the problems that belong on the details page, or is null.
const INTERNAL_TERMS: &str = "\
    [...document.querySelectorAll('main > :not(#problems)')]
        .map((e) => e.innerText)
        .join(' ')
        .match(/raft|leader|voter|token|gate/gi)";
/// Lists the elements that extend beyond the window, or that scroll or clip their content sideways.
pub(super) const OVERFLOWING_ELEMENTS: &str = "\
    [...document.querySelectorAll('body *:not(.hidden, .period *, input, select)')]
        .filter((e) => e.checkVisibility())
        .filter((e) => e.getBoundingClientRect().right > innerWidth || e.scrollWidth > e.clientWidth + 1)
        .map((e) => e.outerHTML.slice(0, 200))";
/// Gives the latest period of the timeline each width up to 60 px, and lists how much of its label
/// is then visible, without repetitions.
const LABEL_VISIBILITIES: &str = "\
    [...new Set(Array.from({ length: 60 }, (_, width) => {
        const period = document.querySelector('.period:last-child');
        period.style.width = `${width}px`;
        const range = new Range();
        range.selectNodeContents(period.querySelector('.name span'));
        const text = range.getBoundingClientRect();
        const box = period.getBoundingClientRect();
        if (text.top >= box.bottom) return 'none';
        return text.right > box.right + 1 ? 'part' : 'all';
    }))]";

pub(super) const HOLDER: &str = "tr[data-vip=web] .holder";
const NEXT_FAILURE: &str = "tr[data-vip=web] .outlook";
pub(super) const CONFIRM: &str = "dialog button[type=submit]";
pub(super) const TOKEN_FIELD: &str = "dialog input[type=password]";
const SEARCH: &str = "input[type=search]";

pub fn cases() -> Vec<TestCase> {
    let cases = [
        TestCase::new(
            "observe::dashboard_opens_with_the_vips_and_blames_the_failed_node",
            opens_with_the_vips_and_blames_the_failed_node,
        ),
        TestCase::new(
            "observe::dashboard_shows_configuration_only_with_the_token",
            shows_configuration_only_with_the_token,
        ),
        TestCase::new(
            "observe::dashboard_and_status_follow_corrected_racks",
            follows_corrected_racks,
        ),
        TestCase::new("observe::dashboard_fits_a_phone", fits_a_phone).needs_root(),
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
            "observe::dashboard_of_an_isolated_holder_claims_no_outage",
            isolated_holder_claims_no_outage,
        ),
        TestCase::new(
            "observe::dashboard_of_a_cut_off_standby_claims_no_outage",
            cut_off_standby_claims_no_outage,
        ),
        TestCase::new(
            "observe::dashboard_shows_a_failing_client_check",
            shows_a_failing_client_check,
        )
        .needs(&["nft"]),
        TestCase::new(
            "observe::dashboard_of_a_witness_offers_no_commands",
            witness_offers_no_commands,
        ),
        TestCase::new(
            "observe::dashboard_pages_a_large_configuration",
            pages_a_large_configuration,
        )
        .needs(&["ip"]),
    ];
    cases.map(|case| case.needs(&PROGRAMS).full()).into()
}

fn follows_corrected_racks(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    let browser = open_dashboard(bed.host(LB3), "")?;
    let status = || bed.cluster.status_text(LB3, &[]);
    let set_rack = |node, rack: &str| {
        let file = bed.cluster.config_file(node);
        let edit = format!("sed -i 's|^rack.*|rack = \"{rack}\"|' {}", file.display());
        bed.cluster.host(node).bash(&edit)?;
        bed.cluster.command(node, &["reload"])
    };
    ensure!(!status()?.to_lowercase().contains("rack"));

    set_rack(LB2, "r2")?;
    browser.wait_text(
        "#problems",
        &["the quorum ends if rack r1 fails", "third rack"],
    )?;
    browser.wait_text(".headline", &["Degraded", "Cause: the quorum ends"])?;
    browser.wait_text(NEXT_FAILURE, &["Outage if rack r1 fails"])?;
    ensure_contains(
        &status()?,
        &["DEGRADED", "RACK", "loss of a rack: outage if r1"],
    )?;

    set_rack(WITNESS, "10.9.0.0/24")?;
    browser.wait_text("#nodes", &["Loss of a rack: survived", "r2", "subnet"])?;
    ensure_contains(
        &status()?,
        &["subnet 10.9.0.0/24", "loss of a rack: survived"],
    )?;
    bed.ensure_never_two_owners()
}

fn opens_with_the_vips_and_blames_the_failed_node(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    let browser = open_dashboard(bed.host(LB3), "")?;
    browser.resize(PHONE_WIDTH, PHONE_HEIGHT)?;
    browser.wait_text(&format!("{HOLDER} .serving"), &["lb1"])?;
    browser.wait_text(NEXT_FAILURE, &["Survived"])?;
    browser.wait_text("tr[data-vip=web] .clients", &["Not tested"])?;
    browser.wait_text("[data-node=lb1] .serving", &["Serves web"])?;
    ensure!(
        browser.count("#nodes .serving")? == 1,
        "several nodes are marked as serving"
    );
    ensure!(
        browser.count("nav a[href='#/services'], nav a[href='#/trackers']")? == 0,
        "an empty page is offered"
    );
    ensure!(
        browser.count("nav a[href='#/vips'], nav a[href='#/timeline']")? == 0,
        "a list is offered for one VIP"
    );
    let internals = browser.evaluate(INTERNAL_TERMS)?;
    ensure!(internals.is_null(), "the overview mentions {internals}");

    // With lb3 drained, the loss of lb2 also leaves the VIP without a standby.
    bed.cluster.command(LB1, &["node", "drain", "lb3"])?;
    for interface in [LAN_NIC, MESH_NIC] {
        bed.host(LB2).set_link_up(interface, false)?;
    }
    browser.wait_text("[data-node=lb2]", &["Unreachable"])?;
    browser.wait_text(NEXT_FAILURE, &["Outage if", "lb1"])?;
    browser.wait_text("[data-problem=node_unreachable]", &["lb2: is unreachable"])?;
    browser.wait_text(".headline", &["Cause: lb2 is unreachable"])?;
    browser.wait_absent("#problems li:not([data-problem=node_unreachable]) > .icon:not(.info)")?;
    ensure!(
        browser.count("[data-problem=node_unreachable]")? == 1,
        "the problem is repeated"
    );
    for node in ["lb1", "witness"] {
        browser.wait_text(&format!("[data-node={node}] .badge"), &["Up"])?;
    }

    browser.save_screenshots("unplugged")?;
    let sections =
        browser.evaluate("[...document.querySelectorAll('section')].map((s) => s.id)")?;
    ensure!(
        sections == json!(["vips", "problems", "nodes", "timeline"]),
        "the sections are {sections}"
    );
    let is_on_first_screen = browser.evaluate(&format!(
        "document.querySelector({NEXT_FAILURE:?}).getBoundingClientRect().bottom + scrollY < innerHeight"
    ))?;
    ensure!(is_on_first_screen == true, "the VIP needs scrolling");

    browser.click("[aria-label='Drain lb1']")?;
    browser.wait_text("dialog", &["No node can take over web", "read-only"])?;
    browser.click("dialog button")?;

    browser.click("nav a[href='#/details']")?;
    browser.wait_text("#cluster", &["Raft leader", "Raft term", "Format level"])?;
    browser.wait_text("#leases tbody tr", &["web", "lb1 200", "closed"])?;
    browser.wait_text("#problems li", &["no standby"])?;

    browser.open(&format!("{}#/events?kind=bogus", base_url()))?;
    browser.wait_text("#events tbody tr", &["web"])?;
    ensure_clean(&browser, &[])
}

fn shows_configuration_only_with_the_token(dir: &Path) -> Result<()> {
    let config = base_config(VrrpVariant::V3);
    let bed = Testbed::form(network(dir)?, &config)?;
    let file = bed.cluster.cluster_file(LB1).with_file_name("new.toml");
    fs::write(&file, format!("{config}# edited, password hunter2\n"))?;
    bed.cluster
        .command(LB1, &["config", "apply", &file.to_string_lossy()])?;

    let browser = open_dashboard(bed.host(LB3), "configuration")?;
    browser.wait_text(
        "#revisions tbody tr:first-child",
        &["Revision 2", "Confirmed", "@lb1"],
    )?;
    browser.wait_text("#text", &["hamesh config show", "admin.token_file"])?;

    bed.cluster.set_api_token(TOKEN)?;
    bed.cluster.command(LB3, &["reload"])?;
    browser.click("nav a[href='#/']")?;
    browser.click("nav a[href='#/configuration']")?;
    browser.fill("#text input", &format!("wrong{ENTER}"))?;
    browser.wait_text("#text .callout", &["does not match"])?;
    browser.fill("#text input", &format!("{TOKEN}{ENTER}"))?;
    browser.wait_text("#text pre", &["[vip.web]", "# edited, password *******"])?;
    browser.save_screenshots("configuration")?;

    browser.click("[data-revision='1'] a")?;
    browser.wait_text("#text", &["revision 1", "[vip.web]"])?;
    let text = browser.evaluate("document.querySelector('#text pre').textContent")?;
    ensure!(text == config, "revision 1 is shown as {text}");
    ensure_clean(&browser, &["status of 401", "status of 403"])
}

fn fits_a_phone(dir: &Path) -> Result<()> {
    let config = base_config(VrrpVariant::V3) + TRACKER_AND_SERVICE + WIDE_VIP_CONFIG;
    let topology = network(dir)?;
    let _server = listen(&topology.peer, 8001)?;
    let bed = Testbed::form_without_ipvs(topology, &config)?;
    bed.cluster.set_api_token(TOKEN)?;
    bed.cluster.command(LB3, &["reload"])?;
    let long_word = "x".repeat(100);
    fs::write(bed.host(LB1).dir().join("run/fail"), &long_word)?;

    let browser = open_dashboard(bed.host(LB3), "")?;
    browser.resize(PHONE_WIDTH, PHONE_HEIGHT)?;
    let ensure_fits = |name: &str| {
        browser.save_screenshots(&format!("phone-{name}"))?;
        let overflowing = browser.evaluate(OVERFLOWING_ELEMENTS)?;
        ensure!(
            overflowing == json!([]),
            "these elements of the {name} page are too wide: {overflowing:#}"
        );
        Ok(())
    };
    browser.wait_text(HOLDER, &["lb2"])?;
    browser.wait_text("#problems", &["output: [hidden]"])?;

    browser.open(&format!("{}#/configuration", base_url()))?;
    browser.wait_text("#text", &["API token"])?;
    ensure_fits("configuration")?;
    enter_token(&browser)?;
    ensure_fits("file")?;

    browser.click("nav a[href='#/']")?;
    browser.wait_text("#problems", &[&long_word])?;
    browser.wait_text("#timeline", &[WIDE_VIP])?;
    ensure_fits("overview")?;
    let visibilities = browser.evaluate(LABEL_VISIBILITIES)?;
    ensure!(
        visibilities == json!(["none", "all"]),
        "the visible share of a label is {visibilities}"
    );

    let wide_vip_page = format!("vips/{WIDE_VIP}");
    for (page, selector, phrase) in [
        ("vips", "#vips", "fd77:1234"),
        ("vips/web", "#explanation", long_word.as_str()),
        (wide_vip_page.as_str(), "#resources", "marker"),
        ("timeline", "#timeline", WIDE_VIP),
        ("events", "#events", long_word.as_str()),
        ("services", "#services", "shop"),
        ("services/shop", "#servers", "connection refused"),
        ("trackers", "#resources", "marker"),
        ("details", "#leases", WIDE_VIP),
    ] {
        browser.open(&format!("{}#/{page}", base_url()))?;
        browser.wait_text(selector, &[phrase])?;
        ensure_fits(&page.replace('/', "-"))?;
    }

    browser.click("nav a[href='#/']")?;
    browser.resize(TABLET_WIDTH, PHONE_HEIGHT)?;
    browser.wait_text("#vips", &[WIDE_VIP])?;
    let is_cut = browser.evaluate(
        "[...document.querySelectorAll('#vips .scroll')].some((e) => e.scrollWidth > e.clientWidth)",
    )?;
    ensure!(is_cut == false, "the table of VIPs is too wide");

    browser.resize(PHONE_WIDTH, PHONE_HEIGHT)?;
    browser.click(&format!("[aria-label='Move {WIDE_VIP}']"))?;
    browser.wait_text("dialog", &["API token"])?;
    ensure_fits("move")?;
    ensure_clean(&browser, &["net::ERR_", "status of 401"])
}

fn shows_faults_with_their_causes(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let (_healthy, failing) = (listen(&topology.peer, 8001)?, listen(&topology.peer, 8002)?);
    let mut bed = Testbed::form_without_ipvs(
        topology,
        &(base_config(VrrpVariant::V3) + TRACKER_AND_SERVICE),
    )?;
    bed.cluster.set_api_token(TOKEN)?;
    bed.cluster.command(LB3, &["reload"])?;
    let browser = open_dashboard(bed.host(LB3), "configuration")?;
    enter_token(&browser)?;

    browser.open(&format!("{}#/services/shop", base_url()))?;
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

    bed.cluster
        .command(LB1, &["service", "drain", "shop", "10.77.0.15:8002"])?;
    browser.wait_text("#servers .badge.info", &["drained"])?;
    browser.wait_absent("#servers .critical, #servers .down")?;
    browser.open(&format!("{}#/services/shop?state=drained", base_url()))?;
    browser.wait_text("#servers tbody tr:only-child", &["10.77.0.15:8002"])?;

    browser.click("nav a[href='#/trackers']")?;
    browser.wait_text("#trackers tbody tr", &["script check", "Up", "web"])?;

    browser.click("nav a[href='#/']")?;
    browser.wait_text(HOLDER, &["lb1"])?;
    let marker = bed.host(LB1).dir().join("run/fail");
    fs::write(&marker, SCRIPT_OUTPUT)?;
    browser.wait_text(HOLDER, &["lb2"])?;
    browser.wait_text("[data-node=lb1]", &["Fault"])?;
    browser.wait_text("#problems li", &["lb1", "script check", SCRIPT_OUTPUT])?;
    ensure!(
        browser.count("main img, main b")? == 0,
        "the script's output was interpreted as HTML"
    );
    browser.wait_text("#timeline .note", &["lb1 -> lb2", "script check"])?;
    wait_latest_period(&browser, &["lb1 -> lb2", "script check"])?;
    browser.save_screenshots("overview")?;

    browser.click("nav a[href='#/trackers']")?;
    browser.wait_text("#trackers", &["Trackers on lb3"])?;
    browser.wait_text("#problems li", &["lb1", "script check"])?;
    browser.save_screenshots("trackers")?;

    browser.click("#trackers a[href='#/vips/web']")?;
    bed.host(LB2).set_link_up(LAN_NIC, false)?;
    browser.wait_text("#explanation tr", &["lb2", "Ineligible", LAN_NIC, "down"])?;
    browser.wait_text("#explanation tr", &["lb3", "Serves"])?;
    browser.wait_text("#problems li", &["no standby"])?;
    wait_latest_period(&browser, &["lb2 -> lb3", LAN_NIC])?;
    browser.save_screenshots("vip")?;

    bed.host(LB2).set_link_up(LAN_NIC, true)?;
    fs::remove_file(marker)?;
    browser.wait_text("#explanation tr", &["lb1", "Serves"])?;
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
    browser.wait_text(".period.vacant[aria-label*='lb1 -> lb2']", &[])?;
    bed.cluster.kill(LB2)?;
    bed.cluster.kill(WITNESS)?;
    browser.wait_text("#banner", &["lb3 has no quorum", "lb3 cannot reach web"])?;
    browser.wait_text(".headline", &["web is not reachable from lb3"])?;
    browser.wait_text("#health", &["Critical"])?;
    browser.wait_text(NEXT_FAILURE, &["unknown"])?;
    browser.wait_absent(".serving")?;
    browser.save_screenshots("no-quorum")?;
    browser.click("nav a[href='#/details']")?;
    browser.wait_text("#problems li", &["quorum", "lb2"])?;
    ensure_clean(&browser, &["status of 401"])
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
    browser.wait_text("tr[data-vip=web] button:focus", &["Move"])?;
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
    browser.wait_text(".headline", &["Both VIPs are served", "would survive"])?;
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
    browser.wait_absent("[data-node=lb1] .serving")?;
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
    browser.click("[aria-label='Drain lb1']")?;
    browser.wait_text("dialog", &["Cannot reach the daemon"])?;
    bed.cluster.start(LB3, &[])?;
    wait_live()?;
    browser.wait_text("dialog", &["read-only"])?;
    browser.wait_absent("dialog .callout.critical")?;
    browser.click("dialog button")?;
    bed.cluster
        .command(LB1, &["vip", "move", "web", "--to", "lb2"])?;
    wait_latest_period(&browser, &["lb1 -> lb2"])?;

    // A node that starts alone has no evidence of the holder, neither now nor in retrospect.
    for node in [LB3, LB1, LB2, WITNESS] {
        bed.cluster.kill(node)?;
    }
    bed.cluster.start(LB3, &[])?;
    wait_latest_period(&browser, &["unknown from", "no sign of the holder"])?;
    for node in [LB1, WITNESS] {
        bed.cluster.start(node, &[])?;
    }
    browser.wait_text(".period.unobserved[aria-label*='unknown for']", &[])?;
    browser.save_screenshots("power-cut")?;
    ensure_clean(&browser, &["net::ERR_"])
}

fn isolated_holder_claims_no_outage(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    let browser = open_dashboard(bed.host(LB1), "")?;
    wait_latest_period(&browser, &["lb1 from"])?;

    // With the mesh still up, lb1 would hand the VIP over.
    for interface in [MESH_NIC, LAN_NIC] {
        bed.host(LB1).set_link_up(interface, false)?;
    }
    browser.wait_text("#banner", &["web may be down", "lb1 has no quorum"])?;
    wait_latest_period(&browser, &["unknown from", "lb1 cannot determine"])?;
    browser.wait_text("tr[data-vip=web] .standbys", &["unknown"])?;
    ensure_clean(&browser, &["net::ERR_"])
}

fn cut_off_standby_claims_no_outage(dir: &Path) -> Result<()> {
    let config = base_config(VrrpVariant::V3) + CLIENT_CHECK_CONFIG;
    let bed = Testbed::form_without_ipvs(network(dir)?, &config)?;
    let browser = open_dashboard(bed.host(LB3), "vips/web")?;
    wait_latest_period(&browser, &["lb1 from"])?;

    // lb3 still reaches other hosts on the LAN, so the holder seems to have failed.
    let topology = &bed.topology;
    let _mesh = topology.mesh.cut(
        &[topology.mesh_port(LB3)],
        &topology.mesh_ports_except(LB3),
        FrameFilter::Any,
    );
    let _lan = topology.lan.cut(
        &[topology.directors[LB3].lan],
        &[topology.directors[LB1].lan],
        FrameFilter::Any,
    );
    browser.wait_text("#banner", &["lb3 cannot reach web", "may be cut off"])?;
    browser.wait_text(".title .badge", &["Not reachable"])?;
    browser.wait_text("#services .badge", &["Unknown"])?;
    wait_latest_period(&browser, &["unknown from"])?;
    browser.wait_absent(".period.vacant")?;

    browser.resize(PHONE_WIDTH, PHONE_HEIGHT)?;
    browser.evaluate("scrollTo(0, document.body.scrollHeight)")?;
    let is_banner_in_view = browser.evaluate(
        "scrollY > 0 && document.querySelector('#banner').getBoundingClientRect().top >= 0",
    )?;
    ensure!(is_banner_in_view == true, "the banner has scrolled away");

    browser.open(&format!("{}#/services/shop", base_url()))?;
    browser.wait_text(".facts", &["web is not reachable from this node"])?;
    topology.wait_owner("lb1")?;
    ensure_clean(&browser, &["net::ERR_"])
}

fn shows_a_failing_client_check(dir: &Path) -> Result<()> {
    const FIRST_VIP: &str = "#vips tbody tr:first-child";

    let config = base_config(VrrpVariant::V3) + CLIENT_CHECK_CONFIG;
    let bed = Testbed::form_without_ipvs(network(dir)?, &config)?;
    bed.cluster.set_api_token(TOKEN)?;
    bed.cluster.command(LB3, &["reload"])?;
    let browser = open_dashboard(bed.host(LB3), "")?;
    browser.wait_text("tr[data-vip=web] .clients", &["Passing", "lb2, lb3"])?;
    browser.wait_text(FIRST_VIP, &["api"])?;

    // A check that fails on one director is a warning.
    drop_packets(bed.host(LB3), "icmp type echo-reply")?;
    browser.wait_text(FIRST_VIP, &["web", "Degraded", "Failing", "from lb3"])?;
    browser.wait_text(".headline", &["fails on some directors"])?;
    browser.wait_text(".period.check-warning[aria-label*='from lb3']", &[])?;
    browser.wait_absent("#banner p, .period.clients-failing")?;
    bed.host(LB3).bash("nft delete table inet filter")?;
    browser.wait_text("tr[data-vip=web] .clients", &["Passing", "lb2, lb3"])?;

    drop_packets(bed.host(LB2), "icmp type echo-request")?;
    browser.click("[aria-label='Move web']")?;
    browser.fill(TOKEN_FIELD, &format!("{TOKEN}{ENTER}"))?;
    browser.wait_text("dialog .callout", &["was carried out", "may not be served"])?;
    browser.wait_text("dialog code", &["hamesh vip move web --to lb1"])?;
    browser.wait_text("dialog button:only-child", &["Close"])?;
    browser.save_screenshots("failed-verification")?;
    browser.click("dialog button")?;

    browser.wait_text(FIRST_VIP, &["web", "Clients failing", "lb2"])?;
    browser.wait_text("#services tbody tr", &["shop", "Clients failing"])?;
    browser.wait_text(".period.clients-failing[aria-label*='from lb1, lb3']", &[])?;
    browser.save_screenshots("clients-failing")?;

    // The page has kept the token.
    browser.click("[aria-label='Unpin web']")?;
    browser.click(CONFIRM)?;
    browser.wait_text("dialog .callout.ok", &["web is unpinned"])?;
    browser.click("dialog button")?;
    browser.wait_text(HOLDER, &["lb1"])?;
    browser.wait_absent("#banner p, #services .critical")?;
    browser.wait_text(".period.clients-failing", &[])?;
    ensure_clean(&browser, &["net::ERR_", "status of 500"])
}

fn witness_offers_no_commands(dir: &Path) -> Result<()> {
    let bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    let browser = open_dashboard(bed.cluster.host(WITNESS), "")?;

    for page in ["", "vips/web", "configuration/1"] {
        browser.open(&format!("{}#/{page}", base_url()))?;
        browser.wait_text("main", &["is a witness", "dashboard of a director"])?;
        ensure!(
            browser.count("main button")? == 0,
            "the page `{page}` has a button"
        );
    }
    ensure_clean(&browser, &["status of 403"])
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
    // Probing 1,000 VIPs would take 200 s.
    cluster.command(LB1, &["init", "--force"])?;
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
    check_page("overview", ".headline", &["All 1,000 VIPs are served"])?;
    browser.click("nav a[href='#/details']")?;
    check_page("details", "#leases .pager", &["1–50 of 1,000"])?;
    browser.click("nav a[href='#/timeline']")?;
    check_page("timeline", ".pager", &["1–25 of 1,000"])?;
    browser.click("nav a[href='#/events']")?;
    check_page("events", ".pager", &["1–50 of"])?;

    browser.click("nav a[href='#/vips']")?;
    browser.wait_text("#vips", &["1–50 of 1,000"])?;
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
    browser.wait_text("#servers", &["1–50 of 1,037"])?;
    browser.click(".pager button:last-child")?;
    check_page("servers", "#servers", &["127.0.0.2:51", "51–100 of 1,037"])?;
    browser.fill(SEARCH, ":1037")?;
    browser.wait_text("#servers tbody tr:only-child", &["127.0.0.2:1037"])?;
    ensure_clean(&browser, &[])
}

/// Starts a real server. Its backlog holds the connections of all TCP checks, so it need not accept
/// them.
pub(super) fn listen(host: &Host, port: u16) -> Result<Socket> {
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

pub(super) fn open_dashboard(host: &Host, page: &str) -> Result<Browser> {
    let browser = Browser::start(host)?;
    // The browser's own start page is not part of the test.
    browser.open("about:blank")?;
    browser.take_requested_urls()?;
    browser.take_console_messages()?;
    browser.open(&format!("{}#/{page}", base_url()))?;
    Ok(browser)
}

/// Enters the token on the configuration page. The other pages then show the output of scripts.
pub(super) fn enter_token(browser: &Browser) -> Result<()> {
    browser.fill("#text input", &format!("{TOKEN}{ENTER}"))?;
    browser.wait_text("#text pre", &["[vip.web]"])
}

/// Waits until the timeline shows `phrases` when its latest period has the keyboard focus.
pub(super) fn wait_latest_period(browser: &Browser, phrases: &[&str]) -> Result<()> {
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
