//! `hamesh explain`: shows which node holds a VIP and why, and the standing of the other nodes.

use super::client::{Client, encode};
use super::exit::{ErrorCode, Failure};
use super::options::QueryOptions;
use super::output::{
    self, HEADING, PLAIN, WARNING, format_local_time, health_style, paint, severity_style,
};
use super::status::{RESPONSE_TIMEOUT, problem_list};
use super::table::{or_dash, styled_table};
use hamesh_admin::status::explain::{Explanation, NodeStanding};
use hamesh_config::VipMode;
use hamesh_model::text::list_first;
use std::net::IpAddr;

/// The most VIPs that an error names.
const MAX_LISTED_VIPS: usize = 10;

#[derive(clap::Args)]
pub struct ExplainArgs {
    /// The name of the VIP group, or one of its addresses. Optional if there is only one.
    vip: Option<String>,
    #[command(flatten)]
    query: QueryOptions,
}

impl ExplainArgs {
    pub fn run(&self) -> Result<(), Failure> {
        let client = self.query.daemon.client()?.with_timeout(RESPONSE_TIMEOUT);
        let name = match &self.vip {
            Some(vip) => match vip.parse::<IpAddr>() {
                Ok(address) => find_vip_name(&client, address)?,
                Err(_) => vip.clone(),
            },
            None => find_only_vip(&client)?,
        };
        let explanation: Explanation = client.get(&format!("/v1/vips/{}", encode(&name)))?;

        let text = if self.query.json {
            serde_json::to_string_pretty(&explanation)?
        } else {
            render(&explanation)
        };
        output::print(&text)?;
        Ok(())
    }
}

fn find_only_vip(client: &Client) -> Result<String, Failure> {
    let message = match &client.summary()?.vips[..] {
        [only] => return Ok(only.name.clone()),
        [] => "the cluster has no VIP".to_owned(),
        vips => {
            let names = list_first(MAX_LISTED_VIPS, vips.iter().map(|vip| &vip.name));
            format!("the cluster has several VIPs. Name one of {names}")
        }
    };
    Err(Failure::new(ErrorCode::NotFound, message))
}

/// Returns the name of the VIP that has `address`.
fn find_vip_name(client: &Client, address: IpAddr) -> Result<String, Failure> {
    for vip in client.summary()?.vips {
        if vip.addresses.contains(&address) {
            return Ok(vip.name);
        }
    }

    let message = format!("no VIP has the address {address}. `hamesh status` lists the VIPs");
    Err(Failure::new(ErrorCode::NotFound, message))
}

/// Formats the whole output: health, summary, nodes, problems and recent events.
fn render(explanation: &Explanation) -> String {
    let Explanation {
        vip,
        health,
        problems,
        events,
        ..
    } = explanation;

    let health = paint(
        health_style(*health).bold(),
        health.to_string().to_uppercase(),
    );
    let summary = paint(PLAIN, render_summary(explanation));
    let nodes = render_nodes(explanation);
    let vip = paint(PLAIN, vip);
    let mut text = format!("vip {vip}: {health}\n{summary}\n\n{nodes}");

    if !problems.is_empty() {
        text += &format!("\n\n{}", problem_list(problems, usize::MAX));
    }

    if !events.is_empty() {
        text += &format!("\n\n{}", paint(HEADING, "RECENT EVENTS"));
    }
    for event in events {
        let line = format!(
            "{} {} {}",
            format_local_time(event.time),
            event.subject,
            event.message
        );
        text += &format!("\n{}", paint(severity_style(event.severity), line));
    }

    text
}

/// Formats the lines about the holder, or about the announcing directors of an anycast VIP.
fn render_summary(explanation: &Explanation) -> String {
    let Explanation { mode, reason, .. } = explanation;
    let since = explanation
        .since
        .map(|since| format!(", since {}", format_local_time(since)))
        .unwrap_or_default();

    let summary = if *mode == VipMode::Anycast {
        let nodes = if explanation.announced_by.is_empty() {
            "none"
        } else {
            &explanation.announced_by.join(", ")
        };
        format!("Announcers: {nodes}{since}\nReason:     {reason}")
    } else {
        let holder = explanation.holder.as_deref().unwrap_or("none");
        let successor = explanation.successor.as_deref().unwrap_or("none");
        format!("Holder:     {holder}{since}\nReason:     {reason}\nSuccessor:  {successor}")
    };

    let mut text = format!("Mode:       {mode}\n{summary}");
    if !explanation.resources.is_empty() {
        let states: Vec<_> = explanation
            .resources
            .iter()
            .map(|resource| format!("{} {}", resource.name, resource.state))
            .collect();
        text += &format!("\nResources:  {} on this node", states.join(", "));
    }

    text
}

/// Formats the table of nodes, in which the ineligible ones are highlighted.
fn render_nodes(explanation: &Explanation) -> String {
    let rows = explanation.nodes.iter().map(|node| {
        let style = if node.standing == NodeStanding::Ineligible {
            WARNING
        } else {
            PLAIN
        };
        let cells = [
            node.node.clone(),
            node.standing.to_string(),
            or_dash(node.priority),
            node.reason.clone(),
        ];
        (style, cells)
    });
    styled_table(["NODE", "STANDING", "PRIORITY", "REASON"], rows)
}
