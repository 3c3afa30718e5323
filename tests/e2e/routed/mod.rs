//! Routed and anycast VIPs in three racks, with the files of the BGP recipe.
//!
//! Every test covers a routed and an anycast VIP in both address families, and ends by checking
//! that two directors never served the routed VIP at the same time.

use crate::harness::{TestCase, hamesh, report_latency};
use crate::host_checks::NetworkState;
use crate::testbed::{FAILOVER_WINDOW, LB1, LB2, LB3, ensure_contains};
use anyhow::{Context, Result, ensure};
use hamesh_lab::racks::{Event, Recipe, RoutingDaemon, Site, Vip};
use hamesh_lab::wait::{holds_for, wait_for, wait_until};
use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv6Addr, TcpListener, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

/// This profile has a 3 s lease, which does not expire when an overloaded test machine stalls.
const LEASE_PROFILE: &str = "wan";
/// The default of an anycast VIP.
const ANYCAST_WITHDRAWAL_DELAY: Duration = Duration::from_secs(1);
/// Long enough for a probe to receive a reply, if there is one.
const PROBE_WINDOW: Duration = Duration::from_millis(200);

type Scenario = fn(&mut Site) -> Result<()>;

/// Scenarios whose result depends on the routing daemon or on its configuration.
const WITH_BOTH_DAEMONS: [(&str, Scenario); 6] = [
    ("frozen_director_is_withdrawn", |site| {
        replace_lb1(site, Event::Freeze)
    }),
    ("crashed_machine_is_withdrawn", |site| {
        replace_lb1(site, Event::Crash)
    }),
    ("failed_routing_daemon_causes_fault", routing_failure),
    ("drained_director_hands_over", |site| {
        hand_over(site, Event::Drain)
    }),
    ("restart_in_place_loses_no_request", restart_in_place),
    ("only_vips_are_announced", only_vips_are_announced),
];

/// Scenarios that change the kernel's routes in the same way as those above, so one routing daemon
/// is enough.
const WITH_FRR: [(&str, Scenario); 5] = [
    ("killed_director_is_withdrawn", |site| {
        replace_lb1(site, Event::Kill)
    }),
    ("partitioned_rack_withdraws", |site| {
        replace_lb1(site, Event::RackPartition)
    }),
    ("director_without_quorum_withdraws", |site| {
        replace_lb1(site, Event::MeshPartition)
    }),
    ("stopped_director_hands_over", |site| {
        hand_over(site, Event::Stop)
    }),
    ("move_affects_only_the_routed_vip", move_vip),
];

const IN_CI_WITH_FRR: [&str; 2] = [
    "frozen_director_is_withdrawn",
    "drained_director_hands_over",
];

pub fn cases() -> Vec<TestCase> {
    let mut cases = Vec::new();
    for (name, scenario) in WITH_BOTH_DAEMONS.into_iter().chain(WITH_FRR) {
        let case = cluster_case(name, RoutingDaemon::Frr, scenario);
        cases.push(if IN_CI_WITH_FRR.contains(&name) {
            case
        } else {
            case.full()
        });
    }
    for (name, scenario) in WITH_BOTH_DAEMONS {
        cases.push(cluster_case(name, RoutingDaemon::Bird, scenario).full());
    }

    let with_own_cluster: [(&str, RoutingDaemon, Scenario); 5] = [
        (
            "removed_director_leaves_nothing",
            RoutingDaemon::Frr,
            remove_director,
        ),
        (
            "joined_director_receives_anycast_flows",
            RoutingDaemon::Frr,
            join,
        ),
        (
            "applied_file_changes_modes_and_removes_a_vip",
            RoutingDaemon::Bird,
            change_modes,
        ),
        (
            "anycast_vip_is_served_without_a_quorum",
            RoutingDaemon::Bird,
            serve_without_quorum,
        ),
        (
            "permanent_copy_of_a_vip_is_reported",
            RoutingDaemon::Bird,
            permanent_copy,
        ),
    ];
    for (name, daemon, scenario) in with_own_cluster {
        cases.push(case(name, daemon, scenario).full());
    }

    let control = TestCase::new(
        "routed::two_servers_are_detected_without_the_gate",
        without_gate,
    );
    cases.push(with_prerequisites(control, RoutingDaemon::Bird).full());
    cases
}

