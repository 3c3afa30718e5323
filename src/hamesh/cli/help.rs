//! Groups the commands by task in `hamesh --help`. clap itself prints only one flat list.

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// The commands under one heading.
struct Group {
    heading: &'static str,
    commands: &'static [&'static str],
}

/// Every visible command, with the daily ones first. The manual's `cli.md` has the same groups.
const GROUPS: [Group; 5] = [
    Group {
        heading: "Inspect the cluster",
        commands: &["status", "explain", "events", "doctor"],
    },
    Group {
        heading: "Operate the cluster",
        commands: &["vip", "node", "service", "config", "reload"],
    },
    Group {
        heading: "Set up a cluster",
        commands: &[
            "init",
            "token",
            "join",
            "pair",
            "migrate",
            #[cfg(feature = "demo")]
            "demo",
        ],
    },
    Group {
        heading: "Maintain and recover",
        commands: &["upgrade", "cert", "ca", "backup", "restore", "recover"],
    },
    Group {
        heading: "Low-level commands",
        commands: &["run", "static-pod", "snmp", "log", "remove-gate"],
    },
];

/// Makes the help of `root` list its subcommands by [`GROUPS`], and its man page in that order.
pub fn group_commands(root: Command) -> Command {
    let header = root.get_styles().get_header();
    let listing = list_groups(&root);
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {{before-help}}{header}Options:{header:#}\n{{options}}{{after-help}}"
    );

    root.before_help(listing)
        .help_template(template)
        .mut_subcommands(|command| {
            let position = grouped_names().position(|name| name == command.get_name());
            command.display_order(position)
        })
}

/// Names the right command if `error` is about a subcommand that other programs have.
pub fn add_hint(mut error: clap::Error) -> clap::Error {
    let unknown = error
        .get(ContextKind::InvalidSubcommand)
        .map(ToString::to_string);
    let hint = match unknown.as_deref() {
        Some("list") => "`hamesh status` lists the VIPs, the nodes and the services",
        Some("version") => "run `hamesh --version`",
        Some(_) | None => return error,
    };

    error.insert(
        ContextKind::Suggested,
        ContextValue::StyledStrs(vec![hint.into()]),
    );
    error
}

fn grouped_names() -> impl Iterator<Item = &'static str> {
    GROUPS.iter().flat_map(|group| group.commands).copied()
}

/// Lists each group's commands with their summaries, in the style of clap's own list.
fn list_groups(root: &Command) -> String {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let width = grouped_names().map(str::len).max().unwrap_or(0);

    let mut sections = Vec::new();
    for Group { heading, commands } in GROUPS {
        let mut lines = vec![format!("{header}{heading}:{header:#}")];
        for name in commands {
            if let Some(summary) = root.find_subcommand(name).and_then(Command::get_about) {
                lines.push(format!("  {literal}{name:width$}{literal:#}  {summary}"));
            }
        }
        sections.push(lines.join("\n"));
    }

    sections.join("\n\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::definition;

    #[test]
    fn every_visible_command_is_in_one_group() {
        let root = definition();
        let mut visible: Vec<_> = root
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
            .map(Command::get_name)
            .collect();
        visible.sort_unstable();

        let mut grouped: Vec<_> = grouped_names().collect();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn help_lists_each_command_once_in_the_order_of_the_groups() {
        let help = definition().term_width(0).render_help().to_string();
        let (listing, _) = help.split_once("Options:").unwrap();

        let listed: Vec<_> = listing
            .lines()
            .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
            .collect();
        assert_eq!(listed, grouped_names().collect::<Vec<_>>(), "{help}");
    }

    #[test]
    fn manual_has_the_same_groups() {
        let page = include_str!("../../../deploy/docs/reference/cli.md");
        for Group { heading, commands } in GROUPS {
            let (_, rest) = page.split_once(&format!("### {heading}\n")).expect(heading);
            let (section, _) = rest.split_once("\n#").unwrap();
            for name in commands {
                assert!(section.contains(&format!("`{name}`")), "{heading}: {name}");
            }
        }
    }
}
