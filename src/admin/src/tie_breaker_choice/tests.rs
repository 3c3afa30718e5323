use super::*;
use hamesh_config::{ClusterConfig, NodeConfig};
use std::assert_matches;
use std::net::SocketAddr;

/// VRRP runs on `cable`. One VIP is on `lan`, and one on `wan`, which has no address of its own.
const CLUSTER_FILE: &str = "
[vip.main]
interface = 'cable'
vrid = 1
addresses = ['10.0.0.100/24 dev lan', '198.51.100.9/28 dev wan']
";
const ADDRESSES: [(&str, &str); 5] = [
    ("cable", "192.168.9.1/24"),
    ("lan", "10.0.0.11/24"),
    ("lan", "fd00::11/64"),
    ("office", "172.16.0.11/24"),
    ("uplink", "203.0.113.2/30"),
];

fn facts() -> ClusterFacts {
    ClusterFacts {
        ips: [[192, 168, 9, 2].into()].into(),
        macs: BTreeSet::new(),
        has_redundant_links: true,
        level: TIE_BREAKER_LAN_LEVEL,
    }
}

/// Returns the selected host and its interface. `gateways` are devices with an address.
fn select(
    cluster: &ClusterFacts,
    gateways: &[(&str, &str)],
    address: Option<&str>,
) -> Result<String, TieBreakerError> {
    let addresses = ADDRESSES.map(|(interface, address)| InterfaceAddress {
        interface: interface.into(),
        address: address.parse().unwrap(),
    });
    let gateways = gateways.iter().map(|(device, address)| Gateway {
        device: (*device).into(),
        address: address.parse().unwrap(),
    });
    let node = NodeConfig::new("lb1", SocketAddr::from(([10, 0, 0, 11], 7112)));
    let file = ClusterConfig::from_toml(CLUSTER_FILE).unwrap();
    let site = Site {
        config: &file.resolve(&node).unwrap(),
        cluster,
        addresses: addresses.into(),
        gateways: gateways.collect(),
    };

    let choice = address.map(|address| address.parse().unwrap());
    let selection = site.select(choice.into())?;
    Ok(format!("{} {}", selection.address, selection.interface))
}

#[test]
fn gateway_where_vrrp_runs_precedes_one_beside_the_vips() {
    let gateways = [
        ("office", "172.16.0.1"),
        ("cable", "192.168.9.2"),
        ("lan", "fe80::1"),
        ("wan", "198.51.100.1"),
        ("lan", "10.0.0.1"),
        ("cable", "192.168.9.254"),
    ];
    let first_of = |count| select(&facts(), &gateways[..count], None);

    assert_eq!(first_of(6).unwrap(), "192.168.9.254 cable");
    assert_eq!(first_of(5).unwrap(), "198.51.100.1 wan");
    assert_matches!(first_of(3), Err(TieBreakerError::NoGateway { .. }));
}

#[test]
fn gateway_on_another_lan_is_only_suggested_unless_it_is_a_private_uplink() {
    let refusal = |gateway| select(&facts(), &[gateway], None).unwrap_err().to_string();

    assert!(refusal(("office", "172.16.0.1")).ends_with("name its gateway 172.16.0.1"));
    assert!(refusal(("uplink", "203.0.113.1")).ends_with("or use a witness"));
}

#[test]
fn named_host_on_another_lan_needs_redundant_links() {
    let single_link = ClusterFacts {
        has_redundant_links: false,
        ..facts()
    };

    let office = Some("172.16.0.1");
    assert_eq!(select(&facts(), &[], office).unwrap(), "172.16.0.1 office");
    assert_matches!(
        select(&single_link, &[], office),
        Err(TieBreakerError::SingleLink { .. })
    );
    assert_eq!(
        select(&single_link, &[], Some("fd00::1")).unwrap(),
        "fd00::1 lan"
    );
}

#[test]
fn host_outside_the_vrrp_lan_needs_the_level_and_is_never_link_local() {
    let old = ClusterFacts {
        level: TIE_BREAKER_LAN_LEVEL - 1,
        ..facts()
    };
    assert!(select(&old, &[], Some("192.168.9.254")).is_ok());
    assert_matches!(
        select(&old, &[], Some("10.0.0.1")),
        Err(TieBreakerError::OldLevel { .. })
    );

    for address in ["fe80::1", "169.254.0.1"] {
        assert_matches!(
            select(&facts(), &[], Some(address)),
            Err(TieBreakerError::LinkLocal(_))
        );
    }
}
