//! Locking, installation, adoption and repair of the gate, including on older kernels.

use super::*;
use netlink_packet_netfilter::nftables::NfTablesMessageType;
use nix::sys::signal::Signal::{SIGCONT, SIGSTOP};
use std::assert_matches;
use std::sync::mpsc;

#[test]
#[ignore = "needs network namespaces"]
fn others_cannot_flush_the_gate_of_a_frozen_process() {
    let lan = Lan::new();
    let mut process = GateProcess::start(&lan.director);
    assert_eq!(process.execute("install"), "done");
    process.signal(SIGSTOP);
    assert!(
        lan.director
            .command("nft", "flush ruleset")
            .status
            .success()
    );
    assert_eq!((lan.arp_replies(VIP), lan.echoes(VIP)), (0, false));
    assert!(
        !lan.director
            .command("nft", "delete table inet hamesh")
            .status
            .success()
    );
    assert!(
        !lan.director
            .command("nft", "add element inet hamesh held4 { 10.9.0.10 }")
            .status
            .success()
    );
    process.signal(SIGCONT);
}

#[test]
#[ignore = "needs network namespaces"]
fn adoption_of_open_gate_loses_no_packet() {
    let lan = Lan::new();
    let mut first = GateProcess::start(&lan.director);
    assert_eq!(first.execute("install"), "done");
    assert_eq!(first.execute("hold"), "done");
    let (with_suspend, raw) = lease_now().to_parts();
    assert_eq!(
        first.execute(&format!(
            "arm {} {}",
            (with_suspend + LONG_LEASE).as_nanos(),
            (raw + LONG_LEASE).as_nanos()
        )),
        "done"
    );
    // Probe continuously, from before the process is killed until after the adoption.
    let (stop, stopped) = mpsc::channel::<()>();
    let capture = lan.client.packet_socket("br0", ARP);
    let prober = thread::spawn(move || {
        let mut unanswered = 0;
        while stopped.try_recv() == Err(mpsc::TryRecvError::Empty) {
            for vip in [VIP, OTHER_VIP] {
                capture.send(&arp(1, capture.mac, CLIENT, vip));
            }
            let start = Instant::now();
            let mut frames = Vec::new();
            while start.elapsed() < TIMEOUT && !frames.iter().any(|frame| is_arp_reply(frame, VIP))
            {
                frames.extend(capture.frames_within(Duration::from_millis(1)));
            }
            unanswered += usize::from(!frames.iter().any(|frame| is_arp_reply(frame, VIP)));
            assert!(
                !frames.iter().any(|frame| is_arp_reply(frame, OTHER_VIP)),
                "fencing was interrupted"
            );
        }
        unanswered
    });
    drop(first);
    let adopt = || {
        let ruleset = acquire();
        assert_eq!(ruleset.existing_gate(), Some(ID));
        ruleset.adopt(&groups(), &config()).unwrap()
    };
    for _ in 0..20 {
        let gate = lan.director.run(adopt);
        assert_eq!(gate.held(), web());
        assert!(gate.is_persistent());
        assert!(
            lan.director
                .command("nft", "flush ruleset")
                .status
                .success()
        );
    }
    let mut gate = lan.director.run(adopt);
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    stop.send(()).unwrap();
    assert_eq!(prober.join().unwrap(), 0, "traffic was interrupted");
    assert_eq!(lan.arp_replies(VIP), 3);
    gate.close().unwrap();
    assert_eq!(lan.arp_replies(VIP), 0);
}

#[test]
#[ignore = "needs network namespaces"]
fn install_replaces_existing_gate_atomically() {
    let lan = Lan::new();
    let mut gate = Some(installed(&lan));
    let (stop, stopped) = mpsc::channel::<()>();
    let capture = lan.client.packet_socket("br0", ARP);
    let prober = thread::spawn(move || {
        let mut arp_replies = 0;
        while stopped.try_recv() == Err(mpsc::TryRecvError::Empty) {
            capture.send(&arp(1, capture.mac, CLIENT, VIP));
            let frames = capture.frames_within(Duration::from_micros(100));
            arp_replies += frames
                .iter()
                .filter(|frame| is_arp_reply(frame, VIP))
                .count();
        }
        arp_replies
    });
    for _ in 0..50 {
        drop(gate.take());
        gate = Some(installed(&lan));
    }
    stop.send(()).unwrap();
    assert_eq!(prober.join().unwrap(), 0);
    lan.director
        .run(move || gate.take().unwrap().remove().unwrap());
    assert_eq!(
        lan.arp_replies(VIP),
        3,
        "control: the VIP answers without a gate"
    );
}

