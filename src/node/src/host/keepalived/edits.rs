//! Finds edits of keepalived's files that hamesh no longer reads.

use super::options::Keepalived;
use hamesh_config::{Config, keepalived_files};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Makes `keepalived.service` control hamesh. The name sorts last, so that the drop-in overrides
/// those of the site.
pub const STAND_IN_DROP_IN: &str = "/etc/systemd/system/keepalived.service.d/zz-hamesh.conf";
/// The next step after [`find_ignored_edit`] has found a file.
pub const IGNORED_EDIT_ADVICE: &str = "Make the change with `hamesh config apply`. If it is not \
    needed, run `touch /etc/hamesh/cluster.toml` there";

/// Finds an edit of keepalived's files that has no effect, although `keepalived.service` controls
/// hamesh. Blocks on the disk.
///
/// After `hamesh config merge`, a node reads only `node_file` and its `cluster.toml`. An edit counts
/// while it is newer than both, so repeating the change in `cluster.toml` settles it.
pub fn find_ignored_edit(node_file: &Path, config: &Config) -> Option<PathBuf> {
    if config.uses_keepalived_conf || !Path::new(STAND_IN_DROP_IN).exists() {
        return None;
    }

    let cluster_file = &config.cluster_file.as_ref()?.path;
    let last_change = change_time(node_file).max(change_time(cluster_file))?;
    Keepalived::of_unit().find_file_newer_than(last_change)
}

impl Keepalived {
    /// Returns the configuration file, or a file that it includes, if that was written after `time`.
    fn find_file_newer_than(&self, time: SystemTime) -> Option<PathBuf> {
        keepalived_files(&self.config_file, self.config_id.as_deref())
            .into_iter()
            .find(|file| change_time(file).is_some_and(|changed| changed > time))
    }
}

/// The file's ctime. Unlike its modification time, `cp -p` and `rsync -t` cannot set that back.
fn change_time(path: &Path) -> Option<SystemTime> {
    let metadata = path.metadata().ok()?;
    let seconds = metadata.ctime().try_into().ok()?;
    let nanoseconds = metadata.ctime_nsec().try_into().ok()?;
    Some(SystemTime::UNIX_EPOCH + Duration::new(seconds, nanoseconds))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn edit_is_found_in_the_file_and_its_includes_but_not_in_scripts() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let keepalived = Keepalived {
            config_file: path("k.conf"),
            ..Keepalived::default()
        };
        fs::write(path("k.conf"), "include *.vrrp").unwrap();
        let merged = change_time(&path("k.conf")).unwrap();

        // The kernel's clock for files advances in ticks.
        let write_after_merge = |name, text| {
            while change_time(&path(name)) <= Some(merged) {
                fs::write(path(name), text).unwrap();
            }
            let file = fs::File::open(path(name)).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        };

        write_after_merge("check.sh", "");
        assert_eq!(keepalived.find_file_newer_than(merged), None);

        for (name, text) in [("web.vrrp", ""), ("k.conf", "include *.vrrp")] {
            write_after_merge(name, text);
            assert_eq!(keepalived.find_file_newer_than(merged), Some(path(name)));
        }
    }
}
