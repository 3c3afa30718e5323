//! `hamesh config merge`: turns the directors' keepalived.conf files into one cluster.toml.

use super::allow::DaemonText;
use crate::cli::client::Client;
use crate::cli::exit::Failure;
use crate::cli::options::ConfigOption;
use crate::cli::upgrade::reload;
use crate::setup::files;
use anyhow::Context;
use hamesh_admin::api::command::AdminCommand;
use hamesh_admin::api::revisions::MemberConfigs;
use hamesh_config::{Config, Merged};
use hamesh_kernel::files::{PRIVATE_MODE, write_atomically};
use hamesh_model::text::quote_path;
use hamesh_node::host::allow_list::{AllowList, list_items};
use std::path::Path;
use toml_edit::DocumentMut;

/// The name of the new file, which is placed beside `hamesh.toml`.
const CLUSTER_FILE_NAME: &str = "cluster.toml";
/// The route that returns the running configuration of every director.
const MEMBERS_PATH: &str = "/v1/config/members";

#[derive(clap::Args)]
pub struct MergeArgs {
    /// Make this director use the result, while its VIPs stay up. An existing cluster.toml is used
    /// as it is. Repeat this on each director.
    #[arg(long)]
    install: bool,
    #[command(flatten)]
    config: ConfigOption,
}

impl MergeArgs {
    pub fn run(self) -> Result<(), Failure> {
        let client = self.config.client()?;
        if self.install {
            return install(&client, &self.config.path);
        }

        let merged = merge_members(client.get(MEMBERS_PATH)?)?;
        let own = hamesh_config::load(&self.config.path)?;
        examine(&merged, &own, &self.config.path)?.print();
        for difference in merged.differences {
            eprintln!("warning: {difference}");
        }
        Ok(())
    }
}

/// Merges the configurations that the directors run. If one of them has already switched to a
/// `cluster.toml`, that file is the result.
fn merge_members(members: MemberConfigs) -> Result<Merged, Failure> {
    match members.cluster_files.into_values().next() {
        Some(text) => Ok(Merged {
            text,
            differences: Vec::new(),
        }),
        None => Ok(hamesh_config::merge(&members.conversions)?),
    }
}

/// Switches the node with the file `node_file` from its keepalived.conf to a `cluster.toml`.
fn install(client: &Client, node_file: &Path) -> Result<(), Failure> {
    let config = hamesh_config::load(node_file)?;
    let cluster_file = node_file.with_file_name(CLUSTER_FILE_NAME);
    if !config.uses_keepalived_conf {
        println!("this node does not use a keepalived.conf; nothing was changed");
        return Ok(());
    }
    ensure_convertible(&config)?;

    let is_new = !cluster_file.exists();
    if is_new {
        let members = client.get(MEMBERS_PATH)?;
        ensure_reloaded(&members, &config)?;
        let merged = merge_members(members)?;
        ensure_no_differences(&merged, &cluster_file)?;
        ensure_nothing_is_added(&merged, &config, node_file)?;
        files::write_cluster_file(&cluster_file, &merged.text)?;
    }
    for (name, secret) in hamesh_config::secret_files(&config) {
        write_atomically(&node_file.with_file_name(name), &secret, PRIVATE_MODE)?;
    }

    let original = files::read(node_file)?;
    files::rewrite(node_file, &use_cluster_file(&original)?)?;
    if let Err(failure) = reload(client, &AdminCommand::Reload) {
        files::rewrite(node_file, &original)?;
        // This clears the warning about the rejected reload.
        client.call(&AdminCommand::Reload).ok();
        return Err(failure.with_advice(&format!(
            "This node still uses keepalived.conf. Correct {}, and run the command again",
            cluster_file.display()
        )));
    }

    for change in hamesh_config::conversion_changes(&config) {
        eprintln!("warning: {change}");
    }
    println!(
        "this node now uses {}, and no longer reads keepalived.conf",
        cluster_file.display()
    );
    println!("Once all directors do, change it with `hamesh config apply`.");
    Ok(())
}

