//! The request and response bodies of `POST /v1/commands`.

use hamesh_model::text::{quote, quote_arguments, quote_operand};
use hamesh_state::command::{RealServerOverride, Role};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::time::Duration;
use utoipa::ToSchema;

/// An operator's command. Those that change the cluster go through the Raft log, so they need a
/// quorum. A witness refuses them, except for the rotation of its own certificate.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AdminCommand {
    /// Creates a join token for `count` nodes, by default one. `ttl` must be more than zero and at
    /// most a year. Not permitted over TCP.
    CreateToken {
        #[schema(value_type = String, pattern = "^(director|witness)$")]
        role: Role,
        #[schema(value_type = DurationSchema)]
        ttl: Duration,
        #[schema(value_type = Option<u16>, minimum = 1, maximum = 65535)]
        count: Option<NonZeroU16>,
    },
    /// Revokes a join token that can still admit a node, by its ID in `GET /v1/tokens`. Not
    /// permitted over TCP.
    RevokeToken { id: String },
    /// Replaces this node's key and certificate. Not permitted over TCP.
    RotateCertificate,
    /// Replaces the CA and all certificates. Every node must be reachable. Not permitted over TCP.
    RotateCa,
    /// Reloads this node's configuration, with a restart in place if a change needs one.
    Reload,
    /// Like `reload`, although a test predicts a fault or an outage.
    ForceReload,
    /// Restarts this node's daemon in place, with the binary on disk. The response precedes the
    /// restart. Not permitted over TCP.
    Upgrade,
    /// Raises the cluster to the newest format level of this node, which every member must support.
    /// Older versions cannot run afterwards. Not permitted over TCP.
    FinalizeUpgrade,
    /// Continues the cluster with this director as its only voter, after the quorum is lost for
    /// good. The response precedes the restart that does so. `force` ignores VRRP advertisements
    /// and FAULT. The other members can rejoin, unless `exclude` names them. Not permitted over
    /// TCP.
    Recover {
        #[serde(default)]
        force: bool,
        #[serde(default)]
        exclude: BTreeSet<String>,
    },
    /// Returns the replicated state for a backup, in an internal format. Not permitted over TCP.
    ExportState,
    /// Pins a VIP group to a node, until that node loses the group.
    MoveVip { vip: String, to: String },
    /// Places a VIP group by priority again.
    UnpinVip { vip: String },
    /// Moves VIPs and leadership away from a node. Without `force`, the quorum and the last standby
    /// must remain.
    DrainNode {
        node: String,
        #[serde(default)]
        force: bool,
    },
    /// Returns a drained node to service.
    UndrainNode { node: String },
    /// Removes a stopped node permanently. Without `force`, each VIP must have a standby.
    RemoveNode {
        node: String,
        #[serde(default)]
        force: bool,
    },
    /// Connects to the member at a new `address`, and gives it this node's address. Needs no
    /// quorum. Not permitted over TCP.
    ConnectNode {
        #[schema(value_type = String, example = "10.0.0.12:7112")]
        address: SocketAddr,
    },
    /// Chooses the tie-breaker of a pair, by default the gateway. Without `force`, both directors
    /// must be connected. Not permitted over TCP.
    SetTieBreaker {
        #[schema(value_type = Option<String>, example = "10.0.0.1")]
        address: Option<IpAddr>,
        #[serde(default)]
        force: bool,
    },
    /// Removes the tie-breaker. Without `force`, both directors must be connected. Not permitted
    /// over TCP.
    RemoveTieBreaker {
        #[serde(default)]
        force: bool,
    },
    /// Overrides the configuration of a real server. A null `setting` ends a drain, or else `disable`,
    /// or else the weight. Without `force`, the service must keep a usable server.
    OverrideServer {
        service: String,
        #[schema(value_type = String, example = "10.0.5.11:80")]
        server: SocketAddr,
        // A missing field must not clear the override.
        #[serde(deserialize_with = "Option::deserialize")]
        #[schema(required, value_type = Option<OverrideSchema>)]
        setting: Option<RealServerOverride>,
        #[serde(default)]
        force: bool,
    },
    /// Adds a real server to a service, or returns a removed one.
    AddServer { service: String, server: PoolServer },
    /// Drains a real server, and then removes it from a service. Without `force`, the service must
    /// keep a usable server.
    RemoveServer {
        service: String,
        #[schema(value_type = String, example = "10.0.5.11:80")]
        server: SocketAddr,
        #[serde(default)]
        force: bool,
    },
    /// Makes `servers` the real servers of a service, in one step. All others drain. Without
    /// `force`, the service must keep a usable server.
    ReplaceServers {
        service: String,
        servers: Vec<PoolServer>,
        #[serde(default)]
        force: bool,
    },
    /// Undoes all additions and removals of a service's real servers. Without `force`, the service
    /// must keep a usable server.
    ResetServers {
        service: String,
        #[serde(default)]
        force: bool,
    },
    /// Starts or stops this director's VIPs and services on behalf of `keepalived.service`. Not
    /// permitted over TCP.
    SetInService {
        in_service: bool,
        /// Why the unit has ended, unless an operator has stopped it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<String>,
    },
}

