//! Entry points that turn configuration files into a [`Config`].
//!
//! Loading starts at `hamesh.toml`, which names a `cluster.toml`, a `keepalived.conf` or both.
//! These are parsed and merged into one raw configuration. The values for this node are then
//! selected from it, and the result is validated.

use super::diagnostic::{ConfigErrors, Diagnostic, ParseContext, Span, Spanned};
use super::keepalived;
use super::raw::{RawConfig, RawNode};
use super::schema::{AdminConfig, ClusterFile, Config, NodeConfig};
use super::select_node::select_node;
use super::source::{Disk, FileSource, MemoryFiles, SourceFile};
use super::toml;
use super::validate::{validate, validate_node, validate_power_fencing};
use hamesh_model::digest::digest_of;
use hamesh_state::command::Role;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The parsed configuration of all nodes, including the contents of the key and certificate files
/// that it refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterConfig {
    raw: RawConfig,
    file: Option<ClusterFile>,
    /// Warnings from the parser. Validation warnings depend on the node.
    warnings: Vec<Diagnostic>,
}

impl ClusterConfig {
    /// Parses the `cluster.toml` at `path`. Fails on errors that do not depend on the node.
    pub fn parse(files: impl FileSource + 'static, path: &Path) -> Result<Self, ConfigErrors> {
        let cx = ParseContext::new(files);
        let mut cluster = cx
            .open(path)
            .map(|file| Self::from_file(&file, &cx))
            .unwrap_or_default();
        cluster.warnings = cx.diagnostics();

        validate(select_node(cluster.raw.clone(), None, &cx), None, &[], &cx);
        cx.finish(|_| Some(cluster))
    }

    /// Parses the text of a `cluster.toml` that refers to no other files. Performs no I/O.
    pub fn from_toml(text: &str) -> Result<Self, ConfigErrors> {
        let path = Path::new("cluster.toml");
        Self::parse(MemoryFiles::from_iter([(path, text)]), path)
    }

    /// Returns the configuration of `node`, with default `[admin]` settings. Performs no I/O.
    ///
    /// Fails on errors that are specific to the node, such as a rack weight that moves its priority
    /// out of range.
    pub fn resolve(&self, node: &NodeConfig) -> Result<Config, ConfigErrors> {
        let cx = ParseContext::new(MemoryFiles::default());
        // The node was not read from a file, so diagnostics have no line to point to.
        let span = Span::whole_file(&Arc::new(SourceFile::decode(Path::new("hamesh.toml"), &[])));
        let listen: Vec<_> = node.address.listen().map(|at| span.attach(at)).collect();

        self.clone()
            .into_config(Some(node.clone()), AdminConfig::default(), &listen, cx)
    }

    fn from_file(file: &Arc<SourceFile>, cx: &ParseContext) -> Self {
        let cluster_file = ClusterFile {
            path: file.path.clone(),
            text: Some(file.text.clone()),
        };
        Self {
            raw: toml::parse_cluster(file, cx),
            file: Some(cluster_file),
            warnings: Vec::new(),
        }
    }

    /// Selects the values for `node`, validates them and builds the final configuration.
    ///
    /// `node` is `None` if `[node]` is incomplete. Validation still runs, to find other errors.
    fn into_config(
        self,
        node: Option<NodeConfig>,
        admin: AdminConfig,
        listen: &[Spanned<SocketAddr>],
        cx: ParseContext,
    ) -> Result<Config, ConfigErrors> {
        for warning in self.warnings {
            cx.report(warning);
        }

        let net_namespace = self.raw.net_namespace.clone();
        let router_id = self.raw.router_id.clone();
        let dynamic_interfaces = self.raw.dynamic_interfaces;
        let role = node.as_ref().map(|node| node.role);
        let raw = select_node(self.raw, node.as_ref(), &cx);
        let validated = validate(raw, role, listen, &cx);
        let included = cx.included();

        cx.finish(|warnings| {
            Some(Config {
                admin,
                net_namespace,
                router_id,
                dynamic_interfaces,
                cluster_file: self.file,
                included,
                warnings,
                ..validated.into_config(node?)
            })
        })
    }
}

/// Loads the `hamesh.toml` at `path` and the files that it refers to. [`Loader`] has more options.
pub fn load(path: &Path) -> Result<Config, ConfigErrors> {
    Loader::new(path).load()
}

/// Loads a `hamesh.toml` and the files that it refers to.
///
/// By default, all files are read from disk and must exist.
#[must_use]
pub struct Loader<'a> {
    path: &'a Path,
    draft: Option<&'a str>,
    cluster_source: ClusterSource<'a>,
    cx: ParseContext,
}

impl<'a> Loader<'a> {
    /// Creates a loader for the `hamesh.toml` at `path`.
    pub fn new(path: &'a Path) -> Self {
        Self {
            path,
            draft: None,
            cluster_source: ClusterSource::File,
            cx: ParseContext::new(Disk),
        }
    }

    /// Reads from `files` instead of the disk.
    pub fn files(mut self, files: impl FileSource + 'static) -> Self {
        self.cx.files = Box::new(files);
        self
    }

    /// Uses `text` for a `hamesh.toml` that has not been written yet.
    pub fn draft(mut self, text: &'a str) -> Self {
        self.draft = Some(text);
        self
    }

    /// Accepts a missing `cluster.toml`, which a joining node is about to receive.
    pub fn allow_missing_cluster_file(self) -> Self {
        self.cluster_source(ClusterSource::OptionalFile)
    }

    /// Uses `text` for `cluster.toml`, whatever that file contains.
    pub fn draft_cluster_file(self, text: &'a str) -> Self {
        self.cluster_source(ClusterSource::Text(text))
    }

