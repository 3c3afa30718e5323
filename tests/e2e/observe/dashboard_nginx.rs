//! The web dashboard in a real browser, behind nginx and under a path.

use super::browser::{Browser, ENTER, PROGRAMS};
use super::dashboard::{
    CONFIRM, HOLDER, OVERFLOWING_ELEMENTS, TOKEN, TOKEN_FIELD, TRACKER_AND_SERVICE, enter_token,
    listen, open_dashboard, wait_latest_period,
};
use super::nginx::{self, BUFFERED_URL, URL};
use crate::harness::{TestCase, hamesh};
use crate::testbed::{LB1, LB2, LB3, Testbed, base_config, network};
use anyhow::{Result, ensure};
use hamesh_lab::cluster::{Cluster, WITNESS, edit};
use hamesh_lab::host::Process;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::wait_for;
use serde_json::json;
use std::fs;
use std::path::Path;

/// Resolves once a past event has arrived on the stream.
const FIRST_STREAMED_EVENT: &str = "\
    new Promise((resolve) => {
        const stream = new EventSource('v1/events/stream?after=0&limit=1');
        stream.onmessage = () => resolve(stream.close());
    })";
/// Formats durations with the dashboard's own module.
const FORMATTED_DURATIONS: &str = "\
    import(new URL('assets/format.js', location))
        .then((module) => [40, 200, 2440, 59600, 119000, 5400000].map(module.formatDuration))";

pub fn cases() -> Vec<TestCase> {
    let cases = [
        TestCase::new(
            "observe::dashboard_behind_nginx_shows_no_dead_node_as_serving",
            shows_no_dead_node_as_serving,
        ),
        TestCase::new(
            "observe::dashboard_stays_current_in_many_hidden_tabs",
            stays_current_in_many_hidden_tabs,
        ),
        TestCase::new(
            "observe::dashboard_drains_one_director_of_a_pair",
            drains_in_a_pair,
        ),
        TestCase::new(
            "observe::dashboard_headline_names_the_worst_problem",
            headline_names_the_worst_problem,
        ),
        TestCase::new(
            "observe::dashboard_follows_new_revisions",
            follows_new_revisions,
        ),
        TestCase::new(
            "observe::dashboard_timeline_reaches_the_first_of_many_transfers",
            timeline_reaches_the_first_transfer,
        ),
    ];
    let declare = |case: TestCase| case.needs(&PROGRAMS).needs(&["nginx"]).needs_root().full();
    cases.map(declare).into()
}

/// Gives `node` the API token, and starts nginx and a browser on its host.
fn start_browser(bed: &Testbed, node: usize) -> Result<(Browser, Process)> {
    bed.cluster.set_api_token(TOKEN)?;
    bed.cluster.command(node, &["reload"])?;

    let nginx = nginx::start(bed.host(node))?;
    let browser = Browser::start(bed.host(node))?;
    browser.open(URL)?;
    Ok((browser, nginx))
}

fn shows_no_dead_node_as_serving(dir: &Path) -> Result<()> {
    let topology = network(dir)?;
    let _servers = [listen(&topology.peer, 8001)?, listen(&topology.peer, 8002)?];
    // This is the name of a service from keepalived.conf.
    let service = edit(TRACKER_AND_SERVICE, "shop", "'10.77.0.100:80/tcp'");
    let config = base_config(VrrpVariant::V3) + &service;
    let mut bed = Testbed::form_without_ipvs(topology, &config)?;
    let (browser, _nginx) = start_browser(&bed, LB3)?;
    browser.evaluate(FIRST_STREAMED_EVENT)?;

    browser.click("#services th a")?;
    browser.wait_text("#servers tbody tr", &["10.77.0.15:8002", "up"])?;
    browser.wait_text("#traffic", &["No counters from lb1"])?;
    browser.wait_text("main", &["Healthy", "web is on lb1"])?;

    browser.open(BUFFERED_URL)?;
    wait_latest_period(&browser, &["lb1 from"])?;
    bed.cluster.kill(LB1)?;
    wait_latest_period(&browser, &["lb1 -> lb2"])?;
    browser.wait_text("#timeline .note", &["of web", "lb1 -> lb2"])?;

    browser.open(URL)?;
    browser.click("[aria-label='Move web']")?;
    browser.wait_text("dialog", &["web is on lb2", "API token"])?;
    bed.cluster.kill(LB2)?;
    bed.cluster.kill(WITNESS)?;
    browser.wait_text("dialog", &["web is not reachable from this node"])?;

    // The frozen daemon responds only after the dialog is closed.
    bed.cluster.freeze(LB3)?;
    browser.fill(TOKEN_FIELD, &format!("wrong{ENTER}"))?;
    browser.wait_text(CONFIRM, &["Waiting"])?;
    browser.click("dialog button")?;
    bed.cluster.thaw(LB3)?;
    browser.wait_text("#failures", &["Move web", "failed"])?;
    browser.click("#failures button")?;

    browser.wait_text("#services tbody tr", &["Unknown"])?;
    browser.click("#services th a")?;
    browser.wait_text("main", &["Unknown", "web is not reachable from this node"])?;
    browser.wait_text("#servers td:nth-child(4)", &["unreachable"])
}

