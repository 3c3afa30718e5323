//! The resources that a program uses, summed over a process and its running descendants.

use super::host::Process;
use super::sys;
use anyhow::{Context, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The bits of an entry in `/proc/PID/pagemap` for a page that is resident and belongs to a file
/// (proc_pid_pagemap(5)).
const RESIDENT_FILE_PAGE: u64 = 1 << 63 | 1 << 61;

/// The memory of a program, in bytes. Shared libraries and kernel memory are excluded.
#[derive(Clone, Copy, Debug)]
pub struct Memory {
    /// The resident heaps and stacks (`RssAnon`) of all processes.
    pub anonymous: u64,
    /// The resident pages of the executable. A page that several processes map counts once.
    pub binary: u64,
}

impl Memory {
    /// The sum of both parts.
    #[must_use]
    pub fn total(self) -> u64 {
        self.anonymous + self.binary
    }

    /// The sum of both parts, in MiB.
    #[must_use]
    pub fn total_mib(self) -> f64 {
        mib(self.total())
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "{:.1} MiB anonymous + {:.1} MiB binary",
            mib(self.anonymous),
            mib(self.binary)
        )
    }
}

/// Converts bytes to MiB.
#[must_use]
pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

/// The counters of one thread since its start.
#[derive(Clone, Debug)]
pub struct ThreadUsage {
    /// The thread's name, cut to 15 bytes by the kernel.
    pub name: String,
    /// The number of times that the thread has blocked (voluntary context switches).
    pub wakeups: u64,
    /// User and system time.
    pub cpu_time: Duration,
}

impl Process {
    /// The user and system time from the scheduler's nanosecond counters. It includes threads that
    /// have exited, but not child processes that have exited.
    #[must_use]
    pub fn cpu_time(&self) -> Duration {
        self.process_tree()
            .into_iter()
            .filter_map(|id| sys::process_cpu_time(id).ok())
            .sum()
    }

    /// The program's memory. Descendants that run another executable, such as scripts, are
    /// excluded.
    ///
    /// # Errors
    /// The process has exited.
    pub fn memory(&self) -> Result<Memory> {
        let binary = executable(self.id()).context("the process has exited")?;
        let (mut anonymous, mut pages) = (0, BTreeSet::new());
        for id in self
            .process_tree()
            .into_iter()
            .filter(|id| executable(*id).as_ref() == Some(&binary))
        {
            // A descendant can exit at any time.
            anonymous += status_field(&format!("/proc/{id}"), "RssAnon:").unwrap_or_default() << 10;
            pages.extend(resident_pages(id, &binary).unwrap_or_default());
        }
        Ok(Memory {
            anonymous,
            binary: pages.len() as u64 * sys::page_size(),
        })
    }

    /// The resident memory of all processes in bytes, including libraries and shared memory. A page
    /// that several processes map counts once.
    #[must_use]
    pub fn memory_with_libraries(&self) -> u64 {
        let mut anonymous = 0;
        let mut pages = BTreeMap::<PathBuf, BTreeSet<u64>>::new();
        for id in self.process_tree() {
            // A descendant can exit at any time.
            anonymous += status_field(&format!("/proc/{id}"), "RssAnon:").unwrap_or_default() << 10;
            for file in mapped_files(id) {
                let resident = resident_pages(id, &file).unwrap_or_default();
                pages.entry(file).or_default().extend(resident);
            }
        }

        let page_count: usize = pages.values().map(BTreeSet::len).sum();
        anonymous + page_count as u64 * sys::page_size()
    }

    /// Whether a process has its main heap locked in memory, according to `VmFlags` in
    /// proc_pid_smaps(5).
    #[must_use]
    pub fn has_locked_heap(&self) -> bool {
        let is_locked = |mapping: &str| has_vm_flag(mapping, "lo");
        self.process_tree().into_iter().any(|id| {
            let smaps = fs::read_to_string(format!("/proc/{id}/smaps")).unwrap_or_default();
            smaps.contains("[heap]") && smaps.split("[heap]").skip(1).all(is_locked)
        })
    }

    /// Whether the first process of the tree has the code of its executable locked in memory.
    #[must_use]
    pub fn has_locked_code(&self) -> bool {
        let smaps = fs::read_to_string(format!("/proc/{}/smaps", self.id())).unwrap_or_default();
        let code = smaps.split(" r-xp ").nth(1);
        code.is_some_and(|mapping| has_vm_flag(mapping, "lo"))
    }