/// A real server to add. Its other settings are those of the service.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolServer {
    /// The address and port.
    #[schema(value_type = String, example = "10.0.5.11:80")]
    pub address: SocketAddr,
    /// Replaces the configured weight.
    pub weight: Option<u32>,
}

impl AdminCommand {
    /// Whether the command is only accepted on the admin socket.
    ///
    /// That applies to commands that manage credentials, restart the daemon, change how split brain
    /// is prevented, or cannot be undone. In particular, the holder of an API token must not be
    /// able to join the cluster, because replacing the token would not remove that member.
    pub(super) fn is_local(&self) -> bool {
        matches!(
            self,
            Self::CreateToken { .. }
                | Self::RevokeToken { .. }
                | Self::RotateCertificate
                | Self::RotateCa
                | Self::Upgrade
                | Self::FinalizeUpgrade
                | Self::Recover { .. }
                | Self::ExportState
                | Self::ConnectNode { .. }
                | Self::SetTieBreaker { .. }
                | Self::RemoveTieBreaker { .. }
                | Self::SetInService { .. }
        )
    }

    /// Whether the command cannot succeed without a quorum. A CA rotation can, and so can the
    /// removal of a tie-breaker that does not exist.
    pub(super) fn needs_quorum(&self) -> bool {
        let is_exempt = matches!(self, Self::RotateCa | Self::RemoveTieBreaker { .. });
        (self.needs_director() && !is_exempt) || matches!(self, Self::RotateCertificate)
    }

    /// Whether the command commits a change that outlasts a takeover, which ends pins and join
    /// tokens.
    pub(super) fn makes_lasting_change(&self) -> bool {
        let ends_with_takeover = matches!(
            self,
            Self::CreateToken { .. } | Self::MoveVip { .. } | Self::UnpinVip { .. }
        );
        (self.needs_director() && !ends_with_takeover) || matches!(self, Self::RotateCertificate)
    }

    /// Whether the command proposes a change that the leader accepts only from a director.
    pub(super) fn needs_director(&self) -> bool {
        match self {
            Self::CreateToken { .. }
            | Self::RevokeToken { .. }
            | Self::RotateCa
            | Self::FinalizeUpgrade
            | Self::MoveVip { .. }
            | Self::UnpinVip { .. }
            | Self::DrainNode { .. }
            | Self::UndrainNode { .. }
            | Self::RemoveNode { .. }
            | Self::SetTieBreaker { .. }
            | Self::RemoveTieBreaker { .. }
            | Self::OverrideServer { .. }
            | Self::AddServer { .. }
            | Self::RemoveServer { .. }
            | Self::ReplaceServers { .. }
            | Self::ResetServers { .. } => true,
            Self::RotateCertificate
            | Self::Reload
            | Self::ForceReload
            | Self::Upgrade
            | Self::Recover { .. }
            | Self::ExportState
            | Self::ConnectNode { .. }
            | Self::SetInService { .. } => false,
        }
    }
}

/// The JSON form of a `Duration`.
#[derive(ToSchema)]
#[schema(as = Lifetime)]
#[expect(dead_code, reason = "only describes a type of another crate")]
struct DurationSchema {
    secs: u64,
    nanos: u32,
}

/// Replaces the weight of a real server, stops new connections to it, or removes it from the pool.
#[derive(ToSchema)]
#[schema(as = ServerOverride, rename_all = "lowercase")]
#[expect(dead_code, reason = "only describes a type of another crate")]
enum OverrideSchema {
    Weight(u32),
    Drain,
    Disable,
}

