//! Warnings about valid `cluster.toml` settings that are probably unintended.

use super::*;

#[test]
fn node_without_a_priority_gets_a_warning() {
    let load = |node: &str, priority: &str| {
        let cluster = format!("{WEB}{priority}\n");
        let config = load_files(&[("hamesh.toml", node), ("cluster.toml", &cluster)]);
        (
            config.instances["web"].priority,
            config
                .warnings
                .iter()
                .map(|w| w.message.clone())
                .collect::<Vec<_>>(),
        )
    };
    assert_eq!(
        load(NODE, "priority = { lb1 = 200, lb2 = 150 }"),
        (Some(200), vec![])
    );
    assert_eq!(load(NODE, "priority = 150"), (Some(150), vec![]));
    assert_eq!(load(NODE, ""), (Some(100), vec![]));
    let warning = "this node, `lb1`, has no priority for `web` and will never hold it".to_owned();
    assert_eq!(
        load(NODE, "priority = { lb2 = 150 }"),
        (None, vec![warning])
    );
    let mail = "[vip.mail]\ninterface = \"eth0\"\nvrid = 52\naddresses = [\"203.0.113.11/24\"]\npriority = { lb2 = 150 }";
    let warning =
        "this node, `lb1`, has no priority for `web` and 1 more, and will never hold them"
            .to_owned();
    assert_eq!(
        load(NODE, &format!("priority = {{ lb2 = 150 }}\n{mail}")),
        (None, vec![warning])
    );
    let witness = format!("{NODE}role = \"witness\"\n");
    assert_eq!(load(&witness, "priority = 150"), (None, vec![]));
}

#[test]
fn excessive_advertisement_rate_gets_a_warning() {
    let warnings = |count: u8| {
        let instance = |vrid: u8| {
            let addresses =
                format!("addresses = [\"203.0.113.{vrid}/24\"]\nadvertisement_interval = \"10ms\"");
            format!("[vip.v{vrid}]\ninterface = \"eth0\"\nvrid = {vrid}\n{addresses}\n")
        };
        let cluster: String = (1..=count).map(instance).collect();
        let config = load_cluster(&cluster);
        config
            .warnings
            .iter()
            .map(|warning| warning.message.clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(warnings(150), Vec::<String>::new());
    assert_eq!(
        warnings(151),
        ["15100 advertisements per second may overload a director"]
    );
}
