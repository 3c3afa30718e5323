#![allow(
    unsafe_code,
    reason = "mlock and the controls of glibc's allocator have no safe wrapper"
)]
//! Locks the process's memory, and returns freed memory to the kernel.
//!
//! glibc keeps freed memory for reuse. After a large configuration has been parsed, that is
//! several times the memory in use. With another C library, nothing is returned.
//!
//! Transparent huge pages would undo that. Where they are set to `always`, khugepaged fills every
//! 2 MiB of a heap or a stack in which a single page is in use.

use rustix::mm::{MlockAllFlags, mlock, mlockall};
use rustix::process::{Resource, getrlimit};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io, ptr, thread};

/// Whether [`lock`] has succeeded, so that [`release_unused`] must lock the heap again.
static IS_LOCKED: AtomicBool = AtomicBool::new(false);

/// Keeps each page in memory from its first use. A failure is only logged.
pub fn lock() {
    // Under a limit, locking would make later allocations fail.
    if getrlimit(Resource::Memlock).current.is_some() {
        return;
    }

    match mlockall(MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT) {
        Ok(()) => IS_LOCKED.store(true, Ordering::Relaxed),
        Err(error) => tracing::warn!(%error, "cannot lock memory"),
    }
}

/// Reads the program and its libraries into the page cache, and keeps them there for all processes
/// that run them. Needs `CAP_IPC_LOCK` or a sufficient `RLIMIT_MEMLOCK`. A failure is only logged.
///
/// The code of a failover first runs during that failover, when the disk may have stalled. A thread
/// of its own does the reading, because that can take seconds.
pub fn lock_code() {
    let report = |error: io::Error| {
        tracing::warn!(
            %error,
            "cannot lock the program in memory; grant CAP_IPC_LOCK or raise LimitMEMLOCK"
        );
    };
    let result = thread::Builder::new()
        .name("lock-code".to_owned())
        .spawn(move || lock_mapped_files().unwrap_or_else(report));
    if let Err(error) = result {
        report(error);
    }
}

fn lock_mapped_files() -> io::Result<()> {
    let maps = fs::read_to_string("/proc/self/maps")?;
    for range in maps.lines().filter_map(parse_file_mapping) {
        // SAFETY: the call changes only the attributes of the range, and fails if that is no longer
        // mapped.
        unsafe { mlock(ptr::without_provenance_mut(range.start), range.len()) }?;
    }

    Ok(())
}

/// The addresses in a line of `/proc/PID/maps`, if it describes a readable part of a file.
fn parse_file_mapping(line: &str) -> Option<Range<usize>> {
    let fields: Vec<_> = line.split_whitespace().collect();
    let [addresses, permissions, _offset, _device, inode, ..] = fields[..] else {
        return None;
    };
    if !permissions.starts_with('r') || inode == "0" {
        return None;
    }

    let (start, end) = addresses.split_once('-')?;
    let parse = |address| usize::from_str_radix(address, 16).ok();
    Some(parse(start)?..parse(end)?)
}

/// Disables transparent huge pages for the whole process. A failure only costs memory.
///
/// Child processes inherit the setting, so a process that starts scripts must not call this.
/// [`release_unused`] disables huge pages for the main thread's heap in any process.
pub fn disable_huge_pages() {
    rustix::thread::disable_transparent_huge_pages(true).ok();
}

/// The assignment of threads to the allocator's arenas, each of which has a lock.
#[derive(Clone, Copy, Debug)]
pub enum Arenas {
    /// All threads use one arena, which needs the least memory.
    Shared,
    /// Each thread has its own arena, so a real-time thread never waits for another to allocate.
    PerThread,
}

/// Sets the parameters of the allocator. Call it before starting a thread.
#[cfg_attr(
    not(target_env = "gnu"),
    expect(unused_variables, reason = "only glibc has parameters")
)]
pub fn configure_allocator(arenas: Arenas) {
    #[cfg(target_env = "gnu")]
    glibc::configure(arenas);
}

/// Returns freed memory to the kernel. After a large configuration, this blocks for tens of
/// milliseconds. It holds the mutex of each allocator arena in turn, which briefly blocks the
/// allocations of other threads.
///
/// The kernel does not discard locked pages. After [`lock`], this therefore unlocks the main
/// thread's heap for the duration of the call, and releases only that heap. Code, stacks and the
/// heaps of other threads stay locked.
pub fn release_unused() {
    #[cfg(target_env = "gnu")]
    glibc::trim();

    if IS_LOCKED.load(Ordering::Relaxed) {
        lock();
    }
}