fn stays_current_in_many_hidden_tabs(dir: &Path) -> Result<()> {
    /// More than the six connections that a browser opens to one server.
    const TABS: usize = 8;

    let mut bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    let (browser, _nginx) = start_browser(&bed, LB3)?;
    // An edited hamesh.toml would degrade the cluster.
    for node in [LB1, LB2, WITNESS] {
        bed.cluster.command(node, &["reload"])?;
    }

    let wait_titles = |state: &str, count: usize| {
        wait_for(&format!("{count} tabs with the title {state}"), || {
            let titles = browser.tab_titles(URL)?;
            let matching = titles.iter().filter(|title| title.starts_with(state));
            ensure!(matching.count() == count, "the titles are {titles:?}");
            Ok(())
        })
    };

    for _ in 1..TABS {
        browser.open_tab(&format!("{URL}#/configuration"))?;
        enter_token(&browser)?;
        browser.click("nav a[href='#/']")?;
    }
    wait_titles("Healthy", TABS)?;

    for node in [LB1, LB2, WITNESS] {
        bed.cluster.kill(node)?;
    }
    browser.wait_text("#banner", &["lb3 has no quorum"])?;
    wait_titles("Critical", TABS)?;

    bed.cluster.freeze(LB3)?;
    wait_titles("Stale", TABS)?;
    bed.cluster.thaw(LB3)?;
    wait_titles("Critical", TABS)?;

    browser.suspend_tab()?;
    wait_titles("Stale", 1)
}

fn drains_in_a_pair(dir: &Path) -> Result<()> {
    let mut bed = Testbed::new(network(dir)?, "lb1", |topology| {
        let mut cluster = Cluster::configure(topology, hamesh(), &base_config(VrrpVariant::V3))?;
        cluster.init(&mut |_| {})?;
        Ok(cluster)
    })?;
    bed.cluster.join(LB2, &mut |_| {})?;
    let (browser, _nginx) = start_browser(&bed, LB2)?;

    browser.click("[aria-label='Drain lb1']")?;
    browser.wait_text("dialog", &["will move", "no standby for web"])?;
    browser.fill(TOKEN_FIELD, &format!("{TOKEN}{ENTER}"))?;
    browser.wait_text("dialog .callout.ok", &["lb1 is drained", "no standby"])?;
    browser.click("dialog button")?;
    bed.topology.wait_owner("lb2")?;
    browser.wait_text(HOLDER, &["lb2"])?;

    browser.click("[aria-label='Drain lb2']")?;
    browser.wait_text("dialog", &["It is not safe", "Accept this risk"])?;
    browser.click(CONFIRM)?;
    ensure!(
        browser.count("dialog input[type=checkbox]:invalid:focus")? == 1,
        "the dialog does not insist on the risk"
    );
    browser.click("dialog button")?;

    browser.click("[aria-label='Undrain lb1']")?;
    browser.wait_text("dialog button:focus", &["Undrain"])?;
    browser.press(":focus", ENTER)?;
    browser.wait_text("dialog .callout.ok", &["lb1 is back in service"])?;
    bed.ensure_never_two_owners()
}

