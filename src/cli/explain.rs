//! `hamesh explain`.

use super::client::encode;
use super::exit::{ErrorCode, Failure};
use super::options::QueryOptions;
use super::output::{self, HEADING, PLAIN, WARNING, health_style, paint, severity_style};
use super::status::{RESPONSE_TIMEOUT, problem_list};
use super::table::{or_dash, styled_table};
use crate::api::explain::{Explanation, NodeStanding};
use crate::config::VipMode;
use chrono::{DateTime, Local, Utc};
use std::net::IpAddr;

#[derive(clap::Args)]
pub struct ExplainArgs {
    /// The name of the VIP group, or one of its addresses.
    vip: String,
    #[command(flatten)]
    query: QueryOptions,
}

impl ExplainArgs {
    pub fn run(&self) -> Result<(), Failure> {
        let client = self.query.daemon.client()?.with_timeout(RESPONSE_TIMEOUT);
        let name = match self.vip.parse::<IpAddr>() {
            Ok(address) => {
                let vip = client
                    .summary()?
                    .vips
                    .into_iter()
                    .find(|vip| vip.addresses.contains(&address));
                let unknown =
                    format!("no VIP has the address {address}. `hamesh status` lists the VIPs");
                vip.ok_or_else(|| Failure::new(ErrorCode::NotFound, unknown))?
                    .name
            }
            Err(_) => self.vip.clone(),
        };
        let explanation: Explanation = client.get(&format!("/v1/vips/{}", encode(&name)))?;
        output::print(&if self.query.json {
            serde_json::to_string_pretty(&explanation)?
        } else {
            render(&explanation)
        })?;
        Ok(())
    }
}

fn format_time(time: DateTime<Utc>) -> String {
    time.with_timezone(&Local)
        .format("%Y-%m-%d %H:%M:%S")
        .to_string()
}

fn render(explanation: &Explanation) -> String {
    let Explanation {
        vip,
        health,
        reason,
        problems,
        events,
        ..
    } = explanation;
    let since = explanation
        .since
        .map(|since| format!(", since {}", format_time(since)))
        .unwrap_or_default();
    let summary = if explanation.mode == VipMode::Anycast {
        let nodes = if explanation.announced_by.is_empty() {
            "none"
        } else {
            &explanation.announced_by.join(", ")
        };
        format!("Announcers: {nodes}{since}\nReason:     {reason}")
    } else {
        let [holder, successor] = [&explanation.holder, &explanation.successor]
            .map(|node| node.as_deref().unwrap_or("none"));
        let token = explanation
            .token
            .map(|token| format!(" (token {token})"))
            .unwrap_or_default();
        format!("Holder:     {holder}{since}{token}\nReason:     {reason}\nSuccessor:  {successor}")
    };
    let health = paint(
        health_style(*health).bold(),
        health.to_string().to_uppercase(),
    );
    let summary = paint(
        PLAIN,
        format!("Mode:       {}\n{summary}", explanation.mode),
    );

    let rows = explanation.nodes.iter().map(|node| {
        let style = if node.standing == NodeStanding::Ineligible {
            WARNING
        } else {
            PLAIN
        };
        (
            style,
            [
                node.node.clone(),
                node.standing.to_string(),
                or_dash(node.priority),
                node.reason.clone(),
            ],
        )
    });
    let nodes = styled_table(["NODE", "STANDING", "PRIORITY", "REASON"], rows);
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
            format_time(event.time),
            event.subject,
            event.message
        );
        text += &format!("\n{}", paint(severity_style(event.severity), line));
    }
    text
}
