//! The `[admin]` section, and diagnostics that the API may show.

use super::*;

const TOKEN: &str = "0123456789abcdef";

fn node(admin: &str) -> String {
    format!("{NODE}[admin]\n{admin}")
}

#[test]
fn tcp_listener_is_on_loopback_unless_disabled() {
    let address = |admin| {
        load_files(&[("hamesh.toml", &node(admin)), ("cluster.toml", WEB)])
            .admin
            .listen
    };
    assert_eq!(address(""), "127.0.0.1:9746".parse().ok());
    assert_eq!(address("listen = false"), None);
    assert_eq!(address("listen = '0.0.0.0:80'"), "0.0.0.0:80".parse().ok());
}

#[test]
fn token_off_loopback_needs_tls() {
    let tls = rcgen::generate_simple_self_signed(["lb1".to_owned()]).unwrap();
    let (certificate, key) = (tls.cert.pem(), tls.signing_key.serialize_pem());
    let check = |admin: &str| {
        let node = node(&format!("token_file = 'token'\n{admin}"));
        diagnostics(&[
            ("hamesh.toml", &node),
            ("cluster.toml", WEB),
            ("token", TOKEN),
            ("c", &certificate),
            ("k", &key),
        ])
    };
    assert_eq!(check("listen = '[::1]:80'"), "");
    assert_eq!(
        check("listen = '[::]:80'\ntls = { certificate = 'c', key = 'k' }"),
        ""
    );
    assert!(
        check("listen = '[::]:80'")
            .contains("needs `admin.tls`, because [::]:80 is not a loopback address")
    );
    assert!(
        check("tls = { certificate = 'c', key = 'c' }")
            .contains("cannot read a private key from c")
    );
    assert!(check("tls = { certificate = 'c' }").contains("`admin.tls` needs `key`"));
}

#[test]
fn token_must_be_long_and_match_exactly() {
    let node = node("token_file = 'token'");
    let config = load_files(&[
        ("hamesh.toml", &node),
        ("cluster.toml", WEB),
        ("token", &format!("{TOKEN}\n")),
    ]);
    let token = config.admin.token.unwrap();
    assert!(token.matches(TOKEN) && !token.matches(&TOKEN[..15]) && !token.matches(""));
    for invalid in ["", "short", "two lines of text\nare not a token"] {
        let errors = diagnostics(&[
            ("hamesh.toml", &node),
            ("cluster.toml", WEB),
            ("token", invalid),
        ]);
        assert!(
            errors.contains("at least 16 visible ASCII characters"),
            "{errors}"
        );
    }
}

#[test]
fn token_that_other_users_can_read_is_used_with_a_warning() {
    let node = node("token_file = 'token'");
    let files = [
        ("hamesh.toml", &*node),
        ("cluster.toml", WEB),
        ("token", TOKEN),
    ];

    in_temp_dir(&files, |dir| {
        for (mode, is_exposed) in [(0o600, false), (0o640, true), (0o604, true)] {
            std::fs::set_permissions(dir.join("token"), PermissionsExt::from_mode(mode)).unwrap();
            let config = load(&dir.join("hamesh.toml")).unwrap();

            let is_reported = |it: &Diagnostic| it.summary().contains("chmod 600");
            assert_eq!(config.warnings.iter().any(is_reported), is_exposed);
            assert!(config.admin.token.is_some());
        }
    });
}

#[test]
fn command_line_does_not_need_the_credentials() {
    let node = node("token_file = 'missing'\ntls = { certificate = 'missing', key = 'missing' }");
    in_temp_dir(&[("hamesh.toml", &node)], |dir| {
        load_node_settings(&dir.join("hamesh.toml")).unwrap()
    });
}

#[test]
fn diagnostic_reveals_no_password() {
    for line in [
        "auth_pass hunter2hunter2",
        "auth_pas hunter2",
        "auth_pass=hunter2",
        "auth_pass x\nhunter2",
        "auth_pass my hunter2",
        "auth_pass \"hunter2",
        "auth_pass $hunter2",
        "auth_pass x `hunter2`",
        "auth_type PAS auth_pass hunter2",
        "}\nauth_pass hunter2",
        "}\nauth_pass=hunter2",
        "}\nauth_hmac {\nkey 1 hunter2",
    ] {
        let text = format!(
            "vrrp_instance web {{\ninterface eth0\nvirtual_router_id 1\nvirtual_ipaddress {{\n10.0.0.1\n}}\n\
             authentication {{\nauth_type PASS\n{line}\n}}\n}}\n"
        );
        let (result, _) = in_temp_dir(&[("k.conf", &text)], |dir| check(&dir.join("k.conf"), None));
        let found = match result {
            Ok(report) => report.config.warnings,
            Err(errors) => errors.iter().cloned().collect(),
        };
        assert!(
            found
                .iter()
                .any(|diagnostic| diagnostic.to_string().contains("*******")),
            "{line}"
        );
        for output in found
            .iter()
            .flat_map(|diagnostic| [diagnostic.summary(), diagnostic.to_string()])
        {
            assert!(
                output.contains("k.conf:") && !output.contains("hunter2"),
                "{output}"
            );
        }
    }
}
