//! Builds the TOML tables for notification scripts, FIFOs and mail.

use super::table::{Table, array, name_of};
use crate::schema::{
    FifoConfig, InstanceNotify, LIFECYCLE_SCRIPT_TIMEOUT, LifecycleScript, MailConfig,
    NotifyConfig, ScriptCommand,
};
use crate::syntax::{FIFO_TOPICS, NOTIFY_TRIGGERS};

/// The `[notify]` section.
pub(super) fn global(config: &NotifyConfig) -> Table {
    let lifecycle = |script: &LifecycleScript| {
        command(&script.command).set_unless("timeout", script.timeout, LIFECYCLE_SCRIPT_TIMEOUT)
    };

    Table::default()
        .set_unless("timeout", config.timeout, NotifyConfig::default().timeout)
        .optional_tables("fifo", array(&config.fifos, fifo))
        .optional("fifo_on_reload", config.fifo_on_reload)
        .set("startup", config.startup.as_ref().map(lifecycle))
        .set("shutdown", config.shutdown.as_ref().map(lifecycle))
        .set("mail", config.mail.as_ref().map(mail))
}

/// The `notify` value of an instance or a sync group.
pub(super) fn instance(notify: &InstanceNotify) -> Table {
    let InstanceNotify {
        scripts,
        priority_changes,
        mail,
        original_name: _,
    } = notify;

    let mut table = Table::default();
    for (trigger, script) in scripts {
        table = table.set(name_of(&NOTIFY_TRIGGERS, *trigger), command(script));
    }

    table
        .optional("priority_changes", *priority_changes)
        .optional("mail", *mail)
}

/// The `command` and `user` keys, which all kinds of script share.
pub(super) fn command(ScriptCommand { argv, user, .. }: &ScriptCommand) -> Table {
    Table::with("command", argv).set("user", user)
}

/// An element of `notify.fifo`.
fn fifo(config: &FifoConfig) -> Table {
    let FifoConfig {
        path,
        user,
        topic,
        script,
    } = config;

    let topic = topic.map(|topic| name_of(&FIFO_TOPICS, topic));
    Table::with("path", path)
        .set("user", user)
        .set("topic", topic)
        .set("script", script.as_ref().map(command))
}

/// The value of `notify.mail`.
fn mail(mail: &MailConfig) -> Table {
    let default = MailConfig::new(Vec::new());

    Table::with("to", &mail.to)
        .set_unless("server", &mail.server, &default.server)
        .set("name", &mail.name)
        .set("helo", &mail.helo)
        .set("from", &mail.from)
        .set_unless("timeout", mail.timeout, default.timeout)
        .set_unless("faults", mail.faults, default.faults)
}
