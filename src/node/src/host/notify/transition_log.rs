//! Passes keepalived's log line for each transition to the main process of `keepalived.service`.
//!
//! The journal attributes a line to the unit of its sender, so that process must log it. It reads
//! the lines from a FIFO beside the admin socket, which does not exist on other hosts.

use super::fifo::open_pipe;
use hamesh_config::{AdminConfig, Config, FifoConfig};
use hamesh_model::event::{Event, EventKind, Subject};
use hamesh_model::text::escape_controls;
use hamesh_trust::trusted_path;
use rustix::fs::OFlags;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::PathBuf;

/// Returns keepalived's line for the transition of `subject`, if it logs one for that `kind`.
pub fn format_line(subject: &Subject, kind: EventKind) -> Option<String> {
    if !matches!(
        kind,
        EventKind::Master | EventKind::Backup | EventKind::Fault
    ) {
        return None;
    }

    Some(match subject {
        Subject::Instance(name) => format!("({name}) Entering {kind} STATE"),
        Subject::SyncGroup(name) => format!("VRRP_Group({name}) Syncing instances to {kind} state"),
    })
}

/// Creates the FIFO, and returns a file from which to read the lines. That file never ends.
pub fn open_reader(admin: &AdminConfig) -> io::Result<File> {
    let pipe = open_pipe(&FifoConfig {
        path: fifo_path(admin),
        user: None,
        topic: None,
        script: None,
    })?;

    rustix::io::ioctl_fionbio(&pipe, false)?;
    Ok(pipe)
}

/// Writes the line for `event` without blocking, if the FIFO has a reader.
pub(super) fn write(config: &Config, event: &Event) {
    let subject = with_configured_name(config, &event.subject);
    let Some(line) = format_line(&subject, event.kind) else {
        return;
    };
    let Some(mut pipe) = open_writer(&config.admin) else {
        return;
    };

    // A line is shorter than PIPE_BUF, so the write is atomic.
    if let Err(error) = pipe.write_all(format!("{}\n", escape_controls(&line)).as_bytes()) {
        tracing::warn!(%error, line, "log line for keepalived.service dropped");
    }
}

fn open_writer(admin: &AdminConfig) -> Option<File> {
    let path = trusted_path::resolve_new(&fifo_path(admin)).ok()?;
    // Without a reader, this fails with `ENXIO`.
    let pipe = trusted_path::open(&path, OFlags::WRONLY | OFlags::NONBLOCK).ok()?;
    pipe.metadata().ok()?.file_type().is_fifo().then_some(pipe)
}

fn fifo_path(admin: &AdminConfig) -> PathBuf {
    admin.socket.with_file_name("transitions.fifo")
}

/// Returns `subject` with the name that it has in `keepalived.conf`.
fn with_configured_name(config: &Config, subject: &Subject) -> Subject {
    let notify = match subject {
        Subject::Instance(name) => config.instances.get(name).map(|it| &it.notify),
        Subject::SyncGroup(name) => config.sync_groups.get(name).map(|it| &it.notify),
    };

    match (subject, notify.and_then(|it| it.original_name.clone())) {
        (_, None) => subject.clone(),
        (Subject::Instance(_), Some(name)) => Subject::Instance(name),
        (Subject::SyncGroup(_), Some(name)) => Subject::SyncGroup(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hamesh_testing::resolve_config;
    use std::io::{BufRead, BufReader};

    #[test]
    fn reader_gets_only_the_transitions_after_its_start() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::clone(&resolve_config(
            "[vip.a_2fb]\ninterface = 'eth0'\nvrid = 1\naddresses = ['10.7.0.1/24']",
        ));
        config.admin.socket = dir.path().join("hamesh.sock");
        let instance = config.instances.get_mut("a_2fb").unwrap();
        instance.notify.original_name = Some("a/b".to_owned());

        let send = |kind| {
            let event = Event {
                subject: Subject::Instance("a_2fb".to_owned()),
                kind,
                priority: 100,
                token: None,
            };
            write(&config, &event);
        };

        send(EventKind::Fault);
        drop(open_reader(&config.admin).unwrap());
        send(EventKind::Fault);

        let reader = BufReader::new(open_reader(&config.admin).unwrap());
        for kind in [EventKind::Backup, EventKind::Stop, EventKind::Master] {
            send(kind);
        }
        let lines: Vec<_> = reader.lines().take(2).map(Result::unwrap).collect();
        assert_eq!(
            lines,
            ["(a/b) Entering BACKUP STATE", "(a/b) Entering MASTER STATE"]
        );
    }
}
