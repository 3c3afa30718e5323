//! Sync groups, in both formats.

use super::*;
use crate::keepalived::parse;
use crate::validate::validate;

const TOML: &str = "[vip.b]\ninterface = \"eth0\"\nvrid = 1\naddresses = [\"10.0.0.1/24\"]\n\
    [vip.a]\ninterface = \"eth1\"\nvrid = 2\naddresses = [\"10.1.0.1/24\"]\n\
    [vip.alone]\ninterface = \"eth1\"\nvrid = 3\naddresses = [\"10.1.0.2/24\"]\n";

const INSTANCES: &str = "vrrp_script chk {\n script /bin/true\n weight -20\n user root\n}\ntrack_file busy {\n file /run/busy\n}\n\
    vrrp_instance b {\n interface eth0\n virtual_router_id 1\n track_script {\n chk\n }\n track_interface {\n eth7\n eth8 weight -10\n }\n \
    virtual_ipaddress {\n 10.0.0.1/24\n }\n}\n\
    vrrp_instance a {\n interface eth1\n virtual_router_id 2\n track_file {\n busy weight 2\n }\n virtual_ipaddress {\n 10.1.0.1/24\n }\n}\n";

fn load_toml(sync: &str) -> Result<Config, String> {
    let files = MemoryFiles::from_iter([
        ("hamesh.toml", NODE),
        ("cluster.toml", &format!("{TOML}{sync}")),
    ]);
    Loader::new(Path::new("hamesh.toml"))
        .files(files)
        .load()
        .map_err(|errors| errors.iter().map(|e| e.message.clone()).collect())
}

fn parse_keepalived(sync: &str) -> (Vec<InstanceConfig>, Vec<String>) {
    with_instances(INSTANCES, sync)
}

/// Returns the instances `b` and `a`, in that order, and the diagnostic messages.
fn with_instances(instances: &str, sync: &str) -> (Vec<InstanceConfig>, Vec<String>) {
    let cx = ParseContext::new(Disk);
    let file = Arc::new(SourceFile {
        path: "k.conf".into(),
        text: format!("{instances}{sync}"),
    });
    let validated = validate(parse(&file, None, &cx), None, &[], &cx);
    let messages = cx
        .diagnostics()
        .into_iter()
        .map(|diagnostic| diagnostic.message)
        .collect();
    (validated.instances.into_values().rev().collect(), messages)
}

#[test]
fn members_share_lease_and_tracking() {
    let config = load_toml(
        "[sync.edge]\nvips = [\"b\", \"a\"]\ntrack = [{ interface = \"eth9\" }]\nnotify = { priority_changes = true }\n",
    );
    let config = config.unwrap();
    assert_eq!(config.instances_of("edge"), ["a", "b"]);
    assert!(
        config.instances_of("a").is_empty(),
        "a member has no lease of its own"
    );
    assert_eq!(
        (
            config.group_of("a"),
            config.group_of("b"),
            config.group_of("alone")
        ),
        ("edge", "edge", "alone")
    );
    assert_eq!(config.instances_of("alone"), ["alone"]);
    assert!(config.instances_of("nobody").is_empty());
    let tracked = Track {
        target: TrackTarget::Interface("eth9".to_owned()),
        weight: 0,
        reverse: false,
        is_role: false,
    };
    for (name, instance) in &config.instances {
        let is_member = name != "alone";
        assert_eq!(instance.track.contains(&tracked), is_member);
        assert_eq!(instance.notify.priority_changes, is_member);
    }
}

