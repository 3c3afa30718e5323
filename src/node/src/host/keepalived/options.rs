//! Parses keepalived's command line, and the options that its unit would pass.

use std::path::{Path, PathBuf};

/// The default file of the distributions' packages, and that of a build from source.
const CONFIG_FILES: [&str; 2] = [
    "/etc/keepalived/keepalived.conf",
    "/usr/local/etc/keepalived/keepalived.conf",
];
/// The file and variable from which the units of Debian and of Red Hat take keepalived's options.
const OPTION_FILES: [(&str, &str); 2] = [
    ("/etc/default/keepalived", "DAEMON_ARGS="),
    ("/etc/sysconfig/keepalived", "KEEPALIVED_OPTIONS="),
];
/// Short options that take the rest of the word or the next word as their value; see keepalived(8).
const REQUIRED_VALUE: &str = "AbcfiprSsu";
/// Short options that take only the rest of the word as their value.
const OPTIONAL_VALUE: &str = "gMt";
/// The long options that matter to hamesh, with their short names.
const LONG_OPTIONS: [(&str, char); 13] = [
    ("use-file", 'f'),
    ("config-id", 'i'),
    ("namespace", 's'),
    ("vrrp", 'P'),
    ("check", 'C'),
    ("dont-release-vrrp", 'V'),
    ("log-facility", 'S'),
    ("umask", 'u'),
    ("config-test", 't'),
    ("genhash", 'T'),
    ("help", 'h'),
    ("version", 'v'),
    // This one has no short name, and also just prints a value.
    ("signum", 'v'),
];

/// A running or stopped keepalived.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Keepalived {
    /// The main process, if it runs.
    pub pid: Option<u32>,
    /// `--use-file`, as an absolute path.
    pub config_file: PathBuf,
    /// `--config-id`.
    pub config_id: Option<String>,
    /// `--namespace`.
    pub namespace: Option<String>,
    /// `--vrrp`: virtual servers are ignored.
    pub vrrp_only: bool,
    /// `--check`: VRRP instances are ignored.
    pub checkers_only: bool,
    /// `--dont-release-vrrp`: a stop neither removes the VIPs nor sends priority 0.
    pub keeps_vips: bool,
    /// `--log-facility`.
    pub log_facility: Option<String>,
    /// `--umask`.
    pub umask: Option<String>,
    /// The process only prints something or tests a file, and starts no daemon.
    pub is_query: bool,
}

impl Keepalived {
    /// Reads the options that the distribution's unit would pass.
    pub fn of_unit() -> Self {
        Self::parse(configured_options())
    }

    /// Parses keepalived's arguments, without the program name. Irrelevant options are skipped.
    pub(super) fn parse(arguments: impl IntoIterator<Item = String>) -> Self {
        let default = CONFIG_FILES
            .into_iter()
            .find(|file| Path::new(file).exists())
            .unwrap_or(CONFIG_FILES[0]);
        let mut keepalived = Self {
            config_file: default.into(),
            ..Self::default()
        };

        let mut words = arguments.into_iter();
        while let Some(word) = words.next() {
            for ShortOption { letter, attached } in split_options(&word) {
                let value = match attached {
                    _ if !REQUIRED_VALUE.contains(letter) => None,
                    Some(value) => Some(value.to_owned()),
                    None => words.next(),
                };

                match letter {
                    // The working directory of a system service is the root.
                    'f' => keepalived.config_file = Path::new("/").join(value.unwrap_or_default()),
                    'i' => keepalived.config_id = value,
                    's' => keepalived.namespace = value,
                    'S' => keepalived.log_facility = value,
                    'u' => keepalived.umask = value,
                    'P' => keepalived.vrrp_only = true,
                    'C' => keepalived.checkers_only = true,
                    'V' => keepalived.keeps_vips = true,
                    't' | 'T' | 'h' | 'v' => keepalived.is_query = true,
                    _ => {}
                }
            }
        }

        keepalived
    }
}

