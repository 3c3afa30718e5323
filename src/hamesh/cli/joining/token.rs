//! `hamesh token`: creates, lists and revokes join tokens.

use super::secret_file::SecretFile;
use crate::cli::exit::{ErrorCode, Failure};
use crate::cli::options::{DaemonOptions, QueryOptions};
use crate::cli::output::{PLAIN, WARNING, format_local_time, print};
use crate::cli::table::styled_table;
use clap::{Args, Subcommand, ValueEnum};
use hamesh_admin::api::command::AdminCommand;
use hamesh_admin::api::routes::TokenList;
use hamesh_kernel::command_line::erase_arguments;
use hamesh_mesh::join::{JoinToken, JoinTokenError};
use hamesh_state::command::Role;
use std::ffi::OsString;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The length of a token ID in hexadecimal digits. A whole token is much longer.
const ID_LEN: usize = 16;
/// The commands that accept a token as an argument. None of them reads its arguments again.
const COMMANDS_WITH_TOKEN: [&str; 3] = ["join", "migrate", "token"];
/// The start of a token. An argument can have other text before it.
const TOKEN_START: &str = "hm1.";

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "Examples:
  hamesh token
  hamesh token --role witness --ttl 10m
  hamesh token --count 10 --ttl 1d
  hamesh token --role witness --secret-file /root/secret
  hamesh token list")]
pub struct TokenArgs {
    #[command(subcommand)]
    command: Option<TokenCommand>,
    #[command(flatten)]
    daemon: DaemonOptions,
    /// The role of the joining node.
    #[arg(long, default_value = "director")]
    role: RoleArg,
    /// How long the token is valid, such as 30m or 2h.
    #[arg(long, value_name = "DURATION", default_value = "1h")]
    #[arg(value_parser = hamesh_config::parse_duration)]
    ttl: Duration,
    /// How many nodes the token admits [default: 1].
    #[arg(long, value_name = "NUMBER")]
    count: Option<NonZeroU16>,
    /// Print the secret for witnesses that derives from the directors' secret in this file. Needs no
    /// cluster.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["ttl", "count"])]
    secret_file: Option<PathBuf>,
}

#[derive(Subcommand)]
enum TokenCommand {
    /// List the unused tokens, and whether each still works.
    #[command(after_help = "Examples:\n  hamesh token list")]
    List(QueryOptions),
    /// Make a token or the secret invalid.
    #[command(after_help = "Examples:\n  hamesh token revoke 5f0c2a9d41e7b386")]
    Revoke {
        /// An ID from `hamesh token list`, or the token itself.
        id: String,
        #[command(flatten)]
        daemon: DaemonOptions,
    },
}

#[derive(Clone, Copy, ValueEnum)]
enum RoleArg {
    Director,
    Witness,
}

impl TokenArgs {
    pub fn run(self) -> Result<(), Failure> {
        let role = match self.role {
            RoleArg::Director => Role::Director,
            RoleArg::Witness => Role::Witness,
        };

        if let Some(path) = &self.secret_file {
            return print_witness_secret(path, role);
        }

        match self.command {
            None => {
                let command = AdminCommand::CreateToken {
                    role,
                    ttl: self.ttl,
                    count: self.count,
                };
                self.daemon.client()?.wait_for_startup().execute(&command)
            }
            Some(TokenCommand::List(options)) => list(&options),
            Some(TokenCommand::Revoke { id, daemon }) => {
                let client = daemon.client()?;
                let id = parse_id(&id)?;
                client.execute(&AdminCommand::RevokeToken { id })
            }
        }
    }
}

fn print_witness_secret(path: &Path, role: Role) -> Result<(), Failure> {
    if role != Role::Witness {
        let reason =
            "directors use the secret file itself. For that of a witness, add --role witness";
        return Err(Failure::new(ErrorCode::Usage, reason));
    }

    print(&SecretFile::read(path)?.secret.witness_text())?;
    Ok(())
}

/// Hides a token among this process's `arguments` from `ps`.
pub fn erase_from_command_line(arguments: &[OsString]) {
    let accepts_token = arguments
        .get(1)
        .is_some_and(|command| COMMANDS_WITH_TOKEN.iter().any(|name| command == name));
    if !accepts_token {
        return;
    }

    let has_token = |argument: &[u8]| String::from_utf8_lossy(argument).contains(TOKEN_START);
    if let Err(error) = erase_arguments(has_token) {
        eprintln!("warning: cannot hide a token in the command line from other users: {error}");
    }
}

/// Returns the ID in `text`, which is either an ID or a whole token.
///
/// A damaged token is an error. If it were sent as an ID, the daemon would record its secret
/// in an event.
fn parse_id(text: &str) -> Result<String, JoinTokenError> {
    if text.len() <= ID_LEN {
        Ok(text.to_owned())
    } else {
        Ok(JoinToken::parse(text)?.invitation.to_string())
    }
}

fn list(options: &QueryOptions) -> Result<(), Failure> {
    let list: TokenList = options.daemon.client()?.get("/v1/tokens")?;

    let text = if options.json {
        serde_json::to_string_pretty(&list)?
    } else {
        let rows = list.tokens.into_iter().map(|token| {
            let (style, usable) = match token.reason {
                Some(reason) => (WARNING, format!("no: {reason}")),
                None => (PLAIN, "yes".to_owned()),
            };
            let cells = [
                token.id,
                token.role.to_string(),
                format_local_time(token.expires_at),
                token.remaining.to_string(),
                usable,
            ];
            (style, cells)
        });
        let table = styled_table(["ID", "ROLE", "EXPIRES", "REMAINING", "USABLE"], rows);
        match list.secret {
            Some(id) => format!("{table}\n\nThis director also admits hosts with the secret {id}"),
            None => table,
        }
    };

    print(&text)?;
    Ok(())
}
