//! VIPs with `accept = false`.

use super::*;

#[test]
#[ignore = "needs network namespaces"]
fn no_accept_vip_answers_arp_but_drops_packets() {
    let lan = Lan::new();
    let mut gate = installed(&lan);
    gate.hold(&groups()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    assert!(lan.echoes(VIP) && lan.echoes(OTHER_VIP));
    gate.set_no_accept(&[VIP.into()]).unwrap();
    assert_eq!((lan.arp_replies(VIP), lan.echoes(VIP)), (3, false));
    assert_eq!(
        (lan.arp_replies(OTHER_VIP), lan.echoes(OTHER_VIP)),
        (3, true),
        "other VIPs are unaffected"
    );
    gate.repair().unwrap();
    assert_eq!(
        (lan.arp_replies(VIP), lan.echoes(VIP)),
        (3, false),
        "after a repair"
    );
    drop(gate);
    let mut gate = lan
        .director
        .run(|| acquire().adopt(&groups(), &config()).unwrap());
    assert_eq!(
        (lan.arp_replies(VIP), lan.echoes(VIP)),
        (3, false),
        "after adoption"
    );
    gate.set_no_accept(&[]).unwrap();
    assert!(lan.echoes(VIP));
    gate.set_no_accept(&[VIP.into()]).unwrap();
    gate.close().unwrap();
    assert_eq!(
        (lan.arp_replies(VIP), lan.echoes(VIP)),
        (0, false),
        "after closing"
    );
}

#[test]
#[ignore = "needs network namespaces"]
fn no_accept_vip_works_as_gateway() {
    let lan = Lan::new();
    lan.use_vip_as_gateway();
    let mut gate = installed(&lan);
    gate.hold(&web()).unwrap();
    gate.arm(lease_now() + LONG_LEASE).unwrap();
    gate.set_no_accept(&[VIP.into()]).unwrap();
    assert!(lan.forwards(SECOND / 5));
}
