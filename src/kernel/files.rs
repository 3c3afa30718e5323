//! File operations that stay safe across crashes and beside other users.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Replaces a file atomically and durably. The new file has the permission bits `mode`. The error names the file.
pub fn write_atomically(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let temporary = path.with_file_name(format!(".{name}.hamesh-tmp"));
    let write = || -> io::Result<()> {
        // A temporary file left by a crash would keep its old permissions.
        if let Err(error) = fs::remove_file(&temporary)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(error);
        }
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        // The parent of a bare file name is "", which cannot be opened.
        File::open(Path::new(".").join(path.parent().unwrap_or(path)))?.sync_all()
    };
    write().map_err(|error| io::Error::new(error.kind(), format!("cannot write {}: {error}", path.display())))
}

/// Opens a file for reading. Fails with `InvalidInput` unless it is a regular file.
pub fn open_regular(path: &Path) -> io::Result<File> {
    if !path.metadata()?.is_file() {
        return Err(io::Error::new(ErrorKind::InvalidInput, "not a regular file"));
    }
    // The flags protect against a FIFO or terminal that replaces the file after the check.
    File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn atomic_write_keeps_files_with_similar_names() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["cluster.new", "cluster.toml", "cluster.toml.new", "cluster.toml.tmp"];
        names.iter().for_each(|name| fs::write(dir.path().join(name), "old").unwrap());
        write_atomically(&dir.path().join("cluster.toml"), b"new", 0o600).unwrap();
        assert_eq!(names.map(|name| fs::read_to_string(dir.path().join(name)).unwrap()), ["old", "new", "old", "old"]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), names.len());
    }
}
