//! Reads the file of `--secret-file`, and judges whether a cluster may adopt its secret.

use crate::cli::exit::Failure;
use anyhow::Context;
use hamesh_config::{Disk, FileSource};
use hamesh_mesh::join::secret::ClusterSecret;
use hamesh_model::text::quote_path;
use nix::unistd::Uid;
use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// A secret, and what is wrong with its file.
pub struct SecretFile {
    pub secret: ClusterSecret,
    /// Each has its cause and the next step.
    defects: Vec<String>,
}

impl SecretFile {
    /// Makes the file private if root can, and prints a warning for each remaining defect. A cluster
    /// may already use the secret, and its hosts must remain replaceable.
    pub fn read(path: &Path) -> anyhow::Result<Self> {
        let name = quote_path(path);
        let text = Disk
            .read_to_string(path)
            .with_context(|| format!("cannot read {name}"))?;
        let secret = ClusterSecret::parse(&text).with_context(|| format!("cannot use {name}"))?;

        let mut defects = Vec::new();
        if !ClusterSecret::is_well_formed(&text) {
            defects.push(format!(
                "{name} may be an error page, a template or a placeholder: a secret is hexadecimal or \
                 base64, and with an underscore it has both upper and lower case. Check how it was written, or create a secret with `openssl rand -hex 32`"
            ));
        } else if Disk.is_exposed(path) && make_private(path).is_ok() {
            eprintln!("made {name} private, because the secret lets its readers join the cluster");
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

/// Removes the permissions of other users from a regular file of root, if root runs this process.
///
/// The target of a symbolic link may be shared with other programs, and stays as it is.
fn make_private(path: &Path) -> io::Result<()> {
    let file = File::options()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
        .open(path)?;

    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.uid() != 0 || !Uid::effective().is_root() {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    file.set_permissions(Permissions::from_mode(metadata.mode() & libc::S_IRWXU))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::symlink;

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
    fn only_root_makes_a_readable_file_adoptable() {
        for mode in [0o644, 0o640, 0o604] {
            let needs_chmod =
                refusal(&read(SECRET, mode)).is_some_and(|it| it.contains("chmod 600"));
            assert_eq!(needs_chmod, !Uid::effective().is_root());
        }
    }

    #[test]
    fn target_of_a_link_and_a_placeholder_keep_their_mode() {
        let placeholder = read("REPLACE_WITH_THE_OUTPUT_OF_OPENSSL_RAND", 0o644);
        assert!(refusal(&placeholder).unwrap().contains("chmod 600"));

        let directory = tempfile::tempdir().unwrap();
        let [target, link] = ["target", "link"].map(|name| directory.path().join(name));
        fs::write(&target, SECRET).unwrap();
        fs::set_permissions(&target, Permissions::from_mode(0o644)).unwrap();
        symlink(&target, &link).unwrap();

        let linked = SecretFile::read(&link).unwrap();
        assert!(refusal(&linked).unwrap().contains("chmod 600"));
    }

    #[test]
    fn error_page_is_neither_adoptable_nor_quoted() {
        let file = read(r#"{"errors":["missing client token"]}"#, 0o600);
        let message = refusal(&file).unwrap();
        assert!(message.contains("error page") && !message.contains("missing client"));
    }
}
