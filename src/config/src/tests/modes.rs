//! Routed and anycast VIP groups.

use super::*;

fn group(mode: &str, keys: &str) -> String {
    format!("[vip.web]\nmode = '{mode}'\naddresses = ['203.0.113.10', '2001:db8::10/128']\n{keys}")
}

#[test]
fn routed_group_needs_only_its_addresses() {
    let config = load_cluster(
        &(group("routed", "")
            + &group("routed", "")
                .replace("web", "dns")
                .replace("10", "11")),
    );
    let web = &config.instances["web"];
    assert_eq!(
        (web.mode, &*web.interface, web.vrid, web.addresses.len()),
        (VipMode::Routed, "lo", 0, 2)
    );
    assert_eq!((config.group_of("web"), config.warnings.len()), ("web", 0));
}

#[test]
fn anycast_group_has_a_lease_per_director() {
    let config = load_cluster(&group("anycast", "withdrawal_delay = '300ms'"));
    assert_eq!(
        config.instances["web"].withdrawal_delay,
        Duration::from_millis(300)
    );
    assert_eq!(
        (config.group_of("web"), config.instances_of("web@lb1")),
        ("web@lb1", vec!["web".to_owned()])
    );
    assert!(config.instances_of("web").is_empty() && config.instances_of("web@lb2").is_empty());
}

#[test]
fn settings_of_another_mode_are_rejected() {
    for (cluster, error) in [
        (
            group("routed", "vrid = 51"),
            "`vrid` does not apply with mode = \"routed\"",
        ),
        (
            group("anycast", "quorum_loss = 'vrrp'"),
            "`vip.web.quorum_loss` cannot be \"vrrp\"",
        ),
        (
            group("routed", "quorum_loss = 'serve'"),
            "`quorum_loss` does not apply",
        ),
        (
            format!("{WEB}quorum_loss = 'serve'"),
            "`quorum_loss` does not apply",
        ),
        (
            group("anycast", "nopreempt = true"),
            "`nopreempt` does not apply",
        ),
        (
            format!("{WEB}withdrawal_delay = '1s'"),
            "`withdrawal_delay` does not apply with mode = \"vrrp\"",
        ),
        (group("routed", "withdrawal_delay = '3s'"), "longer than 2s"),
        (
            group("routed", "").replace(".10'", ".10/24'"),
            "write \"203.0.113.10/32\"",
        ),
        (
            group("routed", "").replace(".10'", ".10 dev eth1'"),
            "`dev` and `peer` do not apply",
        ),
        (
            group("routed", "").replace("2001:db8", "fe80"),
            "cannot be routed",
        ),
        (
            "[vip.web]\nmode = 'routed'\naddresses = []".to_owned(),
            "no addresses to announce",
        ),
        (
            group("anycast", "[sync.edge]\nvips = ['web']"),
            "cannot be in a sync group",
        ),
        (group("route", ""), "did you mean `routed`"),
    ] {
        let output = diagnostics(&[("hamesh.toml", NODE), ("cluster.toml", &cluster)]);
        assert!(output.contains(error), "{error}: {output}");
    }
}

#[test]
fn anycast_lease_is_not_a_sync_group() {
    let anycast = load_cluster(&group("anycast", ""));
    for other in
        [group("routed", ""), WEB.to_owned(), "[lease]".to_owned()].map(|text| load_cluster(&text))
    {
        assert!(
            !diff::sync_group_changed(&anycast, &other, "web")
                && !diff::sync_group_changed(&other, &anycast, "web")
        );
    }
}
