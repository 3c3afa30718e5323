//! The environment, the exit codes and the metadata of the OCF Resource Agent API 1.1.

use super::command::{Description, ErrorClass, Invocation, Operation, Outcome};
use hamesh_config::{OCF_ROOT, OcfAgent};
use hamesh_kernel::process::Completion;
use hamesh_model::digest::digest_of;
use std::ops::RangeInclusive;
use std::time::Duration;

/// From `OCF_ERR_ARGS` to `OCF_ERR_CONFIGURED`. Pacemaker stops the resource on all nodes after the
/// latter, but agents also return it for faults of one host.
const HARD_ERRORS: RangeInclusive<i32> = 2..=6;
const NOT_RUNNING: i32 = 7;
/// `OCF_RUNNING_PROMOTED`, `OCF_DEGRADED` and `OCF_DEGRADED_PROMOTED`.
const RUNNING: [i32; 3] = [8, 190, 191];
/// Parts of the messages with which `aws` reports a failed call. The agents for AWS return
/// [`NOT_RUNNING`] after it.
const AWS_ERRORS: [&str; 2] = ["An error occurred (", "endpoint URL: "];
/// The programs that need a running Pacemaker.
const PACEMAKER_TOOLS: [&str; 7] = [
    "attrd_updater",
    "cibadmin",
    "crm_attribute",
    "crm_master",
    "crm_mon",
    "crm_node",
    "crm_resource",
];

/// The variables of the API, and those of Pacemaker that agents rely on.
pub(super) fn variables(
    agent: &OcfAgent,
    call: &Invocation,
    time_limit: Duration,
) -> Vec<(String, String)> {
    let resource = &call.resource;
    // A `monitor` action with an interval of 0 means that the resource may be stopped.
    let interval = match call.operation {
        Operation::Check => resource.interval.as_millis(),
        Operation::Start | Operation::Inspect | Operation::Stop => 0,
    };

    let standard = [
        ("ROOT", OCF_ROOT.to_owned()),
        ("RA_VERSION_MAJOR", "1".to_owned()),
        ("RA_VERSION_MINOR", "1".to_owned()),
        ("RESOURCE_INSTANCE", instance_name(agent, &resource.name)),
        ("RESOURCE_PROVIDER", agent.provider.clone()),
        ("RESOURCE_TYPE", agent.name.clone()),
        ("RESKEY_CRM_meta_interval", interval.to_string()),
        (
            "RESKEY_CRM_meta_timeout",
            time_limit.as_millis().to_string(),
        ),
    ];
    let standard = standard.map(|(name, value)| (format!("OCF_{name}"), value));

    let parameters = agent.parameters.iter();
    parameters
        .map(|(name, value)| (format!("OCF_RESKEY_{name}"), value.clone()))
        .chain(standard)
        .collect()
}

/// The name from which an agent derives those of its state files.
///
/// It is equal for two entries exactly if [`hamesh_config::ResourceConfig::is_same_as`] holds. It
/// must not change between versions, because a restart in place leaves the resources running.
fn instance_name(agent: &OcfAgent, resource_name: &str) -> String {
    let mut definition = format!("{}:{}", agent.provider, agent.name);
    for (name, value) in &agent.parameters {
        definition.extend(["\0", name, "=", value]);
    }

    let label = if agent.parameters.is_empty() {
        resource_name
    } else {
        &agent.name
    };
    format!("{label}-{}", digest_of(&definition).abbreviated())
}

/// Interprets an exit `code` other than 0.
pub(super) fn interpret(code: i32, operation: Operation, completion: &Completion) -> Outcome {
    let description = completion.to_string();
    let is_check = operation.is_check();
    let has_api_error = AWS_ERRORS.iter().any(|it| completion.output.contains(it));

    if HARD_ERRORS.contains(&code) {
        Outcome::Error(ErrorClass::Hard, description)
    } else if is_check && RUNNING.contains(&code) {
        Outcome::Success
    } else if is_check && code == NOT_RUNNING && !has_api_error {
        Outcome::NotRunning(description)
    } else {
        Outcome::Error(ErrorClass::Soft, description)
    }
}

