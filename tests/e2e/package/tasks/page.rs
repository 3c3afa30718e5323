//! Reads the commands of a task, and their output, from a page of the manual.

use anyhow::{Context, Result, ensure};
use regex::Regex;

const PAGES: [&str; 2] = [
    include_str!("../../../../deploy/docs/how-to/operations.md"),
    include_str!("../../../../deploy/docs/how-to/hosts.md"),
];
/// The only section of these pages that is not a task.
const LIMITS_HEADING: &str = "Limits";
const MANUAL_SUBNET: &str = "10.0.0.";
const LAB_SUBNET: &str = "10.77.0.";
/// Stands for any text within a line of output.
const ELLIPSIS: &str = "...";

/// One section of a page, with the addresses of the lab.
pub struct Task {
    /// The steps of each `console` block.
    pub blocks: Vec<Vec<Step>>,
    /// The first `toml` block.
    pub configuration: Option<String>,
    /// The first `keepalived` block.
    pub keepalived_conf: Option<String>,
}

/// A line such as `lb1# hamesh status`, and the lines below it.
pub struct Step {
    pub host: String,
    pub command: String,
    output: Vec<String>,
}

/// The headings of all tasks.
pub fn headings() -> impl Iterator<Item = &'static str> {
    sections().map(|(heading, _)| heading)
}

fn sections() -> impl Iterator<Item = (&'static str, &'static str)> {
    PAGES
        .iter()
        .flat_map(|page| page.split("\n## ").skip(1))
        .filter_map(|section| section.split_once('\n'))
        .filter(|(heading, _)| *heading != LIMITS_HEADING)
}

impl Task {
    pub fn read(heading: &str) -> Result<Self> {
        let (_, section) = sections()
            .find(|(found, _)| *found == heading)
            .with_context(|| format!("the manual has no task `{heading}`"))?;
        Self::parse(section)
    }

    pub fn parse(section: &str) -> Result<Self> {
        let section = section.replace(MANUAL_SUBNET, LAB_SUBNET);
        let first_block = |language| code_blocks(&section, language).next().map(str::to_owned);

        Ok(Self {
            blocks: code_blocks(&section, "console")
                .map(parse_steps)
                .collect::<Result<_>>()?,
            configuration: first_block("toml"),
            keepalived_conf: first_block("keepalived"),
        })
    }
}

fn code_blocks<'a>(section: &'a str, language: &'a str) -> impl Iterator<Item = &'a str> {
    let blocks = section.split("```").skip(1).step_by(2);
    blocks.filter_map(move |block| block.strip_prefix(language)?.strip_prefix('\n'))
}

fn parse_steps(block: &str) -> Result<Vec<Step>> {
    let prompt = Regex::new(r"^(\w+)# (.+?)( +# .*)?$")?;

    let mut steps = Vec::new();
    for line in block.lines() {
        if let Some(parts) = prompt.captures(line) {
            steps.push(Step {
                host: parts[1].to_owned(),
                command: parts[2].to_owned(),
                output: Vec::new(),
            });
        } else {
            let step = steps.last_mut().context("a block begins with output")?;
            step.output.push(line.to_owned());
        }
    }
    Ok(steps)
}

impl Step {
    /// Requires `printed` to have the lines that the manual shows, in order. The manual may omit
    /// lines, and narrow the columns of a table.
    pub fn check_output(&self, printed: &str) -> Result<()> {
        let mut lines = printed.lines().map(collapse_spaces);
        for shown in self.output.iter().filter(|line| !line.is_empty()) {
            let pattern =
                regex::escape(&collapse_spaces(shown)).replace(&regex::escape(ELLIPSIS), ".*");
            let pattern = Regex::new(&format!("^{pattern}$"))?;

            let is_printed = lines.any(|line| pattern.is_match(&line));
            ensure!(is_printed, "`{}` did not print `{shown}`", self.command);
        }
        Ok(())
    }
}

fn collapse_spaces(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}
