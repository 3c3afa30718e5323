//! Measures the outage that a client behind the spine sees after each event in three routed racks.

use anyhow::Result;
use clap::ValueEnum;
use hamesh_lab::racks::{Event, Recipe, RoutingDaemon, Site};
use hamesh_lab::workdir::with_fresh_dir;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

#[derive(clap::Args, Debug)]
pub struct Options {
    /// Repetitions of each event
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// The routing daemons on the directors
    #[arg(long, value_delimiter = ',', default_values_t = RoutingDaemon::value_variants().to_vec())]
    daemons: Vec<RoutingDaemon>,
    /// The events to measure [default: all]
    #[arg(long, value_delimiter = ',')]
    events: Vec<Event>,
    /// The lease profile
    #[arg(long, default_value = "default")]
    profile: String,
}

/// The time before and after an event. It covers a withdrawal delay, so that late losses count for
/// their own event.
const SETTLE_TIME: Duration = Duration::from_millis(1500);
/// The time for the last replies to arrive.
const REPLY_TIME: Duration = Duration::from_millis(100);

pub fn run(options: &Options) -> Result<()> {
    let recipe = Recipe::new(Path::new(env!("CARGO_MANIFEST_DIR")));
    let program = Path::new(crate::HAMESH);
    let events = if options.events.is_empty() {
        Event::value_variants()
    } else {
        &options.events
    };
    println!(
        "Median / maximum of {} runs, in ms. The outage lasts from the first to the last lost request.",
        options.runs
    );
    println!("Recovery is the time from the event to the last lost request of any address.");
    let header = [
        "routed IPv4",
        "routed IPv6",
        "anycast IPv4",
        "anycast IPv6",
        "recovery",
    ];
    print_row("daemon", "event", header.map(String::from));
    options.daemons.iter().try_for_each(|&daemon| {
        with_fresh_dir("routed", |dir| {
            let mut site = Site::new(dir, &recipe, daemon, program, &options.profile)?;
            site.form_cluster()?;
            for &event in events {
                let outages = measure(&mut site, event, options.runs)?;
                print_row(
                    &daemon.to_string(),
                    &format!("{event:?}"),
                    outages.map(summarise),
                );
                site.ensure_exclusive()?;
            }
            Ok(())
        })
    })
}

/// Returns the outages of each address and the recovery times, in the order of the table's columns.
fn measure(site: &mut Site, event: Event, runs: u32) -> Result<[Vec<Duration>; 5]> {
    let mut outages: [Vec<Duration>; 5] = Default::default();
    for run in 0..runs {
        // Spread the runs over the one-second periods of address expiry and of the tracking script.
        sleep(SETTLE_TIME + Duration::from_secs(1) * run / runs);
        let start = Instant::now();
        site.inject(event)?;
        sleep(SETTLE_TIME);
        let period = start..Instant::now();
        sleep(REPLY_TIME);
        let clients = || {
            site.routed
                .iter()
                .chain(&site.anycast)
                .map(|vip| &vip.client)
        };
        let recovery = clients().map(|client| client.recovery_time(&period)).max();
        let results = clients()
            .map(|client| client.outage(&period))
            .chain(recovery);
        outages
            .iter_mut()
            .zip(results)
            .for_each(|(column, result)| column.push(result));
        site.revert(event)?;
    }
    Ok(outages)
}

fn summarise(mut outages: Vec<Duration>) -> String {
    outages.sort_unstable();
    format!(
        "{} / {}",
        outages[outages.len() / 2].as_millis(),
        outages[outages.len() - 1].as_millis()
    )
}

fn print_row(daemon: &str, event: &str, cells: [String; 5]) {
    println!(
        "{daemon:7} {event:15}{}",
        cells.map(|cell| format!("{cell:>15}")).concat()
    );
}
