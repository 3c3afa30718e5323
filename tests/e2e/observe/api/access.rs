//! Who may read and who may send commands, and what they see.

use super::client::{
    TOKEN, edit_node_file, enable_token, expect, expect_command, receive, send, single_node,
};
use crate::harness::hamesh;
use crate::testbed::{LB1, ensure_contains};
use anyhow::{Context, Result, bail, ensure};
use hamesh_lab::metrics::METRICS_ADDRESS;
use hamesh_lab::wait::wait_for;
use nix::mount::{MsFlags, mount};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::fs;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::Path;

const PIN: &str = r#"{"move_vip": {"vip": "web", "to": "lb1"}}"#;

pub fn group_access(dir: &Path) -> Result<()> {
    // The mount exists only in the test's namespace.
    fs::write(dir.join("group"), "root:x:0:\nhamesh:x:4711:\n")?;
    mount(
        Some(&dir.join("group")),
        "/etc/group",
        None::<&str>,
        MsFlags::MS_BIND,
        None::<&str>,
    )?;
    let bed = single_node(dir, "")?;

    let text = fs::read_to_string(bed.cluster.cluster_file(LB1))?;
    let edited = dir.join("edited.toml");
    fs::write(&edited, text + "\n# edited\n")?;
    bed.cluster
        .command(LB1, &["config", "apply", &edited.display().to_string()])?;

    let run_as_user = |groups: &str, arguments: &str| {
        bed.host(LB1).bash(&format!(
            "mount -t tmpfs tmpfs /etc; mkdir -m 700 /etc/hamesh
             mkdir -p -m 755 /run/hamesh; touch /run/hamesh/hamesh.sock
             mount --bind {socket} /run/hamesh/hamesh.sock
             touch /etc/program; mount --bind {program} /etc/program
             setpriv --reuid=4712 --regid=4712 --groups={groups} /etc/program {arguments} 2>&1 || echo exit $?",
            socket = bed.cluster.socket(LB1).display(),
            program = hamesh().display(),
        ))
    };
    for arguments in ["status", "events --vip web"] {
        let output = run_as_user("4711", arguments)?;
        ensure!(
            output.contains("lb1") && !output.contains("exit "),
            "{arguments}: {output}"
        );
    }
    for arguments in ["token", "reload", "vip move web --to lb1", "config show"] {
        ensure_contains(&run_as_user("4711", arguments)?, &["read-only", "exit 5"])?;
    }
    ensure_contains(&run_as_user("4712", "status")?, &["group hamesh", "exit 5"])?;

    // Readers see the revisions, but not the digests of their texts.
    let history = bed.cluster.command(LB1, &["config", "history", "--json"])?;
    ensure_contains(&history, &[r#""digest": ""#])?;
    let history = run_as_user("4711", "config history --json")?;
    ensure_contains(&history, &["confirmed", r#""digest": null"#])?;
    let history = expect(bed.host(LB1), "GET /v1/config/revisions", 200)?;
    ensure_contains(&history, &["confirmed", r#""digest":null"#])?;

    ensure!(
        bed.status_json(LB1)?["vips"][0]["pinned"].is_null(),
        "a reader has pinned the VIP"
    );
    Ok(())
}

pub fn token(dir: &Path) -> Result<()> {
    let bed = single_node(dir, "")?;
    let host = bed.host(LB1);
    ensure_contains(&expect_command(host, TOKEN, PIN, 403)?, &["read-only"])?;
    expect(host, "GET /v1/config", 403)?;
    ensure_contains(
        &expect(host, "GET /v1/access", 200)?,
        &[r#""write":false,"token_accepted":false"#],
    )?;

    enable_token(&bed)?;
    ensure_contains(
        &expect(host, "GET /v1/access", 200)?,
        &[r#""write":false,"token_accepted":true"#],
    )?;
    expect(host, "POST /v1/commands", 401)?;
    expect(host, "GET /v1/config", 401)?;
    expect_command(host, &TOKEN[1..], PIN, 401)?;
    ensure_contains(&expect(host, "GET /v1/status", 200)?, &[r#""pinned":null"#])?;
    ensure_contains(&expect_command(host, TOKEN, PIN, 200)?, &["web is on lb1"])?;
    ensure_contains(
        &expect(host, "GET /v1/status?servers=false", 200)?,
        &[r#""pinned":"lb1""#],
    )?;
    expect_command(host, TOKEN, r#"{"drain_node": {"node": "lb9"}}"#, 404)?;
    expect_command(
        host,
        TOKEN,
        r#"{"create_token": {"role": "witness", "ttl": {"secs": 60, "nanos": 0}}}"#,
        403,
    )?;
    for command in [
        r#"{"revoke_token": {"id": "0"}}"#,
        r#""rotate_certificate""#,
        r#""rotate_ca""#,
        r#""finalize_upgrade""#,
    ] {
        expect_command(host, TOKEN, command, 403)?;
    }
    expect(host, "GET /v1/tokens", 403)?;
    for request in [
        "POST /v1/config",
        "GET /v1/config/members",
        "POST /v1/config/decision",
    ] {
        let (status, body) = receive(send(
            host,
            request,
            &format!("authorization: Bearer {TOKEN}\r\n"),
            "",
        )?)?;
        ensure!(status == 403, "{request} returned {status}: {body}");
    }
    ensure!(
        receive(send(
            host,
            "GET /v1/status",
            "host: rebound.example\r\n",
            ""
        )?)?
        .0 == 403,
        "DNS rebinding works"
    );

    fs::write(host.dir().join("api.key"), TOKEN.to_uppercase())?;
    ensure_contains(
        &bed.cluster.command(LB1, &["reload"])?,
        &["[admin] changed"],
    )?;
    expect_command(host, TOKEN, PIN, 401)?;
    ensure_contains(
        &bed.cluster.command(LB1, &["events", "--verbose"])?,
        &[
            "web command `vip move web --to lb1` from 127.0.0.1 on lb1: web is on lb1",
            "`node drain lb9` from 127.0.0.1 on lb1: failed: there is no node",
            "`reload` from root on lb1",
        ],
    )
}

pub fn tls(dir: &Path) -> Result<()> {
    let mut bed = single_node(dir, "")?;
    let (address, files) = (
        bed.topology.mesh_address(LB1),
        bed.host(LB1).dir().to_owned(),
    );
    enable_token(&bed)?;
    edit_node_file(&bed, &METRICS_ADDRESS.to_string(), "0.0.0.0:9746")?;
    let error = bed
        .cluster
        .command(LB1, &["status"])
        .err()
        .context("a token without TLS was accepted")?;
    ensure_contains(&format!("{error:#}"), &["needs `admin.tls`"])?;

    let issue_certificate = || {
        let tls = rcgen::generate_simple_self_signed([address.to_string()])?;
        fs::write(files.join("key.pem"), tls.signing_key.serialize_pem())?;
        anyhow::Ok(fs::write(files.join("chain.pem"), tls.cert.pem())?)
    };
    issue_certificate()?;
    edit_node_file(
        &bed,
        "[admin]",
        "[admin]\ntls = { certificate = 'chain.pem', key = 'key.pem' }",
    )?;
    bed.cluster.restart(LB1)?;
    let post = |scheme: &str, token: &str| {
        bed.topology.witness.bash(&format!(
            "curl -sS --noproxy '*' --cacert {}/chain.pem -H 'Authorization: Bearer {token}' --json '{PIN}' \
             {scheme}://{address}:9746/v1/commands",
            files.display()
        ))
    };
    ensure!(
        post("http", TOKEN).is_err(),
        "the listener also serves plain HTTP"
    );
    ensure_contains(&post("https", "wrong")?, &["does not match"])?;
    ensure_contains(&post("https", TOKEN)?, &["web is on lb1"])?;

    issue_certificate()?;
    ensure!(
        post("https", TOKEN).is_err(),
        "curl does not verify the certificate"
    );
    bed.cluster.command(LB1, &["reload"])?;
    ensure_contains(&post("https", TOKEN)?, &["web is on lb1"])
}

/// Has a warning on the line of each secret.
const KEEPALIVED: &str = "
vrrp_instance legacy {
    interface eth0
    virtual_router_id 77
    virtual_ipaddress {
        10.77.0.177/24
    }
    authentication {
        auth_type PASS
        auth_pass hunter2-vrrp-password
        auth_pass=hunter2-typo
    }
}
vrrp_script unquoted {
    script /bin/true hunter2-argument
}
";
/// Has an error on the line of the key.
const INVALID_KEEPALIVED: &str = "
vrrp_instance signed {
    interface eth0
    virtual_router_id 78
    virtual_ipaddress {
        10.77.0.178/24
    }
    auth_hmac {
        key 1 hunter2-hmac-key
        active_key 1
    }
}
";

pub fn secrets(dir: &Path) -> Result<()> {
    let bed = single_node(dir, "")?;
    let (host, file) = (bed.host(LB1), bed.host(LB1).dir().join("keepalived.conf"));
    fs::write(&file, KEEPALIVED)?;
    edit_node_file(
        &bed,
        "[node]",
        "[node]\nkeepalived_config = 'keepalived.conf'",
    )?;
    enable_token(&bed)?;
    let join_token = bed.cluster.command(LB1, &["token"])?;
    fs::write(&file, [KEEPALIVED, INVALID_KEEPALIVED].concat())?;
    let mut seen = expect_command(host, TOKEN, r#""reload""#, 422)?;
    bed.cluster.process(LB1)?.signal(Signal::SIGUSR2)?;
    wait_for("the rejection", || {
        ensure_contains(&expect(host, "GET /v1/events", 200)?, &["restart_rejected"])
    })?;

    for path in [
        "/v1/status",
        "/v1/events",
        "/v1/vips/legacy",
        "/v1/access",
        "/v1/openapi.json",
        "/metrics",
    ] {
        seen += &expect(host, &format!("GET {path}"), 200)?;
    }
    ensure_contains(
        &seen,
        &[
            "keepalived.conf:10:19: warning: ⟦hidden⟧",
            "keepalived.conf:15:22: warning: ⟦hidden⟧ (run `hamesh config check`",
            "the key has 16 bytes",
            "command `token",
        ],
    )?;
    for secret in ["hunter2", TOKEN, join_token.trim()] {
        ensure!(
            !seen.contains(secret),
            "a response contains {secret}:\n{seen}"
        );
    }
    Ok(())
}

/// The script prints `marker-output`, after characters that could end the hidden text early.
const FAILING_SCRIPT: &str = r#"track = [{ script = "app" }]
[track_script.app]
command = ["/bin/sh", "-c", "[ ! -e /run/fail ] || { echo '\" ⟧' $0-output; exit 7; }", "marker"]
interval = "200ms"
timeout = "20s"
"#;

pub fn script_output(dir: &Path) -> Result<()> {
    let bed = single_node(dir, FAILING_SCRIPT)?;
    let host = bed.host(LB1);
    enable_token(&bed)?;
    fs::write(host.dir().join("run/fail"), "")?;
    bed.wait_state(LB1, "FAULT", &["marker-output"])?;
    wait_for("the output in the events on the socket", || {
        ensure_contains(&bed.cluster.command(LB1, &["events"])?, &["marker-output"])
    })?;

    let get = |path: &str, headers: &str| {
        let stream = send(host, &format!("GET {path}"), headers, "")?;
        if path != "/v1/events/stream?after=0" {
            return anyhow::Ok(receive(stream)?.1);
        }
        for line in BufReader::new(stream).lines() {
            let line = line?;
            if line.contains("output: ") {
                return Ok(line);
            }
        }
        bail!("the stream has ended")
    };

    let valid = format!("authorization: Bearer {TOKEN}\r\n");
    for path in [
        "/v1/status",
        "/v1/vips/web",
        "/v1/events",
        "/v1/events/stream?after=0",
    ] {
        ensure_contains(&get(path, &valid)?, &["marker-output"])?;
        ensure_contains(&get(path, "")?, &["output: ⟦hidden⟧"])?;
    }

    // `marker` is also an argument of the script.
    let document: Value = serde_json::from_str(&get("/v1/openapi.json", "")?)?;
    for route in document["paths"].as_object().context("no paths")?.keys() {
        let path = route
            .replace("{name}", "web")
            .replace("/stream", "/stream?after=0");
        for headers in ["", "authorization: Bearer wrong\r\n"] {
            let body = get(&path, headers)?;
            ensure!(!body.contains("marker"), "{path} returned {body}");
        }
    }
    Ok(())
}

pub fn busy_port(dir: &Path) -> Result<()> {
    let mut bed = single_node(dir, "")?;
    bed.cluster.stop(LB1)?;
    let _other_program = bed
        .host(LB1)
        .netns()
        .run(|| Ok(TcpListener::bind(METRICS_ADDRESS)?))?;
    bed.cluster.start(LB1, &[])?;
    bed.wait_state(LB1, "MASTER", &[])?;
    bed.cluster.restart(LB1)?;
    ensure_contains(
        &fs::read_to_string(bed.cluster.log(LB1))?,
        &["free the port or set admin.listen"],
    )
}
