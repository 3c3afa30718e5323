//! `hamesh recover`, `hamesh backup` and `hamesh restore`.

use super::client::Client;
use super::exit::{ErrorCode, Failure};
use super::options::ConfigOption;
use super::provision::{print_ready, wait_until_ready};
use super::upgrade::wait_for_restart;
use crate::api::command::AdminCommand;
use crate::api::recovery::export_state;
use crate::config::{self, VipMode};
use crate::history::summarize_names;
use crate::mesh::pki::identity::ensure_not_member;
use crate::setup::backup::Backup;
use crate::setup::files;
use crate::setup::readiness::Faults;
use anyhow::anyhow;
use hamesh_raft::command::Role;
use hamesh_raft::{Store, store};
use std::io::{self, Write};
use std::path::PathBuf;
use std::thread;

const REJOIN_ADVICE: &str =
    "To add another node, move its data directory away, run `hamesh token` here and `hamesh join TOKEN` there";

#[derive(clap::Args)]
pub struct RecoverArgs {
    #[command(flatten)]
    config: ConfigOption,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Proceed even if another router seems to send VRRP advertisements.
    #[arg(long)]
    force: bool,
}

impl RecoverArgs {
    pub fn run(self) -> Result<(), Failure> {
        let config = config::load(self.config.existing_path()?)?;
        let client = Client::new(config.admin.socket.clone());
        let before = client.summary()?;
        if matches!(before.nodes.as_slice(), [only] if only.name == before.node) {
            println!("{} is already the only member", before.node);
        } else {
            let routed = before.vips.iter().filter(|vip| vip.mode != VipMode::Vrrp).map(|vip| vip.name.clone());
            let routed = summarize_names(&Vec::from_iter(routed));
            if !routed.is_empty() {
                println!(
                    "hamesh cannot detect whether another node still announces vip.{routed}. Look for the host routes \
                     on your routers."
                );
            }
            let others = before.nodes.iter().map(|node| node.name.as_str()).filter(|name| *name != before.node);
            confirm(&before.node, &Vec::from_iter(others).join(", "), self.yes)?;
            client.call(&AdminCommand::Recover { force: self.force })?;
            wait_for_restart(&client, &before, true)?;
        }
        print_ready(&wait_until_ready(&config, Faults::Allowed)?);
        println!("{REJOIN_ADVICE}");
        Ok(())
    }
}

#[derive(clap::Args)]
pub struct BackupArgs {
    /// The file to write. It contains private keys.
    file: PathBuf,
    #[command(flatten)]
    config: ConfigOption,
}

impl BackupArgs {
    pub fn run(self) -> Result<(), Failure> {
        let config = config::load(self.config.existing_path()?)?;
        if config.node.role == Role::Witness {
            return Err(Failure::new(ErrorCode::Refused, "a witness cannot restore the service. Back up a director"));
        }
        let data_dir = &config.node.data_dir;
        let state = match Client::new(config.admin.socket.clone()).call(&AdminCommand::ExportState) {
            // `Store::open` would create a missing log.
            Err(failure) if failure.code() == ErrorCode::DaemonUnreachable && data_dir.join(store::FILE).exists() => {
                let (index, state) = Store::open(data_dir)?.latest_state();
                export_state(index, &state)
            }
            exported => exported?,
        };
        Backup::collect(&self.config.path, &config, state)?.write(&self.file)?;
        println!("saved {} to {}. Keep it secret: it contains private keys", config.node.name, self.file.display());
        Ok(())
    }
}

#[derive(clap::Args)]
pub struct RestoreArgs {
    /// A file from `hamesh backup`.
    file: PathBuf,
    #[command(flatten)]
    config: ConfigOption,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

impl RestoreArgs {
    pub fn run(self) -> Result<(), Failure> {
        let (backup, path) = (Backup::read(&self.file)?, self.config.path.as_path());
        let has_node_file = path.exists();
        let config =
            if has_node_file { config::load_for_join(path) } else { config::load_draft(path, &backup.node_config) }?;
        let node = &config.node;
        ensure_not_member(&node.data_dir).map_err(|error| Failure::new(ErrorCode::Refused, error))?;
        if (&node.name, node.role) != (&backup.node, Role::Director) {
            let (file, name) = (path.display(), &backup.node);
            return Err(anyhow!("the backup is of the director {name}. Set that name and role in {file}").into());
        }
        println!("the backup of {} is from {}", backup.node, backup.created);
        confirm(&backup.node, "every other node", self.yes)?;

        // The gate of a node that has just been killed stays open until its lease ends.
        let wait = config.longest_promise(&backup.cluster_state()?);
        println!("waiting {} s for the last leases to end", wait.as_secs());
        thread::sleep(wait);

        if !has_node_file {
            files::write(path, &backup.node_config)?;
        }
        if let Some((file, text)) =
            config.cluster_file.filter(|file| file.text.is_none()).zip(backup.cluster_config.as_ref())
        {
            files::write(&file.path, text)?;
        }
        let epoch = backup.restore(&node.data_dir)?;
        println!("restored {} as the only member (epoch {})", node.name, epoch.counter);
        println!("\nnext: systemctl enable --now hamesh, or hamesh run --config {}\n{REJOIN_ADVICE}", path.display());
        Ok(())
    }
}

/// States the risk of a new epoch, and reads the operator's answer unless `is_confirmed`.
fn confirm(survivor: &str, others: &str, is_confirmed: bool) -> Result<(), Failure> {
    println!(
        "{survivor} will continue the cluster alone, and permanently exclude {others}.\n\
         RISK: nodes that still run and cannot reach {survivor} may serve the same VIPs at the same time.\n\
         Make sure that they are powered off, or that hamesh is stopped and disabled on them."
    );
    if is_confirmed {
        return Ok(());
    }
    print!("Type yes to continue: ");
    io::stdout().flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if answer.trim() == "yes" {
        return Ok(());
    }
    Err(Failure::new(ErrorCode::Refused, "not confirmed, and nothing was changed. In a script, pass --yes"))
}
