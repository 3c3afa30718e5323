//! Checks that the fence agent can read the power state of the peer. Nothing is powered off.

use super::finding::Finding;
use crate::setup::runtime::block_on;
use hamesh_admin::status::report::Status;
use hamesh_config::PowerFencingConfig;
use hamesh_fencing::power::Power;
use hamesh_model::private_text::PrivateText;
use hamesh_node::cluster::power_fencing::agent;

/// The fix for an agent that fails or reports the wrong state.
const CHECK_OPTIONS: &str = "Correct [power_fencing] in hamesh.toml, and run `hamesh reload`";

/// Runs the agent, and compares its result with the peer's reachability in `status`.
pub fn check(config: &PowerFencingConfig, status: Option<&Status>) -> Finding {
    let power = match block_on(agent::read_power(config)) {
        Ok(power) => power,
        Err(error) => return Finding::skipped(error),
    };

    let agent = agent::describe(&config.status);
    let peer = &config.peer;
    let is_running = status.is_some_and(|status| {
        status
            .nodes
            .iter()
            .any(|node| node.name == *peer && node.reachable)
    });

    match power {
        Ok(Power::On) => Finding::ok(format!("{agent} reports {peer} as on")),
        Ok(Power::Off) if is_running => Finding::failed(
            format!("{agent} reports {peer} as off, but it is running"),
            CHECK_OPTIONS,
        ),
        Ok(Power::Off) => Finding::warning(
            format!("{agent} reports {peer} as off"),
            format!("Power on {peer}"),
        ),
        Err(error) if error.output.is_empty() => Finding::failed(error, CHECK_OPTIONS),
        Err(error) => {
            let output = PrivateText::new(&error.output);
            Finding::failed(format!("{error}, output: {output}"), CHECK_OPTIONS)
        }
    }
}