/// Reads the recommended timeouts from the `output` of the action `meta-data`.
pub(super) fn parse_metadata(output: &str) -> Option<Description> {
    const END_TAG: &str = "</actions>";

    // The output also contains the agent's log, and its descriptions are not always valid XML.
    let start = output.rfind("<actions>")?;
    let length = output[start..].find(END_TAG)? + END_TAG.len();
    let document = roxmltree::Document::parse(&output[start..start + length]).ok()?;

    // `monitor` can be listed for several roles and depths.
    let timeout = |name| {
        let actions = document.root_element().children();
        actions
            .filter(|action| action.attribute("name") == Some(name))
            .filter_map(|action| parse_timeout(action.attribute("timeout")?))
            .max()
    };

    Some(Description {
        start_timeout: timeout("start"),
        check_timeout: timeout("monitor"),
        stop_timeout: timeout("stop"),
        ..Description::default()
    })
}

/// Parses a time such as `20s` or `2m`. A plain number is in seconds, and 0 means no limit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let timeout = match text.parse::<u32>() {
        Ok(seconds) => Duration::from_secs(seconds.into()),
        Err(_) => humantime::parse_duration(text).ok()?,
    };
    (!timeout.is_zero()).then_some(timeout)
}

/// The tools of Pacemaker that the `source` of an agent names outside its comments.
pub(super) fn find_pacemaker_tools(source: &str) -> Vec<&'static str> {
    let is_named = |tool: &&str| {
        let mut lines = source.lines();
        lines.any(|line| !line.trim_start().starts_with('#') && line.contains(tool))
    };
    PACEMAKER_TOOLS.into_iter().filter(is_named).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_kernel::process;
    use hamesh_model::private_text::PrivateText;
    use std::assert_matches;

    #[test]
    fn metadata_gives_the_longest_timeout_of_each_action() {
        let output = r#"WARNING: a < b
            <?xml version="1.0"?>
            <resource-agent name="db"><longdesc>R&D</longdesc>
            <actions>
            <action name="start" timeout="2m" />
            <!-- <action name="stop" timeout="999s" /> -->
            <action timeout="90" name="stop" />
            <action name="monitor" timeout="20s" />
            <action name="monitor" timeout="30s" role="Promoted" />
            </actions></resource-agent>"#;

        let description = parse_metadata(output).unwrap();
        assert_eq!(description.start_timeout, Some(Duration::from_mins(2)));
        assert_eq!(description.stop_timeout, Some(Duration::from_secs(90)));
        assert_eq!(description.check_timeout, Some(Duration::from_secs(30)));
        assert_eq!(parse_metadata("usage: db {start|stop}"), None);
    }

    #[test]
    fn failed_aws_call_does_not_mean_that_the_resource_is_stopped() {
        let check = |output: &str| {
            let completion = Completion {
                outcome: process::Outcome::Exited(NOT_RUNNING),
                output: PrivateText::new(output),
            };
            interpret(NOT_RUNNING, Operation::Check, &completion)
        };

        assert_matches!(check(""), Outcome::NotRunning(_));
        for output in [
            "An error occurred (RequestLimitExceeded) when calling the DescribeInstances operation",
            "Could not connect to the endpoint URL: \"https://ec2.example.org/\"",
        ] {
            assert_matches!(check(output), Outcome::Error(ErrorClass::Soft, _));
        }
    }

    #[test]
    fn instance_name_depends_on_the_resource_name_only_without_parameters() {
        let name = |resource_name, binfile: Option<&str>| {
            let parameter = binfile.map(|path| ("binfile".to_owned(), path.to_owned()));
            let agent = OcfAgent {
                provider: "heartbeat".to_owned(),
                name: "anything".to_owned(),
                parameters: parameter.into_iter().collect(),
            };
            instance_name(&agent, resource_name)
        };

        assert_eq!(name("app", Some("/bin/a")), "anything-f42e6767");
        assert_eq!(name("app", Some("/bin/a")), name("job", Some("/bin/a")));
        assert_ne!(name("app", Some("/bin/a")), name("app", Some("/bin/b")));
        assert_ne!(name("app", None), name("job", None));
    }

    #[test]
    fn tools_in_comments_are_ignored() {
        let source = "  # as crm_mon shows\nnode=$(crm_node -n)\n";
        assert_eq!(find_pacemaker_tools(source), ["crm_node"]);
    }
}
