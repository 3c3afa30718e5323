//! Notification settings: scripts, FIFOs and mail.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

pub use hamesh_model::script::{ScriptCommand, ScriptRules};

/// The default of [`LifecycleScript::timeout`], as in keepalived.
pub(crate) const LIFECYCLE_SCRIPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The notification settings of an instance or sync group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InstanceNotify {
    /// The script to run for each trigger.
    pub scripts: BTreeMap<NotifyTrigger, ScriptCommand>,
    /// Whether to write priority changes to the FIFOs.
    pub priority_changes: bool,
    /// Whether to send mail on state changes.
    pub mail: bool,
    /// The name in `keepalived.conf`, if hamesh had to change it. Notifications use this name.
    pub original_name: Option<String>,
}

/// An event that runs a notify script.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NotifyTrigger {
    /// The instance entered MASTER.
    Master,
    /// The instance entered BACKUP.
    Backup,
    /// The instance entered FAULT.
    Fault,
    /// The daemon is stopping.
    Stop,
    /// A reload removed the instance. Reported as FAULT if this trigger has no script.
    Deleted,
    /// The MASTER received an advertisement with a lower priority.
    MasterRxLowerPri,
    /// Any of the above. The script receives the same arguments as keepalived's `notify` script.
    Any,
}

/// The `[notify]` section.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotifyConfig {
    /// The FIFOs that receive one line per event.
    pub fifos: Vec<FifoConfig>,
    /// Whether a reload writes all current states to the FIFOs.
    pub fifo_on_reload: bool,
    /// Mail delivery, if enabled.
    pub mail: Option<MailConfig>,
    /// How long a script can delay the next one, at least 10 ms. After this time the next script
    /// starts, and the slow one keeps running.
    pub timeout: Duration,
    /// Runs before the director starts.
    pub startup: Option<LifecycleScript>,
    /// Runs after the director has stopped.
    pub shutdown: Option<LifecycleScript>,
}

impl Default for NotifyConfig {
    fn default() -> Self {
        Self {
            fifos: Vec::new(),
            fifo_on_reload: false,
            mail: None,
            timeout: Duration::from_mins(1),
            startup: None,
            shutdown: None,
        }
    }
}

/// A startup or shutdown script. The daemon waits for it to exit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LifecycleScript {
    /// The program to run.
    pub command: ScriptCommand,
    /// The script is killed after this time, at least 10 ms.
    pub timeout: Duration,
}

/// A named pipe that receives events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FifoConfig {
    /// The path of the FIFO, which is created if it does not exist.
    pub path: PathBuf,
    /// The owner of a newly created FIFO. Defaults to the user of `script`.
    pub user: Option<String>,
    /// The events to write. Defaults to all.
    pub topic: Option<FifoTopic>,
    /// A reader that the daemon starts, with `path` as its last argument.
    pub script: Option<ScriptCommand>,
}

impl FifoConfig {
    /// The user who owns a newly created FIFO, unless that is the user who started hamesh.
    pub fn owner(&self) -> Option<&str> {
        let reader = || self.script.as_ref()?.user.as_deref();
        self.user.as_deref().or_else(reader)
    }
}

/// A category of FIFO events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FifoTopic {
    /// State changes of instances and sync groups.
    Vips,
    /// State changes of virtual services and real servers.
    Services,
}

/// Mail delivery over SMTP.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MailConfig {
    /// The subject prefix. Defaults to the node name.
    pub name: Option<String>,
    /// The SMTP server, as `HOST:PORT`.
    pub server: String,
    /// The client name sent to the server. Defaults to the node name.
    pub helo: Option<String>,
    /// The sender. Defaults to `root@NODE`.
    pub from: Option<String>,
    /// One or more recipients.
    pub to: Vec<String>,
    /// The time limit for the whole SMTP session.
    pub timeout: Duration,
    /// Whether to send mail when an instance enters FAULT.
    pub faults: bool,
    /// Whether to require STARTTLS with a trusted certificate.
    pub starttls: bool,
    /// The credentials for SMTP AUTH. Requires `starttls`.
    pub login: Option<MailLogin>,
}

/// The credentials for an SMTP server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MailLogin {
    /// The account name.
    pub username: String,
    /// The file that holds the password. It is read for each message.
    pub password_file: PathBuf,
}

impl MailConfig {
    /// Returns keepalived's defaults with the given recipients.
    pub fn new(to: Vec<String>) -> Self {
        Self {
            server: "127.0.0.1:25".into(),
            to,
            timeout: Duration::from_secs(30),
            faults: true,
            ..Self::default()
        }
    }
}
