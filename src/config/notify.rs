//! Who is told of a VIP group's states: `[notify]`, for all groups, and `vip.NAME.notify`.

use super::diagnostic::{Diagnostic, Spanned, ParseContext};
use super::reader::{Section, Value};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// How long what comes next waits for a script when nothing else is said; with keepalived it does not wait.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// Of a mail server, when none is given.
const MAIL_PORT: u16 = 25;
/// For what is run once; keepalived's.
pub(super) const ONCE_TIMEOUT: Duration = Duration::from_secs(10);
/// For a mail; keepalived's.
const MAIL_TIMEOUT: Duration = Duration::from_secs(30);

/// What one VIP group tells of itself, beside the lines in the FIFOs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstanceNotify {
    /// What is run when.
    pub scripts: BTreeMap<NotifyTrigger, ScriptCommand>,
    /// Whether changes of its priority are told to the FIFOs.
    pub priority_changes: bool,
    /// Whether its states are mailed.
    pub mail: bool,
}

/// When a script is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NotifyTrigger {
    /// The group is MASTER here.
    Master,
    /// It is BACKUP.
    Backup,
    /// It is in FAULT.
    Fault,
    /// hamesh stops.
    Stop,
    /// A reload has removed the group; without a script for it that is told as FAULT.
    Deleted,
    /// A router of lower priority advertises beside us.
    MasterRxLowerPri,
    /// Each of these states, with the arguments of keepalived's `notify` appended.
    Any,
}

impl NotifyTrigger {
    /// With the keys that they have in the files.
    pub(super) const ALL: [(&str, Self); 7] = [
        ("master", Self::Master),
        ("backup", Self::Backup),
        ("fault", Self::Fault),
        ("stop", Self::Stop),
        ("deleted", Self::Deleted),
        ("master_rx_lower_pri", Self::MasterRxLowerPri),
        ("any", Self::Any),
    ];
}

/// A program to run, without a shell.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScriptCommand {
    /// An absolute path, or a name to look for in `PATH`, and its arguments.
    pub argv: Vec<String>,
    /// Whom it runs as; `None`: as hamesh does.
    pub user: Option<String>,
}

/// `[notify]`: what is the same for all groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotifyConfig {
    /// Where a line is written for every change.
    pub fifos: Vec<FifoConfig>,
    /// Whether a reload writes the state of each group into them again.
    pub fifo_on_reload: bool,
    /// Who is written to.
    pub mail: Option<MailConfig>,
    /// What is run next waits so long for a script, which then runs on beside it; at least 10 ms.
    pub timeout: Duration,
    /// What is run before a director begins.
    pub startup: Option<LifecycleScript>,
    /// What is run after it has ended.
    pub shutdown: Option<LifecycleScript>,
}

/// A program that is run once, and waited for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LifecycleScript {
    /// The program.
    pub command: ScriptCommand,
    /// One that takes longer is killed; at least 10 ms.
    pub timeout: Duration,
}

impl Default for NotifyConfig {
    fn default() -> Self {
        Self { fifos: Vec::new(), fifo_on_reload: false, mail: None, timeout: DEFAULT_TIMEOUT, startup: None, shutdown: None }
    }
}

/// A named pipe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FifoConfig {
    /// It is made where it is not there.
    pub path: PathBuf,
    /// Whose it is then; `None`: its reader's.
    pub user: Option<String>,
    /// What is written into it; `None`: everything.
    pub topic: Option<FifoTopic>,
    /// A reader that is started with hamesh, with the path as its last argument.
    pub script: Option<ScriptCommand>,
}

/// What a line in a FIFO is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FifoTopic {
    /// VIP groups and sync groups: their states.
    Vips,
    /// Services and their servers: whether they are up.
    Services,
}

const TOPICS: [(&str, FifoTopic); 2] = [("vips", FifoTopic::Vips), ("services", FifoTopic::Services)];

/// How mail goes out: SMTP without encryption, as to the machine's own mail server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MailConfig {
    /// What the subjects begin with; `None`: the node's name.
    pub name: Option<String>,
    /// HOST:PORT.
    pub server: String,
    /// What is said in HELO; `None`: the node's name.
    pub helo: Option<String>,
    /// The sender; `None`: root at the node.
    pub from: Option<String>,
    /// The recipients; at least one.
    pub to: Vec<String>,
    /// For the whole dialogue.
    pub timeout: Duration,
    /// Whether FAULT is mailed too.
    pub faults: bool,
}

impl MailConfig {
    /// With keepalived's defaults.
    pub(crate) fn new(to: Vec<String>) -> Self {
        let server = server("127.0.0.1", None);
        Self { name: None, server, helo: None, from: None, to, timeout: MAIL_TIMEOUT, faults: true }
    }
}

