//! Reduces a TOML file to the settings that cannot contain a secret.
//!
//! A password can be in a command, a URL, a header, a comment or under a misspelt key. Only the
//! values of known keys are therefore kept.

use crate::syntax::parse_duration;
use toml::{Table, Value};

const HIDDEN: &str = "***";
/// The keys whose value is a name, an address or a choice of hamesh.
const NAME_KEYS: &str = "address bfd check checksum forwarding garp_group interface mode multicast \
    name neighbour peer persistence_engine persistence_granularity process profile protocol \
    quorum_loss rack role scheduler script service sorry_server source status topic type version \
    vip virtual_mac";
/// Likewise, for the keys that can have a list. Any other list may be a command line.
const LIST_KEYS: &str = "addresses advertise excluded_addresses legacy_peers listen peers routes \
    rules scheduler_flags vips";
/// A key that contains one of these has private values of any type.
const PRIVATE_WORDS: [&str; 8] = [
    "auth",
    "command",
    "headers",
    "options",
    "parameters",
    "pass",
    "secret",
    "token",
];

/// Returns the settings in the TOML `text`, with `***` for each value that may be a secret. Returns
/// `None` if the text is not TOML.
pub fn read_public_settings(text: &str) -> Option<Table> {
    let mut settings: Table = text.parse().ok()?;
    for (key, value) in &mut settings {
        hide_private_values(key, value);
    }
    Some(settings)
}

fn hide_private_values(key: &str, value: &mut Value) {
    let is_private_key = PRIVATE_WORDS.iter().any(|word| key.contains(word));
    let is_public = match value {
        _ if is_private_key => false,
        Value::Table(table) => {
            for (key, value) in table {
                hide_private_values(key, value);
            }
            true
        }
        Value::Array(items) => {
            let key = if is_listed(key, LIST_KEYS) { key } else { "" };
            for item in items {
                hide_private_values(key, item);
            }
            true
        }
        Value::String(text) => is_public_string(key, text),
        Value::Integer(_) | Value::Float(_) | Value::Boolean(_) | Value::Datetime(_) => true,
    };

    if !is_public {
        *value = HIDDEN.into();
    }
}

fn is_public_string(key: &str, text: &str) -> bool {
    // A URL or a command line can be under any key by mistake.
    let is_plain = |c: char| c.is_alphanumeric() || "._-:/[]%".contains(c);
    let is_route = ["routes", "rules"].contains(&key) || key.ends_with("addresses");
    let is_name = text.chars().all(|c| is_plain(c) || (is_route && c == ' '));

    let is_public_key = is_listed(key, NAME_KEYS) || is_listed(key, LIST_KEYS);
    (is_public_key && is_name) || parse_duration(text).is_ok()
}

fn is_listed(key: &str, keys: &str) -> bool {
    keys.split(' ').any(|listed| listed == key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_values_are_kept() {
        let text = "
            # The password is SECRET.
            [vip.web]
            addresses = ['10.0.0.1/24 dev eth1']
            priority = { lb1 = 200 }
            preempt_delay = '5s'
            pasword = 'SECRET'
            auth_pass = 4711
            track = [{ script = '/bin/check -p SECRET' }, { script = 'db' }, { process = ['db', 'SECRET'] }]
            client_check = [{ http = { path = '/?key=SECRET', headers = { name = 'SECRET' } } }]
            notify.master = { command = ['/bin/login', 'SECRET'] }
            resources = [{ ocf = 'a:b', parameters = { name = 'SECRET', pin = 4711 } }]
            [service.web]
            server = [{ address = 'user:SECRET@db:80' }, { address = '[fd00::1]:80' }]";

        let public = read_public_settings(text).unwrap().to_string();
        assert!(
            !public.contains("SECRET") && !public.contains("4711"),
            "{public}"
        );
        for kept in ["dev eth1", "lb1 = 200", "5s", "\"db\"", "[fd00::1]:80"] {
            assert!(public.contains(kept), "{kept} in {public}");
        }
    }
}