#[cfg(target_env = "gnu")]
mod glibc {
    use super::Arenas;
    use rustix::mm::{Advice, madvise};
    use std::ffi::{c_int, c_void};
    use std::ptr;
    use std::sync::atomic::{AtomicPtr, Ordering};

    /// The arena limit for [`Arenas::PerThread`], which exceeds the daemon's number of threads.
    /// glibc's default is 8 per CPU.
    const MAX_ARENAS: c_int = 64;
    /// The size limit for an allocation in an arena. A larger one gets its own mapping, which
    /// `free` removes even if it is locked. glibc's default grows with use, up to 32 MiB.
    const MAX_ARENA_ALLOCATION_BYTES: c_int = 512 << 10;
    /// The free memory at the end of an arena above which the arena shrinks. glibc's default grows
    /// with use, up to 64 MiB.
    const MAX_SPARE_BYTES: c_int = 1 << 20;

    /// The first page of the main thread's arena, which ends at the program break.
    static HEAP_START: AtomicPtr<c_void> = AtomicPtr::new(ptr::null_mut());

    /// Sets the allocator's parameters, and records where the main thread's heap starts.
    pub fn configure(arenas: Arenas) {
        let max_arenas = match arenas {
            Arenas::Shared => 1,
            Arenas::PerThread => MAX_ARENAS,
        };
        for (parameter, value) in [
            (libc::M_ARENA_MAX, max_arenas),
            (libc::M_MMAP_THRESHOLD, MAX_ARENA_ALLOCATION_BYTES),
            (libc::M_TRIM_THRESHOLD, MAX_SPARE_BYTES),
        ] {
            // SAFETY: the call takes no pointers, and rejects an invalid value.
            unsafe { libc::mallopt(parameter, value) };
        }

        // SAFETY: the call takes no pointers. With one thread, the total size of the arenas is that
        // of the main one.
        let size = usize::try_from(unsafe { libc::mallinfo() }.arena).unwrap_or_default();
        let start = program_break().wrapping_byte_sub(size);

        // `madvise` needs an aligned address.
        let first_page = start.wrapping_byte_sub(start.addr() % page_size());
        HEAP_START.store(first_page, Ordering::Relaxed);
    }

    /// Unlocks the main thread's heap and returns free pages to the kernel. The heap stays
    /// unlocked, and gets no more huge pages.
    pub fn trim() {
        let start = HEAP_START.load(Ordering::Relaxed);
        if !start.is_null() {
            let length = program_break().addr().saturating_sub(start.addr());
            // SAFETY: the calls change only the attributes of the range, not its contents.
            unsafe {
                libc::munlock(start, length);
                madvise(start, length, Advice::LinuxNoHugepage).ok();
            }
        }

        // SAFETY: the call takes no pointers. It locks one arena at a time, and discards only free
        // pages.
        unsafe { libc::malloc_trim(0) };
    }

    fn page_size() -> usize {
        // SAFETY: the call takes no pointers.
        usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(1)
    }

    /// Returns the current end of the main thread's heap.
    fn program_break() -> *mut c_void {
        // SAFETY: an increment of 0 changes nothing.
        unsafe { libc::sbrk(0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn all_code_is_resident_and_locked_as_root() {
        lock_mapped_files().unwrap();

        let smaps = fs::read_to_string("/proc/self/smaps").unwrap();
        let (_, code) = smaps.split_once(" r-xp ").unwrap();
        let field = |name| {
            let line = code.lines().find_map(|line| line.strip_prefix(name));
            line.unwrap().trim()
        };
        assert_eq!(field("Rss:"), field("Size:"));
        assert!(field("VmFlags:").split(' ').any(|flag| flag == "lo"));
    }

    #[test]
    fn only_readable_parts_of_files_are_locked() {
        let lines = [
            "5500-9000 r-xp 00002000 fd:01 1837 /usr/bin/hamesh (deleted)",
            "9000-a000 ---p 00005000 fd:01 1837 /usr/bin/hamesh",
            "a000-c000 rw-p 00000000 00:00 0 [heap]",
        ];
        let ranges = lines.map(parse_file_mapping);
        assert_eq!(ranges, [Some(0x5500..0x9000), None, None]);
    }
}