    /// Whether transparent huge pages are permitted at the start of any process's main heap.
    #[must_use]
    pub fn heap_permits_huge_pages(&self) -> bool {
        self.process_tree().into_iter().any(|id| {
            let smaps = fs::read_to_string(format!("/proc/{id}/smaps")).unwrap_or_default();
            let heap = smaps.split("[heap]").nth(1);
            status_field(&format!("/proc/{id}"), "THP_enabled:") == Some(1)
                && heap.is_some_and(|mapping| !has_vm_flag(mapping, "nh"))
        })
    }

    /// The running threads, by thread ID.
    #[must_use]
    pub fn threads(&self) -> BTreeMap<u32, ThreadUsage> {
        let read = |entry: fs::DirEntry| {
            let dir = entry.path().display().to_string();
            let schedstat = fs::read_to_string(format!("{dir}/schedstat")).ok()?;
            let usage = ThreadUsage {
                name: fs::read_to_string(format!("{dir}/comm"))
                    .ok()?
                    .trim()
                    .to_owned(),
                wakeups: status_field(&dir, "voluntary_ctxt_switches:")?,
                cpu_time: Duration::from_nanos(schedstat.split(' ').next()?.parse().ok()?),
            };
            Some((entry.file_name().to_str()?.parse().ok()?, usage))
        };
        self.proc_entries("task").filter_map(read).collect()
    }

    /// The number of open file descriptors.
    #[must_use]
    pub fn descriptors(&self) -> usize {
        self.proc_entries("fd").count()
    }

    /// The entries of `/proc/PID/{dir}` of all processes.
    fn proc_entries(&self, dir: &str) -> impl Iterator<Item = fs::DirEntry> {
        let listings = self
            .process_tree()
            .into_iter()
            .flat_map(move |id| fs::read_dir(format!("/proc/{id}/{dir}")));
        listings.flatten().flatten()
    }
}

/// Whether the first `VmFlags` line in a part of `/proc/PID/smaps` has `flag`.
fn has_vm_flag(smaps: &str, flag: &str) -> bool {
    let flags = smaps.lines().find(|line| line.starts_with("VmFlags:"));
    flags.is_some_and(|flags| flags.split(' ').any(|known| known == flag))
}

fn executable(id: u32) -> Option<PathBuf> {
    fs::read_link(format!("/proc/{id}/exe")).ok()
}

/// The number after `key` in the file `status` of a process or a thread.
fn status_field(dir: &str, key: &str) -> Option<u64> {
    let text = fs::read_to_string(format!("{dir}/status")).ok()?;
    text.lines()
        .find_map(|line| line.strip_prefix(key))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}

fn mapped_files(id: u32) -> BTreeSet<PathBuf> {
    let maps = fs::read_to_string(format!("/proc/{id}/maps")).unwrap_or_default();
    maps.lines()
        .filter_map(|line| Some(line[line.find('/')?..].into()))
        .collect()
}

/// The pages of `file` that are resident in a process, as page numbers within the file.
fn resident_pages(id: u32, file: &Path) -> Option<Vec<u64>> {
    let maps = fs::read_to_string(format!("/proc/{id}/maps")).ok()?;
    let pagemap = File::open(format!("/proc/{id}/pagemap")).ok()?;
    let page_number = |hex: &str| Some(u64::from_str_radix(hex, 16).ok()? / sys::page_size());
    let file = file.to_str()?;
    let mut pages = Vec::new();
    // A line is `START-END PERMISSIONS OFFSET DEVICE INODE PATH`.
    for line in maps.lines().filter(|line| line.ends_with(file)) {
        let mut fields = line.split(['-', ' ']);
        let (start, end) = (page_number(fields.next()?)?, page_number(fields.next()?)?);
        let offset = page_number(line.split(' ').nth(2)?)?;
        let mut entries = vec![[0; 8]; usize::try_from(end - start).ok()?];
        pagemap
            .read_exact_at(entries.as_flattened_mut(), start * 8)
            .ok()?;
        let is_resident =
            |entry| u64::from_ne_bytes(entry) & RESIDENT_FILE_PAGE == RESIDENT_FILE_PAGE;
        pages.extend(
            (offset..)
                .zip(entries)
                .filter(|(_, entry)| is_resident(*entry))
                .map(|(page, _)| page),
        );
    }
    Some(pages)
}