fn ensure_convertible(config: &Config) -> Result<(), Failure> {
    let obstacle = if config.cluster_file.is_some() {
        "it has a cluster.toml too. Add the output of `hamesh config merge` to that file"
    } else if config.net_namespace.is_some() {
        "cluster.toml has no `net_namespace`. Set NetworkNamespacePath= in the unit instead"
    } else {
        return Ok(());
    };

    let message = format!("cannot switch this node, because {obstacle}");
    Err(Failure::refused(message))
}

/// Fails unless the daemon runs `config`. A merge uses the running configurations, so it would lose
/// an edit that has not been reloaded.
fn ensure_reloaded(members: &MemberConfigs, config: &Config) -> Result<(), Failure> {
    let running = members.conversions.get(&config.node.name);
    if running == Some(&hamesh_config::convert_loaded(config)) {
        return Ok(());
    }

    Err(Failure::refused(
        "keepalived.conf was edited but not reloaded, and nothing was changed. Run `hamesh \
         reload`, or undo the edit",
    ))
}

fn ensure_no_differences(merged: &Merged, cluster_file: &Path) -> Result<(), Failure> {
    if merged.differences.is_empty() {
        return Ok(());
    }

    let message = format!(
        "the directors' files differ, and nothing was changed:\n  {}\nRun `hamesh config merge > \
         {}`, edit that file, and run this command again",
        merged.differences.join("\n  "),
        quote_path(cluster_file)
    );
    Err(Failure::refused(message))
}

/// Finds the items of `merged` that this host's `own` configuration lacks.
fn examine(merged: &Merged, own: &Config, node_file: &Path) -> Result<DaemonText, Failure> {
    let list = AllowList::new(node_file, &node_file.with_file_name(CLUSTER_FILE_NAME));
    let own_items = list.items_of(&hamesh_config::convert_loaded(own));

    let mut text = DaemonText::examine(merged.text.clone(), Some(&list))?;
    text.new_items = &text.new_items - &own_items.unwrap_or_default();
    Ok(text)
}

/// Fails if `merged`, which the daemon has supplied, would make root run or open anything that this
/// host's own keepalived.conf does not.
fn ensure_nothing_is_added(merged: &Merged, own: &Config, node_file: &Path) -> Result<(), Failure> {
    let added = examine(merged, own, node_file)?.new_items;
    if added.is_empty() {
        return Ok(());
    }

    let cluster_file = node_file.with_file_name(CLUSTER_FILE_NAME);
    let message = format!(
        "unlike this host's keepalived.conf, the merged file would make hamesh:{}\n\
         Nothing was changed. To accept that, run `hamesh config merge > {}`, read that file, and \
         run this command again",
        list_items(&added),
        quote_path(&cluster_file)
    );
    Err(Failure::refused(message))
}

/// Returns the `text` of a `hamesh.toml` with `cluster` in place of the keys for keepalived.
fn use_cluster_file(text: &str) -> anyhow::Result<String> {
    let mut document: DocumentMut = text.parse()?;
    let node = document["node"].as_table_like_mut();
    let node = node.context("hamesh.toml has no [node] section")?;

    node.remove("keepalived_config");
    node.remove("keepalived_id");
    node.insert("cluster", toml_edit::value(CLUSTER_FILE_NAME));
    Ok(document.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemon_cannot_add_a_script_to_the_merged_file() {
        let dir = tempfile::tempdir().unwrap();
        let node_file = dir.path().join("hamesh.toml");
        let node = "[node]\nname = 'lb1'\nlisten = '10.0.0.11:7112'\nkeepalived_config = 'k.conf'";
        let conf = "vrrp_instance web {\ninterface eth0\nvirtual_router_id 1\n\
                    notify_master \"/bin/true own\"\nvirtual_ipaddress {\n10.0.0.1\n}\n}\n";
        std::fs::write(&node_file, node).unwrap();
        std::fs::write(dir.path().join("k.conf"), conf).unwrap();

        let config = hamesh_config::load(&node_file).unwrap();
        let is_accepted = |text| {
            let differences = Vec::new();
            ensure_nothing_is_added(&Merged { text, differences }, &config, &node_file).is_ok()
        };
        let honest = hamesh_config::convert_loaded(&config);
        assert!(!is_accepted(honest.replace("own", "injected")));
        assert!(!is_accepted(format!(
            "{honest}[notify]\nstartup = {{ command = ['x] }}"
        )));
        assert!(is_accepted(honest));
    }
}