fn remove_director(site: &mut Site) -> Result<()> {
    let host = site.network.racks[0].director.clone();
    let before = NetworkState::record(&host)?;
    site.form_cluster()?;

    site.cluster.kill(0)?;
    site.cluster.command(0, &["remove-gate"])?;
    before.ensure_restored(&host)
}

/// Forms the recipe's cluster before the scenario.
fn cluster_case(name: &str, daemon: RoutingDaemon, scenario: Scenario) -> TestCase {
    case(name, daemon, move |site| {
        site.form_cluster()?;
        scenario(site)
    })
}

fn case(
    name: &str,
    daemon: RoutingDaemon,
    scenario: impl FnOnce(&mut Site) -> Result<()> + 'static,
) -> TestCase {
    let case = TestCase::new(format!("routed::{name}_with_{daemon}"), move |dir| {
        let mut site = new_site(dir, daemon)?;
        scenario(&mut site)?;
        site.ensure_exclusive()
    });
    with_prerequisites(case, daemon)
}

fn with_prerequisites(case: TestCase, daemon: RoutingDaemon) -> TestCase {
    let case = case.needs(&["ip", "nft", "sysctl", "bgpd"]).needs_root();
    if daemon == RoutingDaemon::Bird {
        case.needs(&["bird"])
    } else {
        case
    }
}

fn new_site(dir: &Path, daemon: RoutingDaemon) -> Result<Site> {
    Site::new(
        dir,
        &Recipe::new(Path::new(env!("CARGO_MANIFEST_DIR"))),
        daemon,
        hamesh(),
        LEASE_PROFILE,
    )
}

fn all_vips(site: &Site) -> impl Iterator<Item = &Vip> {
    site.routed.iter().chain(&site.anycast)
}

fn replace_lb1(site: &mut Site, event: Event) -> Result<()> {
    withdraw_lb1(site, event)?;
    site.revert(event)
}

/// Causes the event, and waits until lb1 neither announces nor serves any VIP.
fn withdraw_lb1(site: &mut Site, event: Event) -> Result<()> {
    let start = Instant::now();
    site.inject(event)?;
    let period = start..Instant::now();
    wait_for("lb1 to withdraw and close its gate", || {
        let since = Instant::now();
        holds_for(PROBE_WINDOW, || {
            all_vips(site).try_for_each(|vip| {
                ensure!(
                    vip.neighbours[LB1].servers(since).is_empty(),
                    "lb1 serves {}",
                    vip.address
                );
                Ok(())
            })
        })?;
        all_vips(site).try_for_each(|vip| {
            ensure!(
                !site.network.is_announced(LB1, vip.address)?,
                "lb1 announces {}",
                vip.address
            );
            Ok(())
        })
    })?;
    all_vips(site).for_each(|vip| {
        report_latency(
            &format!("outage of {}", vip.address),
            vip.client.outage(&period),
        );
    });
    Ok(())
}

fn routing_failure(site: &mut Site) -> Result<()> {
    withdraw_lb1(site, Event::RoutingFailure)?;
    ensure_contains(&site.cluster.status_text(LB1, &[])?, &["FAULT", "bgp"])?;
    site.revert(Event::RoutingFailure)
}

/// lb1 serves the anycast VIP while its route is withdrawn. A slow machine can only make that
/// period longer.
fn hand_over(site: &mut Site, event: Event) -> Result<()> {
    let start = Instant::now();
    withdraw_lb1(site, event)?;
    for vip in &site.anycast {
        let last_period = vip.neighbours[LB1]
            .served_periods()
            .pop()
            .context("lb1 never served")?;
        let served = last_period.end.saturating_duration_since(start);
        // Half of the delay allows for a stalled probe.
        ensure!(
            served > ANYCAST_WITHDRAWAL_DELAY / 2,
            "lb1 served {} for only {served:?}",
            vip.address
        );
    }
    site.revert(event)
}

