//! nginx as a reverse proxy for the API listener of its host, configured as in the manual.

use anyhow::{Context, Result};
use hamesh_lab::host::{Host, Process, find_program};
use hamesh_lab::metrics::METRICS_ADDRESS;
use hamesh_lab::wait::wait_for;
use std::fs;
use std::net::TcpStream;

const ADDRESS: &str = "127.0.0.1:8080";
/// The dashboard, with the defaults of nginx.
pub const URL: &str = "http://127.0.0.1:8080/hamesh/";
/// The dashboard behind a proxy that holds the event stream back in any case.
pub const BUFFERED_URL: &str = "http://127.0.0.1:8080/buffered/";

/// Starts nginx, which needs root, and waits until it listens.
pub fn start(host: &Host) -> Result<Process> {
    let config = format!(
        "daemon off; master_process off; error_log stderr; pid /run/nginx.pid;
        events {{}}
        http {{
            access_log off;
            client_body_temp_path /run/body; proxy_temp_path /run/proxy;
            fastcgi_temp_path /run/fastcgi; uwsgi_temp_path /run/uwsgi; scgi_temp_path /run/scgi;
            server {{
                listen {ADDRESS};
                location /hamesh/ {{
                    proxy_pass http://{METRICS_ADDRESS}/;
                    proxy_set_header Host localhost;
                }}
                location /buffered/ {{
                    proxy_pass http://{METRICS_ADDRESS}/;
                    proxy_set_header Host localhost;
                    proxy_ignore_headers X-Accel-Buffering;
                }}
            }}
        }}"
    );
    fs::write(host.dir().join("run/nginx.conf"), config)?;

    let program = find_program("nginx").context("nginx is not installed")?;
    let arguments = ["-e", "stderr", "-c", "/run/nginx.conf"].map(Into::into);
    let process = host.start("nginx", &program, &arguments, &[])?;
    wait_for("nginx to listen", || {
        host.netns().run(|| Ok(TcpStream::connect(ADDRESS)?))
    })?;
    Ok(process)
}
