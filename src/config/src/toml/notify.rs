//! Reads `[notify]`, the `notify` key of instances and sync groups, and script commands.

use super::reader::{Section, Value};
use crate::diagnostic::{Diagnostic, ParseContext, Spanned};
use crate::privileged_item::PrivilegedItem;
use crate::schema::{
    FifoConfig, InstanceNotify, LIFECYCLE_SCRIPT_TIMEOUT, LifecycleScript, MailConfig, MailLogin,
    NotifyConfig, NotifyTrigger, ScriptCommand,
};
use crate::syntax::{self, FIFO_TOPICS, NOTIFY_TRIGGERS};
use std::time::Duration;

/// The shortest timeout or interval of a script.
const MIN_SCRIPT_DURATION: Duration = Duration::from_millis(10);

/// Reads `[notify]`.
pub fn read_global_notify(section: &Section<'_>) -> NotifyConfig {
    NotifyConfig {
        fifos: section
            .list("fifo")
            .filter_map(|fifo| fifo.read_table(read_fifo))
            .collect(),
        fifo_on_reload: section.flag("fifo_on_reload"),
        mail: section.read_table("mail", |table| Some(read_mail(table))),
        timeout: read_script_duration(section, "timeout")
            .unwrap_or(NotifyConfig::default().timeout),
        startup: section.read_table("startup", read_lifecycle_script),
        shutdown: section.read_table("shutdown", read_lifecycle_script),
    }
}

/// Reads the `notify` key of an instance or sync group. `subject` is its type and its name, which
/// the script `any` receives as arguments.
pub fn read_instance_notify(parent: &Section<'_>, subject: [&str; 2]) -> InstanceNotify {
    let notify = parent.read_table("notify", |section| {
        let scripts = NOTIFY_TRIGGERS.into_iter().filter_map(|(key, trigger)| {
            let arguments: &[&str] = if trigger == NotifyTrigger::Any {
                &subject
            } else {
                &[]
            };
            let command = section.read_table(key, |table| read_command_with(table, arguments))?;
            Some((trigger, command))
        });

        Some(InstanceNotify {
            scripts: scripts.collect(),
            priority_changes: section.flag("priority_changes"),
            mail: section.flag("mail"),
            original_name: None,
        })
    });

    notify.unwrap_or_default()
}

/// Reads the keys `command` and `user`.
pub fn read_command(section: &Section<'_>) -> Option<ScriptCommand> {
    read_command_with(section, &[])
}

/// Like [`read_command`], for a script to which hamesh appends `arguments`.
fn read_command_with(section: &Section<'_>, arguments: &[&str]) -> Option<ScriptCommand> {
    let user = section.string("user");
    read_script(section, "command", user, arguments)
}

/// Reads the command in the required `key`, and records it as a [`PrivilegedItem`].
///
/// The `arguments` that hamesh appends are part of the item, because the file determines them.
pub fn read_script(
    section: &Section<'_>,
    key: &'static str,
    user: Option<String>,
    arguments: &[&str],
) -> Option<ScriptCommand> {
    let command = ScriptCommand {
        user,
        ..ScriptCommand::new(read_argv(section, key)?)
    };

    let mut argv = command.argv.clone();
    argv.extend(arguments.iter().copied().map(str::to_owned));
    section.cx.record_privileged(PrivilegedItem::Command {
        argv,
        user: command.user.clone(),
    });

    Some(command)
}

/// Reads a program and its arguments from the required `key`.
fn read_argv(section: &Section<'_>, key: &'static str) -> Option<Vec<String>> {
    const HELP: &str = r#"no shell is used; for example ["/usr/bin/pgrep", "-x", "haproxy"]"#;

    let command = section.required(key)?;
    let span = command.span.clone();
    if !command.is_list() {
        let error = Diagnostic::error(&span, format!("`{key}` must be a list of words"));
        return section.cx.reject(error.help(HELP));
    }

    let argv: Vec<String> = command
        .list()?
        .into_iter()
        .filter_map(Value::string)
        .map(|word| word.value)
        .collect();

    // A relative path would depend on the daemon's working directory.
    let is_valid_program = |program: &String| {
        program.starts_with('/') || (!program.is_empty() && !program.contains('/'))
    };
    if !argv.first().is_some_and(is_valid_program) {
        let error = Diagnostic::error(
            &span,
            "a command must start with an absolute path or a program in `PATH`",
        );
        return section.cx.reject(error.help(HELP));
    }

    Some(argv)
}