fn move_vip(site: &mut Site) -> Result<()> {
    let start = Instant::now();
    site.inject(Event::Move)?;
    ensure_tcp_reaches(site, LB2)?;
    site.revert(Event::Move)?;
    ensure_no_loss(site.anycast.iter(), start)
}

/// Connects from the client to both addresses of the routed VIP. Only `director` listens.
fn ensure_tcp_reaches(site: &Site, director: usize) -> Result<()> {
    let netns = site.network.racks[director].director.netns();
    let listener = netns.run(|| Ok(TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0))?))?;
    let port = listener.local_addr()?.port();
    site.routed.iter().try_for_each(|vip| {
        let mut client = site
            .network
            .fabric
            .client
            .netns()
            .run(|| Ok(TcpStream::connect((vip.address, port))?))?;
        listener.accept()?.0.write_all(b"reply")?;
        let mut reply = String::new();
        client.read_to_string(&mut reply)?;
        ensure_contains(&reply, &["reply"])
    })
}

fn restart_in_place(site: &mut Site) -> Result<()> {
    let start = Instant::now();
    site.inject(Event::RestartInPlace)?;
    // An address that the new daemon does not refresh expires within this window.
    holds_for(FAILOVER_WINDOW + ANYCAST_WITHDRAWAL_DELAY, || {
        site.routed.iter().try_for_each(|vip| {
            let servers = vip.client.servers(start);
            ensure!(
                servers.iter().eq(["lb1"]),
                "{servers:?} served {}",
                vip.address
            );
            Ok(())
        })
    })?;
    ensure_no_loss(all_vips(site), start)?;
    site.wait_served_by("lb1", &Site::DIRECTORS)
}

fn ensure_no_loss<'a>(mut vips: impl Iterator<Item = &'a Vip>, since: Instant) -> Result<()> {
    let period = since..Instant::now();
    vips.try_for_each(|vip| {
        wait_for("the replies in flight", || {
            let outage = vip.client.outage(&period);
            ensure!(
                outage.is_zero(),
                "requests to {} were lost over {outage:?}",
                vip.address
            );
            Ok(())
        })
    })
}

/// The filters pass only host routes from the VIP ranges.
fn only_vips_are_announced(site: &mut Site) -> Result<()> {
    let rack = &site.network.racks[LB1];
    let refused = "192.0.2.1/32 203.0.113.129/25 2001:db8:e::1/128 2001:db8:f::1:1/112";
    rack.director.bash(&format!(
        "for a in {refused} 203.0.113.99/32 2001:db8:f::99/128; do ip address add $a dev lo; done"
    ))?;
    let routes = wait_for("the routes for the last two addresses", || {
        let routes = rack
            .router
            .bash("ip -4 route show proto bgp; ip -6 route show proto bgp")?;
        ensure_contains(&routes, &["203.0.113.99", "2001:db8:f::99"])?;
        Ok(routes)
    })?;
    let announced = routes
        .lines()
        .filter(|route| route.contains("dev lan"))
        .count();
    ensure!(announced == all_vips(site).count() + 2, "{routes}");
    Ok(())
}

fn join(site: &mut Site) -> Result<()> {
    site.cluster.init(&mut |_| {})?;
    site.wait_served_by("lb1", &["lb1"])?;
    for director in [LB2, LB3] {
        site.cluster.join(director, &mut |_| {})?;
        site.wait_served_by("lb1", &Site::DIRECTORS[..=director])?;
    }
    Ok(())
}

