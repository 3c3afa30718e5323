//! Stores the history as one JSON record per line.
//!
//! New events are appended. Evicted events stay in the file until it has grown enough to be
//! rewritten from the log in memory.

use super::event::Event;
use super::handle::History;
use super::log::{EventLog, Record};
use hamesh_kernel::files::replace_file;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const FILE_NAME: &str = "events.jsonl";
/// The file is rewritten when its lines exceed twice the retained events by this number.
const COMPACTION_SLACK: usize = 1000;

/// The file in the data directory. All methods block.
pub(super) struct HistoryFile {
    path: PathBuf,
    /// The open file. `None` if it may be missing or damaged, so that the next write replaces it.
    appendable: Option<File>,
    /// The number of records in the file, including those that the log has evicted.
    lines: usize,
    /// The sequence number of the newest event in the file.
    last_sequence: u64,
}

impl HistoryFile {
    /// Reads the history from `directory`.
    ///
    /// Lines that a crash has damaged are skipped, and an unreadable file counts as empty.
    pub(super) fn load(directory: &Path) -> (Self, EventLog) {
        let path = directory.join(FILE_NAME);
        let mut file = Self {
            path,
            appendable: None,
            lines: 0,
            last_sequence: 0,
        };

        let log = file.read().unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(
                    path = %file.path.display(),
                    %error,
                    "cannot read the event history; starting a new one"
                );
            }
            EventLog::default()
        });

        file.last_sequence = log.last_sequence();
        (file, log)
    }

    /// Parses the file, and keeps it open for appending if every line is intact.
    fn read(&mut self) -> io::Result<EventLog> {
        let file = OpenOptions::new()
            .read(true)
            .append(true)
            .open(&self.path)?;

        let (records, is_intact) = read_records(&file)?;
        self.lines = records.len();
        self.appendable = is_intact.then_some(file);
        Ok(EventLog::restore(records))
    }

    /// Writes the events that arrived since the last call.
    ///
    /// They survive a power loss only after [`Self::sync`].
    pub(super) fn save(&mut self, history: &History) -> io::Result<()> {
        let retained = history.read_log(EventLog::len);
        if self.lines > 2 * retained + COMPACTION_SLACK {
            self.appendable = None;
        }

        // A failed write leaves `None`, so that the next call replaces the file.
        let records;
        let file = match self.appendable.take() {
            Some(file) => {
                records = records_after(history, self.last_sequence);
                write_records(&file, &records)?;
                self.lines += records.len();
                file
            }
            None => {
                records = records_after(history, 0);
                self.lines = records.len();
                replace_file(&self.path, 0o600, |file| write_records(file, &records))?
            }
        };
        self.appendable = Some(file);

        if let Some(last) = records.last() {
            self.last_sequence = last.event.sequence;
        }
        Ok(())
    }

    /// Flushes the appended events to disk.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.appendable.as_ref().map_or(Ok(()), File::sync_data)
    }
}

/// Reads the events that a daemon has stored in its data `directory`, and skips damaged lines.
pub fn read_stored_events(directory: &Path) -> io::Result<Vec<Arc<Event>>> {
    let (records, _) = read_records(&File::open(directory.join(FILE_NAME))?)?;
    Ok(records.into_iter().map(|record| record.event).collect())
}

/// Returns the valid records of `file`, and whether all its lines are valid and complete.
fn read_records(file: &File) -> io::Result<(Vec<Record>, bool)> {
    let mut reader = BufReader::new(file);
    let mut line = Vec::new();
    let mut records = Vec::new();
    let mut is_intact = true;
    while reader.read_until(b'\n', &mut line)? > 0 {
        match serde_json::from_slice(&line) {
            Ok(record) => records.push(record),
            Err(_) => is_intact = false,
        }
        is_intact &= line.ends_with(b"\n");
        line.clear();
    }

    Ok((records, is_intact))
}

/// Copies the records with a sequence number above `sequence`, so that no write holds the lock.
fn records_after(history: &History, sequence: u64) -> Vec<Record> {
    history.read_log(|log| log.after(sequence).cloned().collect())
}

fn write_records(file: &File, records: &[Record]) -> io::Result<()> {
    let mut writer = BufWriter::new(file);
    for record in records {
        serde_json::to_writer(&mut writer, record)?;
        writer.write_all(b"\n")?;
    }

    writer.flush()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::history::EventCode;
    use crate::cluster::history::event::{EventFilter, NewEvent};
    use crate::problem::Severity;
    use hamesh_state::command::NodeId;
    use std::fs;

    fn open(directory: &Path, incarnation: u64) -> (HistoryFile, History) {
        let (file, log) = HistoryFile::load(directory);
        (file, History::new(NodeId(1), "lb1", incarnation, log))
    }

    fn record(history: &History, message: &str) {
        history.record(NewEvent::new(
            EventCode::ServerUp,
            Severity::Info,
            "web",
            message,
        ));
    }

    fn messages(history: &History) -> Vec<String> {
        history
            .query(&EventFilter::default())
            .iter()
            .map(|event| event.message.clone())
            .collect()
    }

    #[test]
    fn file_cut_at_any_byte_keeps_its_complete_lines_and_accepts_more() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, history) = open(dir.path(), 1);
        for message in ["first", "second"] {
            record(&history, message);
            file.save(&history).unwrap();
        }
        let bytes = fs::read(&file.path).unwrap();
        let first_line = bytes.iter().position(|byte| *byte == b'\n').unwrap();
        for length in (0..=bytes.len())
            .rev()
            .step_by(7)
            .chain([first_line, bytes.len() - 1])
        {
            fs::write(&file.path, &bytes[..length]).unwrap();
            let (mut file, history) = open(dir.path(), 2);
            record(&history, "third");
            file.save(&history).unwrap();
            let kept = usize::from(length >= first_line) + usize::from(length >= bytes.len() - 1);
            assert_eq!(
                messages(&open(dir.path(), 3).1),
                [&["first", "second"][..kept], &["third"]].concat()
            );
        }
    }

    #[test]
    fn file_stays_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let (mut file, history) = open(dir.path(), 1);
        for batch in 0..20 {
            for number in 0..500 {
                record(&history, &format!("{batch}.{number}"));
            }
            file.save(&history).unwrap();
            assert!(fs::read_to_string(&file.path).unwrap().lines().count() <= 3500);
        }
        assert_eq!(messages(&open(dir.path(), 2).1), messages(&history));
    }

    #[test]
    fn failed_write_is_repeated_with_the_next_save() {
        let dir = tempfile::tempdir().unwrap();
        let missing = dir.path().join("missing");
        let (mut file, history) = open(&missing, 1);
        record(&history, "first");
        file.save(&history).unwrap_err();
        fs::create_dir(&missing).unwrap();
        file.save(&history).unwrap();
        assert_eq!(messages(&open(&missing, 2).1), ["first"]);
    }
}