#[test]
#[ignore = "needs network namespaces"]
fn adoption_releases_group_that_is_no_longer_configured() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&groups()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    drop(gate);
    let adopt = || {
        acquire()
            .adopt(&[group(WEB, VIP), group(53, OTHER_VIP)], &config())
            .unwrap()
    };
    let gate = lan.director.run(adopt);
    assert_eq!(gate.held(), web());
    assert_eq!((lan.arp_replies(VIP), lan.arp_replies(OTHER_VIP)), (3, 0));
}

#[test]
#[ignore = "needs network namespaces"]
fn existing_gate_is_compared_with_new_configuration() {
    let lan = Lan::new();
    lan.director.run(|| {
        let mut gate = install();
        gate.hold(&web()).unwrap();
        drop(gate);
        let mut ruleset = acquire();
        assert_eq!(
            ruleset.stale_addresses(&groups()).unwrap(),
            Vec::<IpAddr>::new()
        );
        assert_eq!(
            ruleset.stale_addresses(&web()).unwrap(),
            [IpAddr::from(OTHER_VIP)]
        );
        assert!(ruleset.holds_only(&web(), &config()).unwrap());
        assert!(
            !ruleset
                .holds_only(&[group(WEB, OTHER_VIP)], &config())
                .unwrap(),
            "different addresses"
        );
        assert!(
            !ruleset.holds_only(&[group(API, VIP)], &config()).unwrap(),
            "different VRID"
        );
        assert!(!ruleset.holds_only(&[], &config()).unwrap());
    });
}

#[test]
#[ignore = "needs network namespaces"]
fn damaged_gate_cannot_be_adopted() {
    let lan = Lan::new();
    let found = || acquire().existing_gate();
    assert_eq!(lan.director.run(found), None);
    drop(installed(&lan));
    assert_eq!(lan.director.run(found), Some(ID));
    assert!(
        lan.director
            .command("nft", "flush chain arp hamesh lease")
            .status
            .success()
    );
    assert_eq!(
        lan.director.run(found),
        None,
        "an empty lease chain would never close"
    );
    drop(installed(&lan));
    assert!(
        lan.director
            .command("nft", "delete table netdev hamesh")
            .status
            .success()
    );
    assert_eq!(lan.director.run(found), None);
    let gate = installed(&lan);
    assert_eq!(lan.arp_replies(VIP), 0);
    lan.director.run(move || gate.remove().unwrap());
    assert_eq!(lan.director.command("nft", "list tables").stdout, b"");
}

#[test]
#[ignore = "needs network namespaces"]
fn one_director_per_network_namespace() {
    let (host, other_host) = (Host::new(), Host::new());
    let install = || {
        acquire()
            .install(ID, &groups(), &GateConfig::default())
            .unwrap()
    };
    let gate = host.run(install);
    assert_matches!(host.run(|| Gate::acquire().err()), Some(GateError::Locked));
    drop(other_host.run(install));
    drop(gate);
    drop(host.run(install));
}

#[test]
#[ignore = "needs network namespaces"]
fn acquire_fails_if_tables_have_another_owner() {
    let host = Host::new();
    let mut gate = host.run(|| acquire().install(ID, &[], &GateConfig::default()).unwrap());
    // Release the lock but keep the tables.
    let lock = std::mem::replace(&mut gate._lock, Host::new().run(|| Lock::take().unwrap()));
    drop(lock);
    assert_matches!(
        host.run(|| acquire_retrying(|error| matches!(error, GateError::Locked)).err()),
        Some(GateError::Owned(_))
    );
}