/// Only the anycast VIP changes, because the routed one must stay exclusive.
fn change_modes(site: &mut Site) -> Result<()> {
    site.form_cluster()?;
    let file = site.cluster.cluster_file(LB1);
    let (anycast, draft) = (
        fs::read_to_string(&file)?,
        file.with_file_name("draft.toml"),
    );
    let (before, rest) = anycast
        .split_once("[vip.web]")
        .context("the recipe has no vip.web")?;
    let removed = format!(
        "{before}{}",
        rest.split_once("\n\n")
            .context("vip.web is the last section")?
            .1
    );
    let routed = anycast.replace("\"anycast\"", "\"routed\"");
    for (text, expected) in [
        (&routed, 1),
        (&anycast, Site::DIRECTORS.len()),
        (&removed, 0),
    ] {
        fs::write(&draft, text)?;
        site.cluster.command(
            LB1,
            &["config", "apply", "--force", &draft.to_string_lossy()],
        )?;
        wait_for("the announcements", || {
            site.anycast.iter().try_for_each(|vip| {
                let mut count = 0;
                for director in [LB1, LB2, LB3] {
                    count += usize::from(site.network.is_announced(director, vip.address)?);
                }
                ensure!(
                    count == expected,
                    "{count} directors announce {}",
                    vip.address
                );
                Ok(())
            })
        })?;
    }
    Ok(())
}

/// No request to the anycast VIP is lost, from the change of the setting until after the quorum has
/// returned.
fn serve_without_quorum(site: &mut Site) -> Result<()> {
    site.form_cluster()?;
    let start = Instant::now();
    for director in [LB1, LB2, LB3] {
        let file = site.cluster.cluster_file(director);
        let text = fs::read_to_string(&file)?
            .replace("\"anycast\"", "\"anycast\"\nquorum_loss = \"serve\"");
        fs::write(&file, text)?;
        site.cluster.command(director, &["reload"])?;
    }

    let is_announced = |site: &Site, director, vips: &[Vip]| {
        vips.iter().any(|vip| {
            site.network
                .is_announced(director, vip.address)
                .unwrap_or(true)
        })
    };
    let lose_quorum = |site: &Site| {
        for director in [LB1, LB2, LB3] {
            site.network.fabric.cut_mesh(director)?;
        }
        wait_until("the routed VIP to be withdrawn", || {
            !is_announced(site, LB1, &site.routed)
        })
    };
    lose_quorum(site)?;
    // An address that is not refreshed expires within this window.
    holds_for(FAILOVER_WINDOW + ANYCAST_WITHDRAWAL_DELAY, || {
        ensure!(
            is_announced(site, LB1, &site.anycast),
            "lb1 has withdrawn the anycast VIP"
        );
        Ok(())
    })?;
    site.revert(Event::MeshPartition)?;
    ensure_no_loss(site.anycast.iter(), start)?;

    lose_quorum(site)?;
    site.cluster.freeze(LB1)?;
    wait_until("the frozen director to withdraw", || {
        !is_announced(site, LB1, &site.anycast)
    })?;
    site.cluster.thaw(LB1)?;
    site.revert(Event::MeshPartition)
}

fn permanent_copy(site: &mut Site) -> Result<()> {
    site.form_cluster()?;
    site.network.racks[LB3]
        .director
        .bash(&format!("ip address add {} dev lo", site.routed[0].address))?;
    wait_for("the problem", || {
        ensure_contains(
            &site.cluster.status_text(LB1, &[])?,
            &["lb3", "permanent address on lo"],
        )
    })
}

/// The negative control for [`Site::ensure_exclusive`].
fn without_gate(dir: &Path) -> Result<()> {
    let mut site = new_site(dir, RoutingDaemon::Bird)?;
    site.form_cluster()?;
    site.cluster.stop(LB1)?;
    site.cluster
        .start(LB1, &[("HAMESH_UNSAFE_NO_GATE", "1".to_owned())])?;
    site.cluster.wait_all_connected()?;
    site.wait_served_by("lb1", &Site::DIRECTORS)?;
    site.cluster.freeze(LB1)?;
    // A permanent address makes the overlap independent of how fast lb2 takes over.
    for vip in &site.routed {
        site.network.racks[LB1]
            .director
            .bash(&format!("ip address replace {} dev lo", vip.address))?;
    }
    wait_until("an overlap in both families", || {
        site.routed.iter().all(|vip| !vip.overlap().is_zero())
    })
}