#[test]
fn invalid_membership_is_rejected() {
    for (text, expected) in [
        (
            "[sync.edge]\nvips = []\n",
            "sync group `edge` has no members",
        ),
        (
            "[sync.edge]\nvips = [\"a\", \"c\"]\n",
            "there is no VIP group `c`",
        ),
        (
            "[sync.edge]\nvips = [\"a\", \"a\"]\n",
            "`a` is already a member of sync group `edge`",
        ),
        (
            "[sync.x]\nvips = [\"a\", \"b\"]\n[sync.y]\nvips = [\"alone\", \"b\"]\n",
            "`b` is already a member of sync group `x`",
        ),
        (
            "[sync.alone]\nvips = [\"a\", \"b\"]\n",
            "`alone` has the same name as a VIP group outside it",
        ),
    ] {
        let messages = load_toml(text).unwrap_err();
        assert!(messages.contains(expected), "{text}: {messages}");
    }
}

#[test]
fn missing_priority_for_one_member_disables_all() {
    let text = "[sync.edge]\nvips = [\"a\", \"b\"]\n";
    let toml = TOML.replace("vrid = 2\n", "vrid = 2\npriority = { lb2 = 5 }\n") + text;
    let config = load_cluster(&toml);
    assert_eq!(config.instances["a"].priority, None);
    assert_eq!(config.instances["b"].priority, None);
    assert!(config.instances["alone"].priority.is_some());
    assert!(
        config
            .warnings
            .iter()
            .any(|warning| warning.message.contains("never holds `b`"))
    );
}

#[test]
fn keepalived_ignores_member_weights_by_default() {
    let block =
        "vrrp_sync_group edge {\n group {\n a b\n }\n track_interface {\n eth9 weight 5\n }\n";
    let (instances, messages) = parse_keepalived(&format!("{block}}}\n"));
    let weights = |instances: &[InstanceConfig]| {
        instances
            .iter()
            .map(|instance| instance.track.iter().map(|track| track.weight).collect())
            .collect::<Vec<Vec<i16>>>()
    };
    // As in keepalived, a weighted interface is kept and a weighted script is dropped.
    assert_eq!(weights(&instances), [vec![0, -10, 5], vec![5]]);
    assert!(
        messages
            .iter()
            .any(|message| message.starts_with("the tracking weights of `b`")),
        "{messages:?}"
    );
    for keyword in ["sync_group_tracking_weight", "global_tracking"] {
        let (instances, messages) = parse_keepalived(&format!("{block} {keyword}\n}}\n"));
        assert_eq!(weights(&instances), [vec![-20, 0, -10, 5], vec![2, 5]]);
        assert!(messages.is_empty(), "{messages:?}");
    }
    assert!(
        instances
            .iter()
            .all(|instance| instance.sync_group.as_deref() == Some("edge"))
    );
    let owner = INSTANCES.replace("virtual_router_id 2", "virtual_router_id 2\n priority 255");
    let (instances, messages) = with_instances(&owner, &format!("{block}}}\n"));
    assert_eq!(weights(&instances), [vec![0, -10, 0], vec![0]]);
    assert!(
        messages
            .iter()
            .any(|message| message.ends_with("are ignored: failures cause FAULT")),
        "{messages:?}"
    );
    // The sync group's weight replaces the member's, unless the member's entry causes FAULT.
    let both = "vrrp_sync_group edge {\n group {\n a b\n }\n track_interface {\n eth7 weight 5\n eth8 weight 5\n }\n global_tracking\n}\n";
    assert_eq!(
        weights(&parse_keepalived(both).0),
        [vec![-20, 0, 5], vec![2, 5, 5]]
    );
}

#[test]
fn invalid_keepalived_sync_group_is_reported() {
    let (_, messages) = parse_keepalived("vrrp_sync_group edge {\n a\n b\n}\n");
    assert!(
        messages.iter().any(|message| message.contains('a')),
        "{messages:?}"
    );
    let (_, messages) = parse_keepalived("vrrp_sync_group edge {\n group\n}\n");
    assert!(
        messages
            .iter()
            .any(|message| message.contains("`vrrp_sync_group edge` has no members")),
        "{messages:?}"
    );
    let (_, messages) = parse_keepalived("vrrp_sync_group edge {\n group {\n a\n }\n}\n");
    assert!(
        messages.contains(&"sync group `edge` has only one member".to_owned()),
        "{messages:?}"
    );
}