    /// Selects the origin of the text of `cluster.toml`.
    pub(super) fn cluster_source(mut self, source: ClusterSource<'a>) -> Self {
        self.cluster_source = source;
        self
    }

    /// Also reads the scripts of a `keepalived.conf`, and warns about those that need the real
    /// keepalived.
    ///
    /// The scan only gives advice, so the daemon and the supervisor skip it.
    pub fn scan_scripts(mut self) -> Self {
        self.cx.scans_scripts = true;
        self
    }

    /// Parses and validates the files. Fails with the errors of all of them.
    pub fn load(self) -> Result<Config, ConfigErrors> {
        let cx = self.cx;
        let file = match self.draft {
            Some(text) => Some(Arc::new(SourceFile::decode(self.path, text.as_bytes()))),
            None => cx.open(self.path),
        };
        let Some(node) = file.and_then(|file| toml::parse_node(&file, &cx)) else {
            return cx.finish(|_| None);
        };

        validate_node(&node, &cx);
        let cluster = load_cluster(&node, self.cluster_source, &cx);

        validate_power_fencing(&node, &cx);
        let power_fencing = node
            .power_fencing
            .map(|raw| toml::load_power_fencing(raw, &cx));
        let admin = toml::load_credentials(node.admin, &cx);

        let config = cluster.into_config(node.config, admin, &node.listen, cx)?;
        Ok(Config {
            power_fencing,
            uses_keepalived_conf: node.keepalived_config.is_some(),
            ..config
        })
    }
}

/// Loads only `hamesh.toml`, so that the CLI can reach the daemon even if other files are invalid.
///
/// The token and the certificate of the API are not read.
pub fn load_node_settings(path: &Path) -> Result<(NodeConfig, AdminConfig), ConfigErrors> {
    let cx = ParseContext::new(Disk);
    let node = cx.open(path).and_then(|file| toml::parse_node(&file, &cx));

    cx.finish(|_| {
        let node = node?;
        Some((node.config?, node.admin.config))
    })
}

/// Finds the `cluster.toml` in the `hamesh.toml` at `path`, and reads no other file. Returns `None`
/// for a witness, and for a node without one.
pub fn locate_cluster_file(
    files: impl FileSource + 'static,
    path: &Path,
) -> Result<Option<PathBuf>, ConfigErrors> {
    let cx = ParseContext::new(files);
    let node = cx.open(path).and_then(|file| toml::parse_node(&file, &cx));

    cx.finish(|_| {
        let node = node?;
        let cluster = node.cluster.filter(|_| node.role == Role::Director);
        Some(cluster.map(|path| path.value))
    })
}

/// Returns the path at which a witness stores a revision that replaces its `cluster.toml`.
/// `replaced` is the text of that `cluster.toml`.
///
/// A witness may write only to its data directory, so it loads this copy instead, if it exists. The
/// name contains a digest of `replaced`, so a later edit of `cluster.toml` takes precedence.
pub fn witness_copy(node: &NodeConfig, replaced: &str) -> PathBuf {
    let digest = digest_of(replaced).abbreviated();
    node.data_dir.join(format!("cluster-{digest}.toml"))
}

/// The origin of the text of `cluster.toml`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClusterSource<'a> {
    /// The file on disk, which must exist.
    File,
    /// The file on disk, which may be missing.
    OptionalFile,
    /// This text, whatever the file contains.
    Text(&'a str),
    /// The file on disk, or the [`witness_copy`] that replaces it. Only for the daemon, which has
    /// written that copy.
    FileOrCopy,
}

/// Returns the `cluster.toml` that `source` selects. The result always has the given `path`, so
/// that relative paths in the text refer to its directory.
fn read_cluster(
    path: &Path,
    node: Option<&NodeConfig>,
    source: ClusterSource<'_>,
    cx: &ParseContext,
) -> io::Result<Arc<SourceFile>> {
    if let ClusterSource::Text(text) = source {
        return Ok(Arc::new(SourceFile::decode(path, text.as_bytes())));
    }

    let file = cx.read(path)?;
    if source == ClusterSource::FileOrCopy
        && let Some(node) = node.filter(|node| node.role == Role::Witness)
        && let Ok(copy) = cx.files.read(&witness_copy(node, &file.text))
    {
        return Ok(Arc::new(SourceFile::decode(path, &copy)));
    }

    Ok(file)
}

/// Parses and merges the `cluster.toml` and the `keepalived.conf` that `node` refers to.
fn load_cluster(node: &RawNode, source: ClusterSource<'_>, cx: &ParseContext) -> ClusterConfig {
    let report_unreadable = |path: &Spanned<PathBuf>, error: io::Error| {
        let message = format!("cannot read {}: {error}", path.value.display());
        cx.error(&path.span, message);
    };

    let mut cluster = ClusterConfig::default();
    if let Some(path) = &node.cluster {
        match read_cluster(&path.value, node.config.as_ref(), source, cx) {
            Ok(file) => cluster = ClusterConfig::from_file(&file, cx),
            Err(error)
                if source == ClusterSource::OptionalFile && error.kind() == ErrorKind::NotFound =>
            {
                cluster.file = Some(ClusterFile {
                    path: path.value.clone(),
                    text: None,
                });
            }
            Err(error) => report_unreadable(path, error),
        }
    }

    if let Some(path) = &node.keepalived_config {
        let config_id = node.keepalived_id.as_deref();
        match cx.read(&path.value) {
            Ok(file) => {
                let raw = keepalived::parse(&file, config_id, cx);
                cluster.raw.merge(raw, &path.span, cx);
            }
            Err(error) => report_unreadable(path, error),
        }
    }

    cluster.raw.lease = cluster.raw.lease.or(node.lease);
    cluster
}