/// HOST, HOST:PORT, and keepalived's HOST PORT.
pub(super) fn server(host: &str, port: Option<u16>) -> String {
    let (bare, given) = match host.rsplit_once(':') {
        Some((bare, given)) if !bare.contains(':') || bare.ends_with(']') => (bare, given.parse().ok()),
        Some(_) | None => (host, None),
    };
    let port = port.or(given).unwrap_or(MAIL_PORT);
    if bare.contains(':') && !bare.starts_with('[') { format!("[{bare}]:{port}") } else { format!("{bare}:{port}") }
}

/// Mail is lines of text, and an address is one word of them.
pub(super) fn is_word(text: &str) -> bool {
    !text.is_empty() && !text.contains(|c: char| c.is_control() || c.is_whitespace() || matches!(c, '<' | '>'))
}

/// What wants to mail its states, and has nobody to mail them to.
pub(super) fn mailed_to_nobody(name: &Spanned<String>) -> Diagnostic {
    let warning = Diagnostic::warning(&name.span, format!("the states of `{}` are mailed to nobody", name.value));
    warning.help("name somebody: `notify.mail`, in keepalived.conf `notification_email` and `smtp_server`")
}

/// Reads `vip.NAME.notify`.
pub(super) fn read_group(value: Value<'_>, log: &ParseContext) -> InstanceNotify {
    let Some(section) = value.table() else { return InstanceNotify::default() };
    let script = |(key, occasion): (&'static str, NotifyTrigger)| Some((occasion, read_command(section.get(key)?, log)?));
    let scripts = NotifyTrigger::ALL.into_iter().filter_map(script).collect();
    let flag = |key| section.get(key).and_then(Value::boolean).is_some_and(|value| value.value);
    let notify = InstanceNotify { scripts, priority_changes: flag("priority_changes"), mail: flag("mail") };
    section.close();
    notify
}

/// `{ command = ["/absolute/path", "argument"], user = "NAME" }`.
pub(super) fn read_command(value: Value<'_>, log: &ParseContext) -> Option<ScriptCommand> {
    let section = value.table()?;
    let command = command_of(&section, log);
    section.close();
    command
}

fn command_of(section: &Section<'_>, log: &ParseContext) -> Option<ScriptCommand> {
    let words = section.required("command").and_then(|value| super::track::read_command(value, log));
    let user = section.get("user").and_then(Value::string).map(|user| user.value);
    Some(ScriptCommand { argv: words?, user })
}

/// The same with a `timeout` of its own.
fn read_once(value: Value<'_>, log: &ParseContext) -> Option<LifecycleScript> {
    let section = value.table()?;
    let command = command_of(&section, log);
    let timeout = read_timeout(&section, ONCE_TIMEOUT, log);
    section.close();
    Some(LifecycleScript { command: command?, timeout })
}

fn read_timeout(section: &Section<'_>, usual: Duration, log: &ParseContext) -> Duration {
    let timeout = section.get("timeout").and_then(Value::duration);
    if let Some(short) = timeout.as_ref().filter(|timeout| timeout.value < Duration::from_millis(10)) {
        log.report(Diagnostic::error(&short.span, "a script needs at least 10ms"));
    }
    timeout.map_or(usual, |timeout| timeout.value)
}

/// Reads `[notify]`.
pub(super) fn read(section: Section<'_>, log: &ParseContext) -> NotifyConfig {
    let fifos = section.get("fifo").and_then(Value::list).unwrap_or_default();
    let notifications = NotifyConfig {
        fifos: fifos.into_iter().filter_map(|value| read_fifo(value, log)).collect(),
        fifo_on_reload: section.get("fifo_on_reload").and_then(Value::boolean).is_some_and(|again| again.value),
        mail: section.get("mail").and_then(|value| read_mail(value, log)),
        timeout: read_timeout(&section, DEFAULT_TIMEOUT, log),
        startup: section.get("startup").and_then(|value| read_once(value, log)),
        shutdown: section.get("shutdown").and_then(|value| read_once(value, log)),
    };
    section.close();
    notifications
}

fn read_fifo(value: Value<'_>, log: &ParseContext) -> Option<FifoConfig> {
    let section = value.table()?;
    let path = section.required("path").and_then(Value::string);
    let about = section.get("about").and_then(|value| value.choice(&TOPICS)).map(|about| about.value);
    let user = section.get("user").and_then(Value::string).map(|user| user.value);
    let script = section.get("script").and_then(|value| read_command(value, log));
    section.close();
    let path = path?;
    Some(FifoConfig { path: path.span.file.resolve(&path.value), user, topic: about, script })
}

fn read_mail(value: Value<'_>, log: &ParseContext) -> Option<MailConfig> {
    let place = value.place.clone();
    let section = value.table()?;
    let word = |value: Value<'_>| {
        let Spanned { value, span: place } = value.string()?;
        if !is_word(&value) {
            log.report(Diagnostic::error(&place, format!("`{value}` cannot stand in a mail")));
        }
        Some(value)
    };
    let text = |key| section.get(key).and_then(word);
    let to = section.required("to").and_then(Value::list).unwrap_or_default();
    let mut mail = MailConfig::new(to.into_iter().filter_map(word).collect());
    if mail.to.is_empty() {
        log.report(
            Diagnostic::error(&place, "`notify.mail` needs somebody to write to").help("to = [\"root@localhost\"]"),
        );
    }
    (mail.helo, mail.from) = (text("helo"), text("from"));
    // Part of a subject.
    mail.name = section.get("name").and_then(Value::string).and_then(|Spanned { value, span: place }| {
        let fits = !value.chars().any(char::is_control);
        if !fits {
            log.report(Diagnostic::error(&place, "the name in a mail's subject is one line"));
        }
        fits.then_some(value)
    });
    mail.server = text("server").map_or(mail.server, |host| server(&host, None));
    mail.timeout = section.get("timeout").and_then(Value::duration).map_or(mail.timeout, |timeout| timeout.value);
    mail.faults = section.get("faults").and_then(Value::boolean).is_none_or(|value| value.value);
    section.close();
    Some(mail)
}

