//! Sends requests that Schemathesis generates from the OpenAPI document.

use super::client::{TOKEN, enable_token, expect};
use crate::harness::{hamesh, seed};
use crate::testbed::{LB1, Testbed, base_config, network};
use anyhow::Result;
use hamesh_lab::cluster::Cluster;
use hamesh_lab::metrics::METRICS_ADDRESS;
use hamesh_lab::variant::VrrpVariant;
use hamesh_lab::wait::{TIMEOUT, wait_for};
use std::path::Path;

const SERVICE: &str = r#"
[service.web]
vip = "web"
listen = "10.77.0.100:80"
forwarding = "direct"
server = [{ address = "10.77.0.15:80" }, { address = "10.77.0.16:80" }]
check = { tcp = {} }
"#;
const CHECKS: &str = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance";

/// lb1 has a quorum and holds the VIP, so the documented 503 would be a failure like any other 5xx.
pub fn schemathesis(dir: &Path) -> Result<()> {
    let config = base_config(VrrpVariant::V3) + SERVICE;
    let bed = Testbed::new(network(dir)?, "lb1", |topology| {
        Cluster::form_without_ipvs(topology, hamesh(), &config)
    })?;
    let host = bed.host(LB1);
    enable_token(&bed)?;
    wait_for("readiness", || expect(host, "GET /readyz", 200))?;
    // A stream never ends, and takes the same parameters as /v1/events. Commands come last and get
    // no names from earlier responses, because a valid one could move the VIP.
    for selection in [
        "--exclude-path-regex '/stream|/commands'",
        "--include-path /v1/commands",
    ] {
        let command = format!(
            "cd {}; NO_PROXY=127.0.0.1 schemathesis run http://{METRICS_ADDRESS}/v1/openapi.json {selection} \
             --header 'Authorization: Bearer {TOKEN}' --checks {CHECKS} --phases examples,coverage,fuzzing \
             --max-examples 50 --seed {} --generation-database none --request-timeout 60 \
             --suppress-health-check too_slow --no-color >&2",
            dir.display(),
            seed()?,
        );
        host.output(Path::new("/bin/bash"), &["-ec", &command], TIMEOUT * 5)?;
    }
    expect(host, "GET /v1/vips/web/master", 200).map(drop)
}
