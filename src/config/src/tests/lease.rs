//! The sources of a node's lease.

use super::*;

const SLOW_CONF: &str = "vrrp_instance web {\ninterface eth0\nvirtual_router_id 1\nadvert_int 2\n\
                         virtual_ipaddress {\n10.0.0.1\n}\n}\n";

#[test]
fn lease_of_node_file_applies_unless_cluster_file_has_one() {
    let node = format!("{NODE}[lease]\nttl = '4s'\n");
    let ttl = |cluster: &str| {
        let config = load_files(&[("hamesh.toml", &node), ("cluster.toml", cluster)]);
        config.lease.ttl
    };

    assert_eq!(ttl(WEB), Duration::from_secs(4));
    assert_eq!(
        ttl("[lease]\nprofile = 'dedicated'"),
        Duration::from_secs(1)
    );
}

#[test]
fn timers_of_keepalived_conf_do_not_change_the_loaded_lease() {
    assert_eq!(load_conf(SLOW_CONF).lease, LeaseProfile::default());
}

#[test]
fn conversion_has_the_lease_for_the_slowest_instance() {
    let text = format!(
        "{SLOW_CONF}vrrp_instance mail {{\ninterface eth0\nvirtual_router_id 2\n\
         down_timer_adverts 6\nvirtual_ipaddress {{\n10.0.0.2\n}}\n}}\n"
    );
    let options = ConvertOptions {
        node: Some("lb1"),
        ..ConvertOptions::default()
    };
    let (converted, _) = in_temp_dir(&[("k.conf", &text)], |dir| {
        convert(&dir.join("k.conf"), options).unwrap()
    });

    assert_eq!(
        load_cluster(&converted).lease.ttl,
        Duration::from_millis(5400)
    );
}

#[test]
fn merge_has_the_running_lease_whatever_the_timers_are() {
    for ttl in [1, 5].map(Duration::from_secs) {
        let config = Config {
            lease: LeaseProfile::with_ttl(ttl).unwrap(),
            ..load_conf(SLOW_CONF)
        };
        let conversions = BTreeMap::from([("lb1".to_owned(), convert_loaded(&config))]);

        let merged = merge(&conversions).unwrap();
        assert_eq!(load_cluster(&merged.text).lease, config.lease);
    }
}

#[test]
fn check_reports_whether_the_file_sets_its_lease() {
    for (text, millis, sets_lease) in [
        (SLOW_CONF, 4400, false),
        (WEB, 2400, false),
        ("[lease]\nttl = '4s'\n", 4000, true),
    ] {
        let (report, _) = in_temp_dir(&[("file", text)], |dir| {
            check(&dir.join("file"), None).unwrap()
        });
        assert_eq!(report.lease.ttl, Duration::from_millis(millis));
        assert_eq!(report.sets_lease, sets_lease);
    }
}