/// The lines of `[vip.NAME]` that say this.
pub(super) fn show_group(notify: &InstanceNotify, quoted: fn(&str) -> String) -> Option<String> {
    let InstanceNotify { scripts, priority_changes, mail } = notify;
    let key = |occasion: &NotifyTrigger| NotifyTrigger::ALL.iter().find(|(_, o)| o == occasion).map_or("", |(key, _)| key);
    let script = |(occasion, command)| format!("{} = {}", key(occasion), show_command(command, quoted));
    let mut parts: Vec<String> = scripts.iter().map(script).collect();
    parts.extend(priority_changes.then(|| "priority_changes = true".to_owned()));
    parts.extend(mail.then(|| "mail = true".to_owned()));
    (!parts.is_empty()).then(|| format!("notify = {{ {} }}", parts.join(", ")))
}

/// As [`read_command`] reads it.
pub(super) fn show_command(command: &ScriptCommand, quoted: fn(&str) -> String) -> String {
    format!("{{ {} }}", show_words(command, quoted))
}

fn show_words(ScriptCommand { argv: words, user }: &ScriptCommand, quoted: fn(&str) -> String) -> String {
    let words: Vec<_> = words.iter().map(|word| quoted(word)).collect();
    let user = user.as_ref().map(|user| format!(", user = {}", quoted(user))).unwrap_or_default();
    format!("command = [{}]{user}", words.join(", "))
}

/// `[notify]`, where it says anything.
pub(super) fn show(notify: &NotifyConfig, quoted: fn(&str) -> String, seconds: fn(Duration) -> String) -> String {
    let NotifyConfig { fifos, fifo_on_reload: again, mail, timeout, startup, shutdown } = notify;
    if *notify == NotifyConfig::default() {
        return String::new();
    }
    let mut text = format!("\n[notify]\ntimeout = {}\n", seconds(*timeout));
    let fifo = |FifoConfig { path, user, topic: about, script }: &FifoConfig| {
        let word = TOPICS.iter().find(|(_, topic)| Some(*topic) == *about);
        let about = word.map(|(word, _)| format!(", about = {}", quoted(word))).unwrap_or_default();
        let user = user.as_ref().map(|user| format!(", user = {}", quoted(user))).unwrap_or_default();
        let script = script.as_ref().map(|script| format!(", script = {}", show_command(script, quoted)));
        format!("{{ path = {}{user}{about}{} }}", quoted(&path.display().to_string()), script.unwrap_or_default())
    };
    if !fifos.is_empty() {
        text += &format!("fifo = [{}]\n", fifos.iter().map(fifo).collect::<Vec<_>>().join(", "));
    }
    if *again {
        text += "fifo_on_reload = true\n";
    }
    for (key, once) in [("startup", startup), ("shutdown", shutdown)] {
        if let Some(LifecycleScript { command, timeout }) = once {
            text += &format!("{key} = {{ {}, timeout = {} }}\n", show_words(command, quoted), seconds(*timeout));
        }
    }
    if let Some(MailConfig { name, server, helo, from, to, timeout, faults }) = mail {
        let to: Vec<_> = to.iter().map(|to| quoted(to)).collect();
        text += &format!("mail = {{ to = [{}], server = {}", to.join(", "), quoted(server));
        for (key, value) in [("name", name), ("helo", helo), ("from", from)] {
            text += &value.as_ref().map(|value| format!(", {key} = {}", quoted(value))).unwrap_or_default();
        }
        text += &format!(", timeout = {}, faults = {faults} }}\n", seconds(*timeout));
    }
    text
}
