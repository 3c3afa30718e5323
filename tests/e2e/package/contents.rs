//! The files in the Debian package and in the OCI image.

use super::fixture::{build_package, cached_deb, run};
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, ensure};
use hamesh_lab::container::Lan;
use hamesh_lab::{LAN_NIC, VIP};
use regex::Regex;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "package::deb_is_complete_and_passes_lintian",
            deb_is_complete_and_passes_lintian,
        )
        .full()
        .needs_root()
        .needs(&["dh", "lintian"]),
        TestCase::new(
            "package::installed_documents_have_no_dead_link",
            installed_documents_have_no_dead_link,
        )
        .full()
        .needs_root()
        .needs(&["dh"]),
        TestCase::new("package::image_serves_a_vip", image_serves_a_vip)
            .full()
            .needs_root()
            .needs(&["umoci"]),
    ]
}

fn deb_is_complete_and_passes_lintian(dir: &Path) -> Result<()> {
    let deb = cached_deb(dir)?;
    print!(
        "{}",
        run(Command::new("lintian")
            .args(["--allow-root", "--fail-on", "error"])
            .arg(&deb))?
    );
    ensure_contains(
        &run(Command::new("dpkg-deb")
            .arg("--field")
            .arg(&deb)
            .arg("Depends"))?,
        &["libc6 (>= "],
    )?;

    let root = extract_deb(dir)?;
    let bash = |script: &str| {
        run(Command::new("bash")
            .args(["-ec", script])
            .current_dir(root.join("usr")))
    };
    ensure_contains(&bash("file bin/hamesh")?, &[", stripped"])?;
    bash("bin/hamesh demo --help")?;
    let page = bash("MANWIDTH=100 man --local-file share/man/man1/hamesh-vip-move.1.gz")?;
    ensure_contains(
        &page,
        &[
            "--to <NODE>",
            "EXAMPLES\n       hamesh vip move web --to lb2\n",
        ],
    )?;
    let completions = bash(
        "source share/bash-completion/completions/hamesh
         COMP_WORDS=(hamesh node un) COMP_CWORD=2; _hamesh hamesh un node; echo -n ${COMPREPLY[@]}",
    )?;
    ensure!(
        completions == "undrain",
        "`hamesh node un` is completed with: {completions}"
    );
    ensure_contains(
        &bash("zcat share/doc/hamesh/third-party-licenses.gz")?,
        &["= tokio v", "Tokio Contributors"],
    )?;
    bash(
        "test -s share/zsh/vendor-completions/_hamesh; test -s share/fish/vendor_completions.d/hamesh.fish",
    )?;
    bash("test -s share/man/man5/hamesh.toml.5.gz; test -s share/man/man5/cluster.toml.5.gz")?;
    bash("ls share/hamesh/schema/*.json")?;
    bash(concat!(
        "diff -r --exclude=package --exclude=build --exclude=book.toml",
        " --exclude=copyright --exclude='*.gz' '",
        env!("CARGO_MANIFEST_DIR"),
        "/deploy' share/doc/hamesh"
    ))
    .map(drop)
}

/// Returns the directory with the files of the package.
fn extract_deb(dir: &Path) -> Result<PathBuf> {
    let root = dir.join("root");
    run(Command::new("dpkg-deb")
        .arg("--extract")
        .args([&cached_deb(dir)?, &root]))?;
    Ok(root)
}

/// `tests/manual.rs` checks the anchors. It cannot detect a target that the package omits or
/// compresses.
fn installed_documents_have_no_dead_link(dir: &Path) -> Result<()> {
    let documents = extract_deb(dir)?.join("usr/share/doc/hamesh");
    let pages = run(Command::new("find").arg(documents).args(["-name", "*.md"]))?;
    // The target ends before an anchor. URLs contain a colon, and do not match.
    let relative_link = Regex::new(r"\]\(([^():# ]+)[)#]")?;

    let mut checked = 0;
    let mut dead = Vec::new();
    for page in pages.lines().map(Path::new) {
        for link in relative_link.captures_iter(&fs::read_to_string(page)?) {
            checked += 1;
            if !page.with_file_name(&link[1]).exists() {
                dead.push(format!("{}: {}", page.display(), &link[1]));
            }
        }
    }

    ensure!(checked > 0, "the package has no page with a link");
    ensure!(dead.is_empty(), "dead links:\n{}", dead.join("\n"));
    Ok(())
}

/// Runs the image's command with nothing but the image's files, the documented capabilities and a
/// read-only /proc.
fn image_serves_a_vip(dir: &Path) -> Result<()> {
    let archive = build_package("oci", &dir.join("oci"))?;
    let unpack = concat!(
        "mkdir layout; tar -C layout -xf \"$0\"; umoci unpack --image layout:localhost/hamesh:",
        env!("CARGO_PKG_VERSION"),
        " bundle"
    );
    run(Command::new("sh")
        .args(["-ec", unpack])
        .arg(archive)
        .current_dir(dir))?;
    let spec: serde_json::Value =
        serde_json::from_slice(&fs::read(dir.join("bundle/config.json"))?)?;
    let command: Vec<String> = serde_json::from_value(spec["process"]["args"].clone())?;
    let root = dir.join("bundle/rootfs");
    let node = "[node]\nname = 'client'\nlisten = '127.0.0.1:7112'\ncluster = 'cluster.toml'\n";
    fs::write(root.join("etc/hamesh/hamesh.toml"), node)?;
    let vip = format!(
        "[vip.web]\ninterface = '{LAN_NIC}'\nvrid = 51\naddresses = ['{VIP}/24']\npriority = 100\n"
    );
    fs::write(root.join("etc/hamesh/cluster.toml"), vip)?;

    // The mounts exist only in the mount namespace of this process.
    let script = format!(
        "cd '{}'; mkdir proc dev sys; mount -t proc proc proc; mount -o remount,bind,ro proc
         mount --bind /dev dev; mount -t sysfs -r sysfs sys
         chroot . {} init --config /etc/hamesh/hamesh.toml
         exec setpriv --bounding-set=-all,+net_admin,+net_raw,+sys_chroot chroot . {}",
        root.display(),
        command.first().context("the image has no entry point")?,
        command.join(" ")
    );
    let lan = Lan::new(dir)?;
    lan.client()
        .bash("echo 1 >/proc/sys/net/ipv4/conf/all/promote_secondaries")?;
    let _daemon = lan.client().start(
        "hamesh",
        Path::new("sh"),
        &["-ec", &script].map(OsString::from),
        &[],
    )?;
    lan.wait_owner("client")
}
