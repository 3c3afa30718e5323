//! A client of the QEMU Machine Protocol (QMP).

use crate::wait::{TIMEOUT, wait_for};
use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

#[derive(Debug)]
pub(super) struct Monitor(BufReader<UnixStream>);

impl Monitor {
    /// Waits until QEMU listens on `socket`.
    pub(super) fn connect(socket: &Path) -> Result<Self> {
        let stream = wait_for("QEMU's monitor", || Ok(UnixStream::connect(socket)?))?;
        stream.set_read_timeout(Some(TIMEOUT))?;

        let mut monitor = Self(BufReader::new(stream));
        monitor.execute("qmp_capabilities", json!({}))?;
        Ok(monitor)
    }

    /// Runs a command, and returns its result.
    pub(super) fn execute(&mut self, command: &str, arguments: Value) -> Result<Value> {
        let mut request = json!({ "execute": command });
        request["arguments"] = arguments;
        writeln!(self.0.get_mut(), "{request}")?;

        // The greeting and events can precede the response.
        for line in self.0.by_ref().lines() {
            let line = line.with_context(|| format!("reading QEMU's response to {command}"))?;
            let mut message: Value = serde_json::from_str(&line)?;
            if let Some(error) = message.get("error") {
                bail!("QEMU has refused {command}: {error}");
            }
            if let Some(result) = message.get_mut("return") {
                return Ok(result.take());
            }
        }
        bail!("QEMU has exited before its response to {command}")
    }

    /// Waits until the outgoing migration has the `expected` status.
    pub(super) fn wait_for_migration(&mut self, expected: &str) -> Result<()> {
        wait_for(&format!("the migration's status {expected}"), || {
            let migration = self.execute("query-migrate", json!({}))?;
            ensure!(migration["status"] == expected, "{migration}");
            Ok(())
        })
    }
}