#[test]
#[ignore = "needs network namespaces"]
fn damage_to_unprotected_gate_is_detected_and_repaired() {
    let lan = Lan::new();
    let mut gate = lan.director.run(install_unprotected);
    assert!(!gate.is_persistent());
    assert!(gate.is_intact().unwrap());
    gate.hold(&web()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert!(gate.is_intact().unwrap());
    set_localnode(&mut gate, &[VIP.into()], &[[2; 6]]);
    gate.set_no_accept(&[OTHER_VIP.into()]).unwrap();
    let nft = |command: &str| {
        assert!(
            lan.director.command("nft", command).status.success(),
            "{command}"
        );
    };
    nft("add table ip theirs; add chain ip theirs x; add rule ip theirs x accept");
    assert!(
        gate.is_intact().unwrap(),
        "other tables do not affect the gate"
    );
    for damage in [
        "flush chain inet hamesh postrouting",
        "flush chain arp hamesh lease",
        "flush table netdev hamesh",
        "flush set arp hamesh vip4",
        "flush set inet hamesh vrid4_held",
        "flush set inet hamesh no_accept4",
        "flush set netdev hamesh localnode4",
        "delete table arp hamesh",
    ] {
        nft(damage);
        assert!(!gate.is_intact().unwrap(), "{damage}");
        gate.repair().unwrap();
        assert!(gate.is_intact().unwrap(), "after {damage}");
    }
    set_localnode(&mut gate, &[], &[]);
    gate.set_no_accept(&[]).unwrap();
    for _ in 0..2 {
        assert!(
            lan.director
                .command("nft", "flush ruleset")
                .status
                .success()
        );
        assert_eq!(
            lan.arp_replies(OTHER_VIP),
            3,
            "control: the flush removed the gate"
        );
        assert!(!gate.is_intact().unwrap());
        // Make the repair fail.
        gate.template
            .as_mut()
            .unwrap()
            .requests
            .push(requests::delete_chain(Table::Inet, "missing"));
        assert!(gate.repair().is_err());
        assert!(
            !gate.is_intact().unwrap(),
            "a failed repair must leave the damage detectable"
        );
        gate.template.as_mut().unwrap().requests.pop();
        gate.repair().unwrap();
        assert!(gate.is_intact().unwrap());
        assert_eq!((lan.arp_replies(VIP), lan.arp_replies(OTHER_VIP)), (3, 0));
    }
    // This has no effect and so adds no generation. The flush that follows must not be mistaken for
    // it.
    gate.set_no_accept(&[]).unwrap();
    assert!(
        lan.director
            .command("nft", "flush ruleset")
            .status
            .success()
    );
    assert!(!gate.is_intact().unwrap());
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_eq!(
        (lan.arp_replies(VIP), lan.arp_replies(OTHER_VIP)),
        (3, 0),
        "arming also repairs the gate"
    );
    assert!(
        lan.director
            .command("nft", "flush ruleset")
            .status
            .success()
    );
    gate.release(&web()).unwrap();
    assert_eq!((lan.arp_replies(VIP), lan.arp_replies(OTHER_VIP)), (0, 0));
}

#[test]
fn feature_is_disabled_only_if_kernel_lacks_it() {
    use rustix::io::Errno;
    let all = KernelFeatures::all(true);
    let mut devices = Devices::default();
    devices.egress = config().vrrp_interfaces;
    let requests = requests::create_gate(ID, all, &devices, &Usage::default());
    let index = |matches: &dyn Fn(&str) -> bool| {
        let requests: Vec<_> = requests.iter().map(ToString::to_string).collect();
        requests
            .iter()
            .position(|request| matches(request))
            .unwrap()
    };
    let table = index(&|request| request.starts_with("new table"));
    let egress = requests.len()
        - requests
            .iter()
            .rev()
            .position(|request| request.table == Table::Netdev)
            .unwrap();
    let egress = (0..egress)
        .rev()
        .find(|i| requests[*i].to_string().starts_with("new chain"))
        .unwrap();
    let rule = index(&|request| request.starts_with("new rule") && request.contains("`inet "));
    let egress_rule = (egress..requests.len())
        .find(|i| requests[*i].to_string().starts_with("new rule"))
        .unwrap();
    let fallback = |index, errno| {
        fallback_features(
            all,
            &requests,
            &CommitError::Rejected(vec![
                Rejection {
                    index: requests.len(),
                    errno: Errno::NOENT,
                },
                Rejection { index, errno },
            ]),
        )
    };
    assert_eq!(
        fallback(table, Errno::OPNOTSUPP),
        Some(KernelFeatures {
            persistent: false,
            ..all
        })
    );
    assert_eq!(
        fallback(table, Errno::INVAL),
        Some(KernelFeatures {
            persistent: false,
            ..all
        })
    );
    assert_eq!(
        fallback(egress, Errno::OPNOTSUPP),
        Some(KernelFeatures {
            egress: false,
            ..all
        })
    );
    assert_eq!(
        fallback(egress, Errno::NOENT),
        Some(KernelFeatures {
            missing_interfaces: false,
            ..all
        })
    );
    assert_eq!(
        fallback(rule, Errno::NOENT),
        Some(KernelFeatures {
            notrack: false,
            ..all
        })
    );
    assert_eq!(
        fallback(rule, Errno::OPNOTSUPP),
        Some(KernelFeatures {
            socket_class: false,
            ..all
        })
    );
    assert_eq!(
        fallback(egress_rule, Errno::OPNOTSUPP),
        Some(KernelFeatures {
            route_match: false,
            ..all
        })
    );
    for (index, errno) in [
        (table, Errno::PERM),
        (egress, Errno::NOMEM),
        (rule, Errno::NOMEM),
    ] {
        assert_eq!(fallback(index, errno), None);
    }
}

/// Simulates a kernel before 5.16 by replacing the number of the egress hook with an unknown one.
#[test]
#[ignore = "needs network namespaces"]
fn without_egress_hook_only_packet_sockets_bypass_gate() {
    // The encoded `NFTA_HOOK_HOOKNUM` attribute.
    const EGRESS: [u8; 8] = [8, 0, 1, 0, 0, 0, 0, 1];
    const UNKNOWN_HOOK: u8 = 2;
    let remove_egress_hook = |request: &mut Request| {
        let is_base =
            request.table == Table::Netdev && request.kind == NfTablesMessageType::NewChain;
        if let Some(index) = request
            .bytes
            .windows(EGRESS.len())
            .position(|bytes| bytes == EGRESS)
            .filter(|_| is_base)
        {
            request.bytes[index + EGRESS.len() - 1] = UNKNOWN_HOOK;
        }
    };
    let lan = Lan::new();
    let mut gate = lan.director.run(move || {
        let build = |features: KernelFeatures, devices: &Devices, usage: &Usage| {
            let mut requests = requests::create_gate(ID, features, devices, usage);
            requests.iter_mut().for_each(remove_egress_hook);
            requests
        };
        acquire()
            .into_gate(
                ID,
                KernelFeatures::all(true),
                &groups(),
                &config(),
                Adopted::default(),
                build,
            )
            .unwrap()
    });
    assert_eq!(
        gate.features,
        KernelFeatures {
            egress: false,
            ..KernelFeatures::all(gate.is_persistent())
        }
    );
    assert!(!gate.fences_packet_sockets());
    let announced = || {
        let (client, director) = (
            lan.client.packet_socket("p0", ETH_P_ALL),
            lan.director.packet_socket("eth0", ARP),
        );
        director.send(&arp(1, director.mac, VIP, VIP));
        client
            .frames_within(SECOND / 20)
            .iter()
            .any(|frame| is_arp_from(frame, VIP))
    };
    assert_eq!(
        (lan.arp_replies(VIP), lan.echoes(VIP), announced()),
        (0, false, true)
    );
    assert_eq!(ipv4::adverts_that_pass(&lan).0, [(WEB, 0)]);
    gate.reconfigure(
        &groups(),
        &GateConfig {
            vrrp_interfaces: vec!["eth0".into(), "eth1".into()],
            ..GateConfig::default()
        },
    )
    .unwrap();
    gate.interfaces_changed().unwrap();
    gate.hold(&web()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert_eq!((lan.arp_replies(VIP), lan.arp_replies(OTHER_VIP)), (3, 0));
    sleep_until(arm_briefly(&mut gate, || lan.arp_replies(VIP) == 3));
    assert_eq!((lan.arp_replies(VIP), lan.echoes(VIP)), (0, false));
}

#[test]
#[ignore = "needs network namespaces"]
fn exempt_address_passes_a_closed_gate_until_the_exemption_ends() {
    let lan = Lan::new();
    let exempting = || GateConfig {
        exempt_addresses: [VIP.into()].into(),
        ..config()
    };
    let gate = lan
        .director
        .run(move || acquire().install(ID, &groups(), &exempting()).unwrap());
    assert_eq!((lan.echoes(VIP), lan.echoes(OTHER_VIP)), (true, false));

    drop(gate);
    let mut gate = lan
        .director
        .run(move || acquire().adopt(&groups(), &exempting()).unwrap());
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    gate.reconfigure(&groups(), &config()).unwrap();
    assert!(
        !lan.echoes(VIP),
        "the adopted gate holds a group that was never claimed"
    );
}
