//! Reads the file of `--secret-file`, and judges whether a cluster may adopt its secret.

use super::exit::Failure;
use anyhow::Context;
use hamesh_config::{Disk, FileSource};
use hamesh_mesh::join::secret::ClusterSecret;
use hamesh_model::text::quote_path;
use std::path::Path;

/// A secret, and what is wrong with its file.
pub struct SecretFile {
    pub secret: ClusterSecret,
    /// Each has its cause and the next step.
    defects: Vec<String>,
}

impl SecretFile {
    /// Prints a warning for each defect. A cluster may already use the secret, and its hosts must
    /// remain replaceable.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let name = quote_path(path);
        let text = Disk
            .read_to_string(path)
            .with_context(|| format!("cannot read {name}"))?;
        let secret = ClusterSecret::parse(&text).with_context(|| format!("cannot use {name}"))?;

        let mut defects = Vec::new();
        if !ClusterSecret::is_well_formed(&text) {
            defects.push(format!(
                "{name} is neither hexadecimal nor base64, and may be an error page or a template. \
                 Check how it was written, or create a secret with `openssl rand -hex 32`"
            ));
        }
        if Disk.is_exposed(path) {
            defects.push(format!(
                "other users can read {name}, and join the cluster with it. Run `chmod 600 {name}`"
            ));
        }

        for defect in &defects {
            eprintln!("warning: {defect}");
        }
        Ok(Self { secret, defects })
    }

    /// Fails if the file has a defect. This precedes the founding of a cluster, and a change of a
    /// member's secret.
    pub fn ensure_adoptable(&self) -> Result<(), Failure> {
        if self.defects.is_empty() {
            return Ok(());
        }

        Err(Failure::refused(format!(
            "the secret was not adopted: {}",
            self.defects.join("\n")
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    const SECRET: &str = "5d0c1a7e9b3f4c62a8e07d915f2b6c34";

    fn read(contents: impl AsRef<[u8]>, mode: u32) -> SecretFile {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        fs::write(&path, contents).unwrap();
        fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
        SecretFile::read(&path).unwrap()
    }

    fn refusal(file: &SecretFile) -> Option<String> {
        file.ensure_adoptable().err().map(Failure::into_message)
    }

    #[test]
    fn file_from_another_editor_has_the_same_secret() {
        let line = format!("\u{feff}{SECRET}\r\n");
        let utf16: Vec<_> = line.encode_utf16().flat_map(u16::to_le_bytes).collect();

        for contents in [line.into_bytes(), utf16] {
            let file = read(contents, 0o600);
            assert_eq!(refusal(&file), None);
            assert_eq!(file.secret.id(), read(SECRET, 0o400).secret.id());
        }
    }

    #[test]
    fn file_that_other_users_can_read_is_not_adoptable() {
        for mode in [0o644, 0o640, 0o604] {
            assert!(refusal(&read(SECRET, mode)).unwrap().contains("chmod 600"));
        }
    }

    #[test]
    fn error_page_is_neither_adoptable_nor_quoted() {
        let file = read(r#"{"errors":["missing client token"]}"#, 0o600);
        let message = refusal(&file).unwrap();
        assert!(message.contains("error page") && !message.contains("missing client"));
    }
}
