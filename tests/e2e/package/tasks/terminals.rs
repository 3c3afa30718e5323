//! Runs the manual's commands on the hosts that their prompts name.

use super::page::{Step, Task};
use anyhow::{Context, Result};
use hamesh_lab::container::Container;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Terminals {
    pub hosts: BTreeMap<String, Container>,
    /// The join token that a command has printed last.
    token: String,
}

impl Terminals {
    /// Runs one `step` of `task`, and requires the output that the manual shows.
    pub fn follow(&mut self, task: &Task, step: &Step) -> Result<()> {
        let printed = self.run(task, step)?;
        println!("{}# {}\n{printed}", step.host, step.command);
        step.check_output(&printed)
    }

    /// Returns what a terminal would show.
    fn run(&mut self, task: &Task, step: &Step) -> Result<String> {
        let command = step.command.replace("TOKEN", &self.token);
        let host = self.hosts.get_mut(&step.host).context("no such host")?;

        let printed = match command.as_str() {
            "reboot" => host.reboot().map(|()| String::new())?,
            "poweroff" => host.shut_down().map(|()| String::new())?,
            "hamesh config edit" => edit_configuration(host, task)?,
            _ => host.bash(&format!("cd /root; exec 2>&1; {command}"))?,
        };

        if let Some(token) = printed.split_whitespace().find(|word| is_token(word)) {
            token.clone_into(&mut self.token);
        }
        Ok(printed)
    }
}

fn is_token(word: &str) -> bool {
    word.starts_with("hm1")
}

/// Enters the task's configuration, which is either a complete file or a new section, and confirms.
fn edit_configuration(host: &Container, task: &Task) -> Result<String> {
    let text = task.configuration.as_ref().context("no text to enter")?;
    let (text, editor) = match text.strip_prefix("# cluster.toml\n") {
        Some(file) => (
            file.to_owned(),
            r#"sed -i '/^\[/,$d' "$1"; cat /root/text >>"$1""#,
        ),
        None => (format!("\n{text}"), r#"cat /root/text >>"$1""#),
    };
    host.write("/root/text", text)?;
    host.write("/root/editor", editor)?;

    host.bash("echo y | EDITOR='sh -e /root/editor' hamesh config edit 2>&1")
}
