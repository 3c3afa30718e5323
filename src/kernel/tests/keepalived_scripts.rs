//! Runs the commands that the parser of `keepalived.conf` produces.
#![cfg(test)]

use hamesh_config::ScriptCommand;
use hamesh_kernel::process::{self, Job, Output};
use hamesh_testing::TIMEOUT;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

const NODE: &str = r#"[node]
name = "lb1"
listen = "10.0.0.11:7112"
keepalived_config = "k.conf"
"#;

/// Loads a `keepalived.conf` that tracks `script`, and returns the script's command.
fn load_command(global_defs: &str, script: &str) -> ScriptCommand {
    let text = format!(
        "global_defs {{
            {global_defs}
        }}
        vrrp_script alive {{
            script \"{script}\"
        }}
        vrrp_instance VI_1 {{
            interface eth0
            virtual_router_id 51
            virtual_ipaddress {{
                10.0.0.100
            }}
            track_script {{
                alive
            }}
        }}"
    );
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("hamesh.toml"), NODE).unwrap();
    fs::write(directory.path().join("k.conf"), text).unwrap();

    let config = hamesh_config::load(&directory.path().join("hamesh.toml")).unwrap();
    config.scripts["alive"].command.clone()
}

#[tokio::test]
async fn dev_tcp_check_passes_while_the_port_is_open() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let command = load_command("", &format!("</dev/tcp/127.0.0.1/{port}"));
    let mut script = Job::new(command, TIMEOUT, Output::Capture);
    process::run(&script).await.into_result().unwrap();

    // Nothing can listen on port 0, whereas another test could reuse a closed port.
    script.command.argv[2] = script.command.argv[2].replace(&format!("/{port}"), "/0");
    process::run(&script).await.into_result().unwrap_err();
}

#[test]
fn insecure_script_is_runnable_as_root_without_script_security() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("alive.sh");
    fs::write(&path, "#!/bin/sh\n").unwrap();
    fs::set_permissions(&path, PermissionsExt::from_mode(0o777)).unwrap();

    let command = load_command("script_user root", &path.display().to_string());
    process::check_runnable(&command).unwrap();
}
