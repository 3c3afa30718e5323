//! The canonical encoding of a health check. Its hash identifies the check in gossip.
//!
//! This is a wire format: directors share results only if they produce the same bytes. It uses JSON
//! arrays and literal tags, so it does not depend on Rust names. The patterns list every field, so
//! a new field causes a compile error here. Append a new field only if it differs from its default,
//! to preserve existing identifiers.

use hamesh_config::{
    BodyPattern, Check, CheckMethod, ConnectOptions, HttpCheck, HttpVersion, LossPolicy,
    SlowPolicy, TlsFiles, UdpReply,
};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

/// Encodes the `check` of `address` as canonical JSON.
///
/// `source_index` distinguishes checks that differ only in their source address or port.
pub(super) fn encode_target(address: SocketAddr, check: &Check, source_index: usize) -> String {
    let Check {
        method,
        connect,
        interval,
        retry_interval,
        timeout,
        timers: _,
        warmup: _,
        fall,
        rise,
        slow,
        loss,
    } = check;

    // The target's address already includes the destination overrides. The source differs between
    // directors.
    let ConnectOptions {
        address: _,
        port: _,
        source: _,
        source_port: _,
        interface,
        mark,
        timeout: connect_timeout,
    } = connect;

    let slow = slow.map(|policy| {
        let SlowPolicy {
            threshold,
            weight_percent,
        } = policy;
        (encode_duration(threshold), weight_percent)
    });
    let loss = loss.map(|policy| {
        let LossPolicy {
            window,
            max_failures,
        } = policy;
        (window, max_failures)
    });

    json!([
        address.to_string(),
        encode_method(method),
        [interface, mark, connect_timeout.map(encode_duration)],
        [
            encode_duration(*interval),
            encode_duration(*retry_interval),
            encode_duration(*timeout)
        ],
        [fall, rise],
        slow,
        loss,
        source_index,
    ])
    .to_string()
}

/// Encodes a check method as an array of its type and its parameters.
fn encode_method(method: &CheckMethod) -> Value {
    match method {
        CheckMethod::Tcp => json!(["tcp"]),
        CheckMethod::Http(http) => encode_http(http),
        CheckMethod::Udp { payload, reply } => {
            let reply = reply
                .as_ref()
                .map(|UdpReply { prefix, length }| (prefix, length.start(), length.end()));
            json!(["udp", payload, reply])
        }
        CheckMethod::Dns { name, record } => json!(["dns", name, *record as u16]),
        CheckMethod::Smtp { helo } => json!(["smtp", helo]),
        CheckMethod::Ping => json!(["ping"]),
        CheckMethod::Script { command, dynamic } => {
            json!(["script", command.argv, command.user, dynamic])
        }
        CheckMethod::File {
            path,
            weight,
            reverse,
        } => json!(["file", path.to_string_lossy(), weight, reverse]),
        CheckMethod::Process(name) => json!(["process", name]),
        CheckMethod::Bfd(session) => json!(["bfd", session]),
    }
}

fn encode_http(http: &HttpCheck) -> Value {
    let HttpCheck {
        path,
        host,
        version,
        status,
        digest,
        regex,
        no_regex,
        tls,
    } = http;

    let version = match version {
        HttpVersion::Http10 => "1.0",
        HttpVersion::Http10Close => "1.0C",
        HttpVersion::Http11 => "1.1",
    };
    let status: Vec<_> = status
        .iter()
        .map(|range| (range.start(), range.end()))
        .collect();
    let patterns = [regex, no_regex].map(|pattern| pattern.as_ref().map(BodyPattern::as_str));

    let tls = tls.as_ref().map(|tls| {
        let TlsFiles { ca, client } = &tls.files;
        let client = client
            .as_ref()
            .map(|(certificate, key)| (certificate.to_string_lossy(), key.to_string_lossy()));
        let ca = ca.as_deref().map(Path::to_string_lossy);
        json!([tls.server_name, ca, client])
    });

    json!(["http", path, host, version, status, digest, patterns, tls])
}

/// Encodes a duration as whole seconds and nanoseconds, which serialize as an array of two.
fn encode_duration(duration: Duration) -> (u64, u32) {
    (duration.as_secs(), duration.subsec_nanos())
}

