//! Lists the [`PrivilegedItem`]s of a `cluster.toml`.
//!
//! The parser records each item where it reads the key, so the list cannot differ from what a load
//! finds. Any new key that uses the parser's functions for paths and commands is covered.

use super::diagnostic::{ConfigErrors, ParseContext};
use super::privileged_item::PrivilegedItem;
use super::source::SourceFile;
use super::toml::parse_cluster;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

/// Returns the items of a `cluster.toml` that has `text` and is at `path`, for all nodes. Performs
/// no I/O.
///
/// # Errors
/// `text` has a syntax error, an unknown key or an invalid value. Any of these can hide an item or
/// change it: a misspelt `user` would turn a command into one of root.
pub fn privileged_items(path: &Path, text: &str) -> Result<BTreeSet<PrivilegedItem>, ConfigErrors> {
    let file = Arc::new(SourceFile::decode(path, text.as_bytes()));
    let cx = ParseContext::without_files();

    parse_cluster(&file, &cx);
    cx.into_privileged_items()
}

#[cfg(test)]
mod tests {
    use super::*;

    const VIP: &str = "[vip.web]\ninterface = 'eth0'\nvrid = 1\naddresses = ['10.0.0.100/24']\n";

    fn list(text: &str) -> Vec<String> {
        let items = privileged_items(Path::new("/etc/hamesh/cluster.toml"), text);
        items.unwrap().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn every_command_and_file_is_listed_although_no_file_can_be_read() {
        let text = format!(
            "[track_script.t]\ncommand = ['track']\n\
             [notify]\nstartup = {{ command = ['startup'] }}\n\
             shutdown = {{ command = ['shutdown'], user = 'nobody' }}\n\
             fifo = [{{ path = '/run/f', script = {{ command = ['reader'], user = 'adm' }} }}]\n\
             mail = {{ to = ['a@b'], starttls = true, username = 'u', password_file = 'mail' }}\n\
             {VIP}version = 2\nauthentication = {{ pass_file = 'pass' }}\n\
             track = [{{ file = '/run/tracked' }}]\n\
             notify = {{ master = {{ command = ['master'] }}, any = {{ command = ['any'] }} }}\n\
             resources = [{{ unit = 'a.service' }}, \
             {{ ocf = 'eip', parameters = {{ id = 1, Api_Key = 'k' }} }}, \
             {{ start = ['start'], check = ['check'], stop = ['stop'] }}]\n\
             [vip.b]\ninterface = 'eth0'\nvrid = 2\naddresses = ['10.0.0.101/24']\n\
             routes = ['10.1.0.0/16 via 10.0.0.1 table named']\n\
             authentication = {{ hmac_files = {{ 1 = 'k1', 2 = 'k2' }}, active_key = 1 }}\n\
             [sync.all]\nvips = ['web']\nnotify = {{ any = {{ command = ['any'] }} }}\n\
             [service.s]\nlisten = '10.0.0.100:80'\nforwarding = 'nat'\n\
             quorum_up = {{ command = ['up'] }}\n\
             check = [{{ https = {{ path = '/', ca = 'ca', certificate = 'cert', key = 'key' }} }}, \
             {{ script = {{ command = ['probe'] }} }}, {{ file = {{ path = 'weight' }} }}]\n\
             server = [{{ address = '10.0.5.1:80', notify_down = {{ command = ['down'] }} }}]\n\
             [static.lb1]\nfiles = [{{ path = '/run/own', overwrite = true }}]\n\
             [static.lb2]\nfiles = [{{ path = '/run/other' }}]\n"
        );

        let expected = [
            r#"run ["any", "GROUP", "all"] as root"#,
            r#"run ["any", "INSTANCE", "web"] as root"#,
            r#"run ["check"] as root"#,
            r#"run ["down"] as root"#,
            r#"run ["master"] as root"#,
            r#"run ["probe"] as root"#,
            r#"run ["reader", "/run/f"] as adm"#,
            r#"run ["shutdown"] as nobody"#,
            r#"run ["start"] as root"#,
            r#"run ["startup"] as root"#,
            r#"run ["stop"] as root"#,
            r#"run ["track"] as root"#,
            r#"run ["up"] as root"#,
            r#"start and stop the unit "a.service""#,
            r#"run the agent "heartbeat:eip" for "eip" with {"Api_Key": "***", "id": "1"}"#,
            r#"read "/etc/hamesh/ca""#,
            r#"read "/etc/hamesh/cert""#,
            r#"read "/etc/hamesh/k1""#,
            r#"read "/etc/hamesh/k2""#,
            r#"read "/etc/hamesh/key""#,
            r#"read "/etc/hamesh/mail""#,
            r#"read "/etc/hamesh/pass""#,
            r#"read "/etc/hamesh/weight""#,
            r#"read "/run/tracked""#,
            r#"create "/run/other""#,
            r#"overwrite "/run/own""#,
            r#"write to the FIFO "/run/f" of adm"#,
        ];
        assert_eq!(list(&text), expected);
    }

    #[test]
    fn addresses_priorities_and_network_checks_are_not_privileged() {
        let text = format!(
            "{VIP}priority = {{ lb1 = 200 }}\n\
             track = [{{ process = 'haproxy' }}, {{ check = {{ tcp = {{}}, port = 80 }} }}]\n\
             [service.s]\nlisten = '10.0.0.100:80'\nforwarding = 'nat'\n\
             check = {{ https = {{ path = '/ready' }} }}\n\
             server = [{{ address = '10.0.5.1:80' }}]\n"
        );
        assert_eq!(list(&text), Vec::<String>::new());
    }

    #[test]
    fn typing_error_hides_no_script() {
        for text in [
            "[notify]\nstartup = { command = ['true] }",
            "[notfy]\nstartup = { command = ['true'] }",
            "[notify]\nstartup = { command = ['true'], usr = 'nobody' }",
            "[notify]\nstartup = { command = ['true'], user = 65534 }",
            "[notify]\nstartup = { command = ['./true'] }",
        ] {
            privileged_items(Path::new("cluster.toml"), text).unwrap_err();
        }
    }

    #[test]
    fn control_characters_are_escaped() {
        let text = "[notify]\nstartup = { command = [\"a\\u001b[2K\\r\"], user = \"b\\n\" }";
        assert_eq!(list(text), [r#"run ["a\u{1b}[2K\r"] as b\n"#]);
    }
}
