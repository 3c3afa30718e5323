//! The IPVS keywords of `global_defs`: connection synchronisation, timeouts and flushing.

use crate::diagnostic::{ParseContext, Span};
use crate::keepalived::keywords::KeywordSet;
use crate::keepalived::lexer::{Statement, with_keyword};
use crate::keepalived::value;
use crate::raw::RawInstance;
use crate::schema::{IpvsConfig, IpvsSyncConfig, IpvsTimeouts};
use std::str::FromStr;
use std::time::Duration;

pub(super) const KEYWORDS: KeywordSet =
    KeywordSet("lvs_sync_daemon lvs_timeouts lvs_flush lvs_flush_on_stop");

/// The IPVS settings that have been read so far. [`Self::build`] completes them once the
/// instances are known.
#[derive(Default)]
pub struct IpvsOptions {
    config: IpvsConfig,
    /// The explicit `id` of `lvs_sync_daemon`.
    sync_id: Option<u8>,
    /// The position of `lvs_sync_daemon`.
    sync_span: Option<Span>,
}

impl IpvsOptions {
    /// Parses a line with one of [`KEYWORDS`].
    pub(super) fn parse_line(&mut self, line: &Statement, cx: &ParseContext) {
        match line.keyword() {
            "lvs_flush" => self.config.flush = value::flag(line, cx),
            "lvs_timeouts" => {
                self.config.timeouts =
                    cx.recover("the option is ignored", || parse_timeouts(line, cx));
            }
            "lvs_sync_daemon" if self.config.sync.is_some() => {
                value::warn_duplicate(line, line.keyword(), cx);
            }
            "lvs_sync_daemon" => self.parse_sync_daemon(line, cx),
            // Only `lvs_flush_on_stop` remains. When hamesh stops, it always removes its own
            // services, and never those of other programs.
            _ => {}
        }
    }

    /// Applies the deprecated `lvs_sync_daemon_interface` of an instance.
    ///
    /// The keyword has no effect if a sync daemon is already configured.
    pub(super) fn parse_instance(&mut self, instance: &Statement, cx: &ParseContext) {
        for line in with_keyword(instance.children(), "lvs_sync_daemon_interface") {
            let Some(interface) = value::string(line, cx) else {
                continue;
            };
            let Some(name) = instance.arguments.first() else {
                continue;
            };

            self.config.sync.get_or_insert(IpvsSyncConfig {
                interface,
                vip: Some(name.value.clone()),
                ..IpvsSyncConfig::default()
            });
        }
    }

    /// Returns the final settings. Reports an error if the sync daemon names none of `instances`.
    pub fn build(&self, instances: &[RawInstance], cx: &ParseContext) -> IpvsConfig {
        IpvsConfig {
            sync: self.build_sync(instances, cx),
            ..self.config.clone()
        }
    }

    /// Completes the settings of the sync daemon. Its ID defaults to the VRID of its instance.
    fn build_sync(&self, instances: &[RawInstance], cx: &ParseContext) -> Option<IpvsSyncConfig> {
        let sync = self.config.sync.clone()?;
        let instance = instances
            .iter()
            .find(|instance| sync.vip.as_ref() == Some(&instance.name.value));
        if let Some(name) = &sync.vip
            && instance.is_none()
        {
            let message = format!("`vrrp_instance {name}` is not defined");
            return cx.fail(self.sync_span.as_ref()?, message);
        }

        let vrid = instance
            .and_then(|instance| instance.vrid.as_ref())
            .map(|vrid| vrid.value);
        let id = self.sync_id.or(vrid).unwrap_or(0);
        Some(IpvsSyncConfig { id, ..sync })
    }

    /// Parses `INTERFACE [[inst] INSTANCE] [[id] N] [maxlen N] [port N] [ttl N] [group IP]`.
    fn parse_sync_daemon(&mut self, line: &Statement, cx: &ParseContext) {
        let mut words = line.arguments.iter();
        let Some(interface) = words.next().map(|word| word.value.clone()) else {
            cx.error(line.span(), "`lvs_sync_daemon` needs an interface");
            return;
        };

        let sync = self.config.sync.insert(IpvsSyncConfig {
            interface,
            ..IpvsSyncConfig::default()
        });
        self.sync_span = Some(line.span().clone());

        while let Some(word) = words.next() {
            let (option, value) = match word.value.as_str() {
                option @ ("inst" | "id" | "maxlen" | "port" | "ttl" | "group") => {
                    (option, words.next().map_or("", |word| word.value.as_str()))
                }
                // The older syntax gives the instance and the ID by position.
                value if sync.vip.is_none() => ("inst", value),
                value => ("id", value),
            };

            let is_valid = match option {
                "inst" => {
                    sync.vip = (!value.is_empty()).then(|| value.to_owned());
                    sync.vip.is_some()
                }
                "id" => store_parsed(value, &mut self.sync_id),
                "maxlen" => store_parsed(value, &mut sync.maxlen),
                "port" => store_parsed(value, &mut sync.port),
                "ttl" => store_parsed(value, &mut sync.ttl),
                _ => store_parsed(value, &mut sync.group),
            };
            if !is_valid {
                cx.warn(
                    &word.span,
                    format!("missing or invalid value for `{option}`; the option is ignored"),
                );
            }
        }
    }
}

/// Parses `text` into `setting`. Returns false, and changes nothing, if `text` is invalid.
fn store_parsed<T: FromStr>(text: &str, setting: &mut Option<T>) -> bool {
    let Ok(value) = text.parse() else {
        return false;
    };

    *setting = Some(value);
    true
}

/// Parses `[tcp N] [tcpfin N] [udp N]`.
fn parse_timeouts(line: &Statement, cx: &ParseContext) -> IpvsTimeouts {
    let mut timeouts = IpvsTimeouts::default();
    for pair in line.arguments.chunks(2) {
        let timeout = pair
            .get(1)
            .and_then(|word| word.value.parse().ok())
            .map(Duration::from_secs);
        match (pair[0].value.as_str(), timeout) {
            ("tcp", Some(timeout)) => timeouts.tcp = timeout,
            ("tcpfin", Some(timeout)) => timeouts.tcp_fin = timeout,
            ("udp", Some(timeout)) => timeouts.udp = timeout,
            _ => cx.error(
                &pair[0].span,
                "expected `tcp`, `tcpfin` or `udp`, followed by whole seconds",
            ),
        }
    }

    timeouts
}
