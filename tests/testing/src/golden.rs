//! The files in `tests/formats/golden`. See tests/formats/README.md.

use std::path::{Path, PathBuf};
use std::{env, fs};

/// Names a directory in which the tests create the golden files that it lacks.
const WRITE_VARIABLE: &str = "HAMESH_WRITE_GOLDEN";

/// The directory of the golden files.
pub fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../formats/golden")
}

/// Returns the contents of the golden file `name`, which are empty if it is missing.
///
/// If `HAMESH_WRITE_GOLDEN` is set, a missing file is first created with `actual`.
pub fn read(name: &str, actual: &[u8]) -> Vec<u8> {
    if let Some(destination) = env::var_os(WRITE_VARIABLE) {
        let path = Path::new(&destination).join(name);
        if !path.exists() {
            fs::write(path, actual).expect("the directory is writable");
        }
    }

    fs::read(directory().join(name)).unwrap_or_default()
}

/// [`read`] for a text file.
pub fn read_text(name: &str, actual: &str) -> String {
    String::from_utf8(read(name, actual.as_bytes())).expect("the file is text")
}
