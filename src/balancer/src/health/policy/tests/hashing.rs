//! A hashing scheduler must not map clients to a server with weight 0.

use super::*;

/// Returns the pool and the fallback flag, with `admin_override` on server 1 and server 2 `down`.
fn evaluate(
    scheduler: &'static str,
    is_toml: bool,
    admin_override: Option<RealServerOverride>,
    down: &[u8],
) -> (String, bool) {
    let mut service = inhibiting_service();
    service.scheduler = scheduler;
    service.is_from_keepalived = !is_toml;

    let mut fixture = Fixture::new(service);
    fixture.admin_override = admin_override;
    let evaluation = fixture.evaluate(down);

    let mut services = evaluation.table.values();
    let has_flag = services.any(|service| service.settings.flags.first);
    (format_pool(&evaluation), has_flag)
}

#[test]
fn command_sets_the_fallback_flag_in_both_formats() {
    for (scheduler, is_toml) in [("sh", true), ("sh", false), ("mh", true), ("mh", false)] {
        for setting in [Drain, Weight(0)] {
            let result = evaluate(scheduler, is_toml, Some(setting), &[]);
            assert_eq!(result, ("1x0 2x2 3x3".to_owned(), true));
        }
        assert!(!evaluate(scheduler, is_toml, None, &[]).1);
    }
    assert!(!evaluate("wlc", true, Some(Drain), &[]).1);
}

#[test]
fn failed_server_sets_the_flag_except_in_a_keepalived_conf() {
    for is_toml in [true, false] {
        let result = evaluate("sh", is_toml, None, &[2]);
        assert_eq!(result, ("1x1 2x0 3x3".to_owned(), is_toml));
    }
}

#[test]
fn dh_keeps_only_the_server_of_a_command_at_weight_zero() {
    assert_eq!(evaluate("dh", true, Some(Drain), &[2]).0, "1x0 3x3");
    assert_eq!(evaluate("dh", false, None, &[2]).0, "1x1 2x0 3x3");
}