/// No real server listens, which is critical. The viewed node has a warning of its own.
fn headline_names_the_worst_problem(dir: &Path) -> Result<()> {
    let weighted = edit(
        TRACKER_AND_SERVICE,
        r#"script = "check""#,
        r#"script = "check", weight = -10"#,
    );
    let config = base_config(VrrpVariant::V3) + &weighted;
    let bed = Testbed::form_without_ipvs(network(dir)?, &config)?;
    let (browser, _nginx) = start_browser(&bed, LB3)?;

    fs::write(bed.host(LB3).dir().join("run/fail"), "disk full")?;
    browser.wait_text("#problems li", &["script check", "[hidden]"])?;
    browser.wait_text(".headline", &["Critical", "too few healthy real servers"])?;

    browser.click("#problems .reveal a")?;
    enter_token(&browser)?;
    browser.click("nav a[href='#/']")?;
    browser.wait_text("#problems li", &["script check", "disk full"])?;
    browser.wait_absent("#problems .reveal")?;
    drop(browser);

    let browser = open_dashboard(bed.cluster.host(WITNESS), "services/shop")?;
    browser.wait_text("main", &["is a witness", "dashboard of a director"])
}

fn follows_new_revisions(dir: &Path) -> Result<()> {
    let config = base_config(VrrpVariant::V3);
    let bed = Testbed::form(network(dir)?, &config)?;
    let (browser, _nginx) = start_browser(&bed, LB3)?;
    let apply = |addition: &str| {
        let file = bed.cluster.cluster_file(LB1).with_file_name("new.toml");
        fs::write(&file, format!("{config}{addition}\n"))?;
        bed.cluster
            .command(LB1, &["config", "apply", &file.to_string_lossy()])
    };

    browser.click("nav a[href='#/configuration']")?;
    enter_token(&browser)?;
    apply("# second edition")?;
    browser.wait_text("#text pre", &["# second edition"])?;

    browser.open(&format!("{URL}#/configuration/3"))?;
    browser.wait_text("#text", &["revision 3", "Cannot load"])?;
    let name = "x".repeat(64);
    apply(&format!(
        "[vip.{name}]\ninterface = 'eth0'\nvrid = 60\naddresses = ['10.77.0.101/24']"
    ))?;
    browser.wait_text("#text pre", &[&name])?;

    browser.click("nav a[href='#/']")?;
    browser.wait_text("#nodes .serving", &[&name])?;
    let overflowing = browser.evaluate(OVERFLOWING_ELEMENTS)?;
    ensure!(overflowing == json!([]), "too wide: {overflowing:#}");
    Ok(())
}

fn timeline_reaches_the_first_transfer(dir: &Path) -> Result<()> {
    /// More periods than a row draws separately.
    const MOVES: usize = 130;

    let bed = Testbed::form(network(dir)?, &base_config(VrrpVariant::V3))?;
    for target in ["lb2", "lb3", "lb1"].into_iter().cycle().take(MOVES) {
        bed.cluster
            .command(LB1, &["vip", "move", "web", "--to", target])?;
    }

    let (browser, _nginx) = start_browser(&bed, LB3)?;
    browser.wait_text(".period.shared", &[])?;
    browser.save_screenshots("many-periods")?;
    let periods = browser.evaluate(
        "[...document.querySelectorAll('.period')]
            .reduce((sum, bar) => sum + (bar.matches('.shared') ? parseInt(bar.ariaLabel) : 1), 0)",
    )?;
    ensure!(
        periods.as_u64() > Some(u64::try_from(MOVES)?),
        "the timeline has {periods} periods"
    );

    browser.press(".period.shared", ENTER)?;
    browser.wait_absent(".period.shared")?;
    browser.wait_text(".period[aria-label*='an operator moved it']", &[])?;
    browser.click("#timeline button")?;
    browser.wait_text(".period.shared", &[])?;

    let durations = browser.evaluate(FORMATTED_DURATIONS)?;
    let expected = [
        "40 ms",
        "0.2 s",
        "2.4 s",
        "1 min",
        "1 min 59 s",
        "1 h 30 min",
    ];
    ensure!(durations == json!(expected), "formatted as {durations}");
    Ok(())
}
