//! `hamesh init`, `hamesh token` and `hamesh join`: create a cluster and add nodes to it.

use super::exit::{ErrorCode, Failure};
use super::options::{ConfigOption, DaemonOptions};
use crate::api::command::AdminCommand;
use crate::config;
use crate::daemon::data_dir::request_bootstrap;
use crate::kernel::netns;
use crate::mesh::join::{JoinError, JoinToken, Joiner, join};
use crate::mesh::pki::identity::Identity;
use crate::mesh::wall_now;
use clap::{Args, ValueEnum};
use hamesh_raft::command::Role;
use std::time::Duration;
use tokio::runtime::Builder;

#[derive(Args)]
pub struct InitArgs {
    #[command(flatten)]
    config: ConfigOption,
    /// The display name of the cluster.
    #[arg(long, default_value = "hamesh")]
    name: String,
}

impl InitArgs {
    pub fn run(self) -> Result<(), Failure> {
        let node = config::load(&self.config.path)?.node;
        Identity::bootstrap(&node.data_dir, &node.name, &self.name, node.role, wall_now())?;
        request_bootstrap(&node.data_dir)?;
        println!("created cluster {}; this node is {}, its only voter", self.name, node.name);
        println!("its CA and identity are in {}", node.data_dir.display());
        println!("\nnext: hamesh run --config {}", self.config.path.display());
        println!("to add a node, run `hamesh token` here and `hamesh join TOKEN` on that node");
        Ok(())
    }
}

#[derive(Args)]
pub struct TokenArgs {
    #[command(flatten)]
    daemon: DaemonOptions,
    /// The role of the joining node.
    #[arg(long, default_value = "director")]
    role: RoleArg,
    /// How long the token is valid, such as 30m or 2h.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = config::parse_duration)]
    ttl: Duration,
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
        self.daemon.client()?.wait_for_startup().execute(&AdminCommand::CreateToken { role, ttl: self.ttl })
    }
}

#[derive(Args)]
pub struct JoinArgs {
    /// The output of `hamesh token` on an existing member.
    token: String,
    #[command(flatten)]
    config: ConfigOption,
}

impl JoinArgs {
    pub fn run(self) -> Result<(), Failure> {
        let token = JoinToken::parse(&self.token)?;
        let config::Config { node, cluster_file, net_namespace, .. } = config::load_for_join(&self.config.path)?;
        netns::enter(net_namespace.as_deref())?;
        let joiner = Joiner {
            data_dir: node.data_dir,
            cluster_file: cluster_file.as_ref().map(|file| file.path.clone()),
            name: node.name,
            role: node.role,
            rack: node.rack,
            listen: node.listen,
        };
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let joined = match runtime.block_on(join(&token, &joiner)) {
            Err(error @ JoinError::Refused(_)) => return Err(Failure::new(ErrorCode::Refused, error)),
            result => result?,
        };
        let record = &joined.record;
        println!("joined cluster {} as {} ({}, {})", record.cluster_name, record.name, record.id, record.role);
        if let Some(file) = cluster_file {
            if joined.copied_cluster_file {
                println!("copied the cluster's configuration to {}", file.path.display());
            } else if file.text.is_none() {
                println!("no configuration was copied: the token is from a witness or a node without a cluster.toml");
                println!("copy cluster.toml from a director to {}", file.path.display());
            }
        }
        // The copied file can refer to files that are missing on this node.
        let path = self.config.path.display();
        match config::load(&self.config.path) {
            Ok(_) => println!("\nnext: hamesh run --config {path}"),
            Err(errors) => println!("\n{errors}\nnext: fix these errors, then hamesh run --config {path}"),
        }
        Ok(())
    }
}