/// Writes the equivalent command line.
impl fmt::Display for AdminCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let force_flag = |force: &bool| if *force { " --force" } else { "" };
        match self {
            Self::CreateToken { role, ttl, count } => {
                write!(
                    f,
                    "token --role {role} --ttl {}",
                    humantime::format_duration(*ttl)
                )?;
                if let Some(count) = count {
                    write!(f, " --count {count}")?;
                }
                Ok(())
            }
            Self::RevokeToken { id } => write!(f, "token revoke {}", quote_operand(id)),
            Self::RotateCertificate => write!(f, "cert rotate"),
            Self::RotateCa => write!(f, "ca rotate"),
            Self::Reload => write!(f, "reload"),
            Self::ForceReload => write!(f, "reload --force"),
            Self::Upgrade => write!(f, "upgrade"),
            Self::FinalizeUpgrade => write!(f, "upgrade --finalize"),
            Self::Recover { force, exclude } => {
                write!(f, "recover{}", force_flag(force))?;
                for name in exclude {
                    write!(f, " --exclude {}", quote(name))?;
                }
                Ok(())
            }
            Self::ExportState => write!(f, "backup"),
            Self::MoveVip { vip, to } => {
                write!(f, "vip move {}", quote_arguments(&[vip], &["--to", to]))
            }
            Self::UnpinVip { vip } => write!(f, "vip unpin {}", quote_operand(vip)),
            Self::DrainNode { node, force } => {
                write!(f, "node drain {}", with_force(&[node], *force))
            }
            Self::UndrainNode { node } => write!(f, "node undrain {}", quote_operand(node)),
            Self::RemoveNode { node, force } => {
                write!(f, "node remove {}", with_force(&[node], *force))
            }
            Self::ConnectNode { address } => write!(f, "node connect {}", quote(address)),
            Self::SetTieBreaker {
                address: Some(address),
                force,
            } => {
                write!(f, "pair tie-breaker {address}{}", force_flag(force))
            }
            Self::SetTieBreaker {
                address: None,
                force,
            } => write!(f, "pair tie-breaker{}", force_flag(force)),
            Self::RemoveTieBreaker { force } => write!(f, "pair none{}", force_flag(force)),
            Self::OverrideServer {
                service,
                server,
                setting,
                force,
            } => {
                let (verb, weight) = match setting {
                    Some(RealServerOverride::Weight(weight)) => {
                        ("weight", Some(weight.to_string()))
                    }
                    Some(RealServerOverride::Drain) => ("drain", None),
                    Some(RealServerOverride::Disable) => ("disable", None),
                    None => ("enable", None),
                };

                let server = server.to_string();
                let mut operands = vec![service.as_str(), &server];
                operands.extend(weight.as_deref());
                write!(f, "service {verb} {}", with_force(&operands, *force))
            }
            Self::AddServer { service, server } => {
                let operands = [service.as_str(), &server.address.to_string()];
                let arguments = match server.weight {
                    Some(weight) => quote_arguments(&operands, &["--weight", &weight.to_string()]),
                    None => quote_arguments(&operands, &[]),
                };
                write!(f, "service add {arguments}")
            }
            Self::RemoveServer {
                service,
                server,
                force,
            } => {
                let arguments = with_force(&[service, &server.to_string()], *force);
                write!(f, "service remove {arguments}")
            }
            Self::ReplaceServers { service, .. } => {
                write!(f, "replace_servers {}", quote_operand(service))
            }
            Self::ResetServers { service, .. } => {
                write!(f, "service reset {}", quote_operand(service))
            }
            Self::SetInService { cause: Some(_), .. } => write!(f, "stand-in stopped"),
            Self::SetInService { in_service, .. } => {
                let verb = if *in_service { "start" } else { "stop" };
                write!(f, "systemctl {verb} keepalived")
            }
        }
    }
}

/// Quotes `operands`, and adds `--force` if `force` is set.
fn with_force(operands: &[&str], force: bool) -> String {
    quote_arguments(operands, force.then_some("--force").as_slice())
}

/// Sent once the command has taken effect, or before the restart that completes it.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct CommandResponse {
    /// The join token for `create_token`, and otherwise a message for the operator.
    pub output: String,
    /// Whether the daemon now restarts. It has done so once the status has another `incarnation`.
    pub restarting: bool,
}

impl CommandResponse {
    pub(super) fn completed(output: String) -> Self {
        Self {
            output,
            restarting: false,
        }
    }

    pub(super) fn before_restart(output: &str) -> Self {
        Self {
            output: output.to_owned(),
            restarting: true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_in_the_command_line_stay_operands() {
        let command = AdminCommand::MoveVip {
            vip: "-web".into(),
            to: "lb2".into(),
        };
        assert_eq!(command.to_string(), "vip move --to lb2 -- -web");

        let command = AdminCommand::OverrideServer {
            service: "web shop; echo $(id)".into(),
            server: "[fd00::1]:80".parse().unwrap(),
            setting: Some(RealServerOverride::Weight(5)),
            force: true,
        };
        assert_eq!(
            command.to_string(),
            "service weight 'web shop; echo $(id)' '[fd00::1]:80' 5 --force"
        );
    }
}