/// Reads the timeout or interval of a script.
pub fn read_script_duration(section: &Section<'_>, key: &'static str) -> Option<Duration> {
    let duration = section.get(key)?.duration()?;
    if duration.value < MIN_SCRIPT_DURATION {
        section.cx.error(
            &duration.span,
            format!("`{key}` must be at least {MIN_SCRIPT_DURATION:?}"),
        );
    }

    Some(duration.value)
}

/// Reads the table of the `startup` or `shutdown` script.
fn read_lifecycle_script(section: &Section<'_>) -> Option<LifecycleScript> {
    let timeout = read_script_duration(section, "timeout").unwrap_or(LIFECYCLE_SCRIPT_TIMEOUT);
    Some(LifecycleScript {
        command: read_command(section)?,
        timeout,
    })
}

fn read_fifo(section: &Section<'_>) -> Option<FifoConfig> {
    let user = section.string("user");
    let topic = section.choice("topic", &FIFO_TOPICS);
    let path = section.required("path").and_then(Value::output_path);

    // The reader receives the path as its last argument.
    let argument = path.as_ref().map(|path| path.value.display().to_string());
    let script = section.read_table("script", |table| {
        read_command_with(table, argument.as_deref().as_slice())
    });

    let fifo = FifoConfig {
        path: path?.value,
        user,
        topic,
        script,
    };
    section.cx.record_privileged(PrivilegedItem::Fifo {
        path: fifo.path.clone(),
        user: fifo.owner().map(str::to_owned),
    });
    Some(fifo)
}

/// Reads `notify.mail`.
fn read_mail(section: &Section<'_>) -> MailConfig {
    let cx = section.cx;
    let read_word = |value| read_smtp_word(value, cx);

    let recipients = section
        .required("to")
        .and_then(Value::list)
        .unwrap_or_default();
    let to: Vec<String> = recipients.into_iter().filter_map(read_word).collect();
    if to.is_empty() {
        let error = Diagnostic::error(&section.span, "`notify.mail` needs a recipient");
        cx.report(error.help("for example to = [\"root@localhost\"]"));
    }

    let name = section.get("name").and_then(Value::string);
    if let Some(name) = &name
        && name.value.contains(char::is_control)
    {
        cx.error(
            &name.span,
            "`notify.mail.name` cannot contain control characters",
        );
    }

    let default = MailConfig::new(to);
    let server = section.get("server").and_then(read_word);
    let starttls = section.boolean("starttls").unwrap_or(default.starttls);
    let login = read_mail_login(section, starttls);

    MailConfig {
        name: name.map(|name| name.value),
        server: server.map_or(default.server, |server| {
            syntax::smtp_server_address(&server, None)
        }),
        helo: section.get("helo").and_then(read_word),
        from: section.get("from").and_then(read_word),
        timeout: section.duration("timeout").unwrap_or(default.timeout),
        faults: section.boolean("faults").unwrap_or(default.faults),
        starttls,
        login,
        ..default
    }
}

/// Reads a mail address or host name, which must be safe to insert into an SMTP command.
fn read_smtp_word(value: Value<'_>, cx: &ParseContext) -> Option<String> {
    let Spanned { value, span } = value.string()?;
    if !syntax::is_smtp_word(&value) {
        cx.error(
            &span,
            format!("invalid mail address or host name `{value}`"),
        );
    }

    Some(value)
}

/// Reads the SMTP credentials. They need `starttls`, so that the password is never sent in clear.
fn read_mail_login(section: &Section<'_>, starttls: bool) -> Option<MailLogin> {
    let username = section.get("username").and_then(Value::string);
    let password_file = section.get("password_file").and_then(Value::path);

    match (username, password_file) {
        (None, None) => None,
        (Some(username), Some(path)) if starttls => Some(MailLogin {
            username: username.value,
            password_file: path.value,
        }),
        (Some(Spanned { span, .. }), _) | (_, Some(Spanned { span, .. })) => section.cx.fail(
            &span,
            "SMTP authentication needs `username`, `password_file` and `starttls = true`",
        ),
    }
}