/// One option on keepalived's command line.
struct ShortOption<'a> {
    /// The option's short name, even if it was given by its long one.
    letter: char,
    /// The value in the same word, as in `-fFILE` or `--use-file=FILE`.
    attached: Option<&'a str>,
}

/// Returns the options in one word. A long option that is not in [`LONG_OPTIONS`] is ignored.
fn split_options(word: &str) -> Vec<ShortOption<'_>> {
    if let Some(long) = word.strip_prefix("--") {
        let (name, attached) = match long.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (long, None),
        };
        return LONG_OPTIONS
            .iter()
            .filter(|(known, _)| *known == name)
            .map(|&(_, letter)| ShortOption { letter, attached })
            .collect();
    }

    let mut letters = word.strip_prefix('-').unwrap_or_default().chars();
    let mut options = Vec::new();
    while let Some(letter) = letters.next() {
        if REQUIRED_VALUE.contains(letter) || OPTIONAL_VALUE.contains(letter) {
            let rest = letters.as_str();
            let attached = if rest.is_empty() { None } else { Some(rest) };
            options.push(ShortOption { letter, attached });
            break;
        }
        options.push(ShortOption {
            letter,
            attached: None,
        });
    }

    options
}

/// The options that keepalived's unit would pass, from the first of [`OPTION_FILES`] that exists.
fn configured_options() -> Vec<String> {
    for (file, prefix) in OPTION_FILES {
        if let Ok(text) = hamesh_kernel::files::read_limited(Path::new(file)) {
            return assigned_words(&text, prefix);
        }
    }
    Vec::new()
}

/// Splits the value of the last assignment that starts with `prefix`.
fn assigned_words(text: &str, prefix: &str) -> Vec<String> {
    let value = text
        .lines()
        .rev()
        .find_map(|line| line.trim().strip_prefix(prefix))
        .unwrap_or_default();
    value
        .split_whitespace()
        .map(|word| word.trim_matches(['"', '\'']).to_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(arguments: &str) -> Keepalived {
        Keepalived::parse(arguments.split(' ').map(str::to_owned))
    }

    #[test]
    fn file_and_id_are_found_in_every_getopt_spelling() {
        let expected = Keepalived {
            config_file: "/a.conf".into(),
            config_id: Some("b".into()),
            ..Default::default()
        };
        for arguments in [
            "--dont-fork -f /a.conf -i b",
            "-nDf/a.conf -ib",
            "-Dnf a.conf -r 7 -i b",
            "--use-file=/a.conf --config-id b --vrrp_pid 7",
            "-p -V -g/var/log/CPfi --use-file /a.conf --config-id=b",
        ] {
            assert_eq!(parse(arguments), expected, "{arguments}");
        }
    }

    #[test]
    fn options_that_change_behaviour_are_reported() {
        let keepalived = parse("-nPV --namespace blue");
        assert!(keepalived.vrrp_only && keepalived.keeps_vips && !keepalived.checkers_only);
        assert_eq!(keepalived.namespace.as_deref(), Some("blue"));
        assert!(parse("--check").checkers_only);

        let keepalived = parse("-D -S 7 --umask=022");
        assert_eq!(keepalived.log_facility.as_deref(), Some("7"));
        assert_eq!(keepalived.umask.as_deref(), Some("022"));
    }

    #[test]
    fn last_assignment_in_the_defaults_file_counts() {
        let text = "DAEMON_ARGS=\"-D\"\nDAEMON_ARGS=\"-f /a.conf\"\n#DAEMON_ARGS=\"-i b\"\n";
        assert_eq!(assigned_words(text, "DAEMON_ARGS="), ["-f", "/a.conf"]);
    }

    #[test]
    fn query_is_told_from_a_daemon() {
        let is_query = |line: &str| Keepalived::parse(line.split(' ').map(str::to_owned)).is_query;

        for line in ["--signum JSON", "--signum=DATA", "-t -f x", "-lv"] {
            assert!(is_query(line), "{line}");
        }
        for line in ["--dont-fork -D", "-f -t", "-i vt", "-fthat"] {
            assert!(!is_query(line), "{line}");
        }
    }
}