/// A change to these expected values stops the sharing of results with earlier versions.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::Target;
    use hamesh_config::ScriptCommand;
    use hamesh_config::{DnsRecordType, TimerRules, TlsConfig};
    use std::num::NonZeroU32;

    #[test]
    fn target_ids_match_golden_values() {
        let ms = Duration::from_millis;
        let check = Check {
            method: CheckMethod::Tcp,
            connect: ConnectOptions::default(),
            interval: ms(2000),
            retry_interval: ms(500),
            timeout: ms(1000),
            warmup: ms(0),
            fall: 3,
            rise: 2,
            timers: TimerRules::Native,
            slow: None,
            loss: None,
        };
        let plain = Target {
            address: "10.0.0.1:80".parse().unwrap(),
            check: check.clone().into(),
        };
        assert_eq!(
            encode_target(plain.address, &plain.check, 0),
            r#"["10.0.0.1:80",["tcp"],[null,null,null],[[2,0],[0,500000000],[1,0]],[3,2],null,null,0]"#
        );
        assert_eq!(plain.id(0).0, 0xB2B9_DB86_950A_1071);

        let connect = ConnectOptions {
            source: "2001:db8::2".parse().ok(),
            source_port: 999,
            interface: Some("eth1".into()),
            mark: NonZeroU32::new(7),
            timeout: Some(ms(250)),
            ..ConnectOptions::default()
        };
        let slow = Some(SlowPolicy {
            threshold: ms(800),
            weight_percent: 40,
        });
        let loss = Some(LossPolicy {
            window: 10,
            max_failures: 4,
        });
        let full = Target {
            address: "[2001:db8::1]:443".parse().unwrap(),
            check: Check {
                connect,
                slow,
                loss,
                ..check
            }
            .into(),
        };
        assert_eq!(full.id(1).0, 0x91D8_47B6_022E_0960);
    }

    #[test]
    fn method_encodings_match_golden_values() {
        let http = |version| HttpCheck {
            path: "/".into(),
            host: None,
            version,
            status: vec![200..=299],
            digest: None,
            regex: None,
            no_regex: None,
            tls: None,
        };
        let mut tls = TlsConfig::load(
            Some("sni".into()),
            TlsFiles::default(),
            &hamesh_config::Disk,
        )
        .unwrap();
        tls.files = TlsFiles {
            ca: Some("/ca".into()),
            client: Some(("/crt".into(), "/key".into())),
        };
        let https = HttpCheck {
            host: Some("h".into()),
            tls: Some(tls),
            ..http(HttpVersion::Http11)
        };
        let matching = HttpCheck {
            regex: BodyPattern::new("\"ü\\d").ok(),
            no_regex: BodyPattern::new("no").ok(),
            ..http(HttpVersion::Http10)
        };
        let digest = HttpCheck {
            digest: Some([1; 16]),
            ..http(HttpVersion::Http10Close)
        };
        let reply = Some(UdpReply {
            prefix: "0X".into(),
            length: 1..=9,
        });
        for (method, expected) in [
            (
                CheckMethod::Http(https),
                r#"["http","/","h","1.1",[[200,299]],null,[null,null],["sni","/ca",["/crt","/key"]]]"#,
            ),
            (
                CheckMethod::Http(matching),
                r#"["http","/",null,"1.0",[[200,299]],null,["\"ü\\d","no"],null]"#,
            ),
            (
                CheckMethod::Http(digest),
                r#"["http","/",null,"1.0C",[[200,299]],[1,1,1,1,1,1,1,1,1,1,1,1,1,1,1,1],[null,null],null]"#,
            ),
            (
                CheckMethod::Udp {
                    payload: Some(vec![0, 255]),
                    reply,
                },
                r#"["udp",[0,255],["0X",1,9]]"#,
            ),
            (
                CheckMethod::Dns {
                    name: "example.org".into(),
                    record: DnsRecordType::Aaaa,
                },
                r#"["dns","example.org",28]"#,
            ),
            (CheckMethod::Smtp { helo: "lb".into() }, r#"["smtp","lb"]"#),
            (CheckMethod::Ping, r#"["ping"]"#),
            (
                CheckMethod::Script {
                    command: ScriptCommand {
                        user: Some("u".into()),
                        ..ScriptCommand::new(["/a", "b c"])
                    },
                    dynamic: true,
                },
                r#"["script",["/a","b c"],"u",true]"#,
            ),
            (
                CheckMethod::File {
                    path: "/f".into(),
                    weight: -2,
                    reverse: false,
                },
                r#"["file","/f",-2,false]"#,
            ),
            (
                CheckMethod::Process("nginx".into()),
                r#"["process","nginx"]"#,
            ),
            (CheckMethod::Bfd("uplink".into()), r#"["bfd","uplink"]"#),
        ] {
            assert_eq!(encode_method(&method).to_string(), expected);
        }
    }
}
