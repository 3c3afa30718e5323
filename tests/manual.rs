//! Validates the relative links of all Markdown files, the manual's table of contents and its codes,
//! and the configuration examples in `README.md`, `deploy/docs/` and `deploy/examples/`.
//!
//! The packages install `deploy/` without `deploy/package/`, so a page in that part may link only
//! to files in it.
//!
//! Every fenced `toml` and `keepalived` block must load without errors:
//!
//! - A `toml` block whose first line is `# hamesh.toml` or `# cluster.toml` is a complete file. The
//!   name may include a directory.
//! - Any other `toml` block is a fragment, merged into the last complete `toml` block above it on
//!   the same page. Tables merge recursively and other values are replaced. Fragments do not affect
//!   each other.
//! - A `keepalived` block is a complete `keepalived.conf`.
//!
//! In `toml` blocks, paths ending in `.toml`, `.conf`, `.pass` (VRRP password), `.key` (HMAC key)
//! or `.pem` (TLS certificate or key) are redirected to fixtures, so the result does not depend on
//! the files of the host.

use anyhow::{Context, Result, bail, ensure};
use hamesh_node::cluster::history::{EventCode, EventKind};
use hamesh_node::problem::ProblemCode;
use regex::Regex;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Component, Path, PathBuf};
use tempfile::TempDir;
use toml::{Table, Value};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// Has a directory with a `README.md` and a `cluster.toml` for each recipe.
const RECIPES: &str = "deploy/examples";
const MANUAL: &str = "deploy/docs";
/// The entries at the top of the repository that can contain Markdown.
const SOURCES: &[&str] = &[
    "README.md",
    ".github",
    "deploy",
    "fencing",
    "gossip",
    "raft",
    "src",
    "tests",
];

/// The node that loads `cluster.toml` and `keepalived.conf` examples.
const NODE_FIXTURE: &str = r#"
[node]
name = "lb1"
listen = "198.18.0.1:7112"
interface = "eth0"
keepalived_id = "lb1"
"#;

const KEEPALIVED_FIXTURE: &str = "
vrrp_instance fixture {
    interface eth0
    virtual_router_id 1
    virtual_ipaddress {
        198.18.0.2/24
    }
}
";

#[test]
fn configuration_examples_are_valid() -> Result<()> {
    let loader = ExampleLoader::new()?;
    let pages = read_pages(&["README.md", MANUAL, RECIPES])?;
    assert!(
        pages
            .iter()
            .flat_map(|page| &page.blocks)
            .any(|block| block.language == "toml"),
        "no examples found"
    );
    let failures: Vec<_> = pages
        .iter()
        .flat_map(|page| loader.check_page(page))
        .collect();
    assert!(
        failures.is_empty(),
        "invalid examples:\n\n{}",
        failures.join("\n\n")
    );
    Ok(())
}

#[test]
fn relative_links_resolve() -> Result<()> {
    let mut failures = Vec::new();
    for page in read_pages(SOURCES)? {
        failures.extend(check_links(&page)?);
    }
    assert!(
        failures.is_empty(),
        "broken links:\n{}",
        failures.join("\n")
    );
    Ok(())
}

#[test]
fn security_table_names_existing_tests() -> Result<()> {
    let page = fs::read_to_string(Path::new(ROOT).join("tests/README.md"))?;
    let mut sections = page.split("\n## ");
    let table = sections.find(|section| section.starts_with("Security"));
    let table = table.context("no table of tests")?;

    let mut code = String::new();
    for path in find_files(&["src", "tests"], |path| has_extension(path, "rs"))? {
        code += &fs::read_to_string(path)?;
    }
    for name in Regex::new(r"`(\w+_\w+)`")?.captures_iter(table) {
        assert!(code.contains(&name[1]), "there is no test {}", &name[1]);
    }
    Ok(())
}

#[test]
fn problems_are_listed_under_their_severity() -> Result<()> {
    let page = fs::read_to_string(Path::new(ROOT).join(MANUAL).join("reference/status.md"))?;

    let mut listed = BTreeSet::new();
    for section in page.split("\n### ").skip(1) {
        let (severity, text) = section.split_once('\n').context("an empty section")?;
        for row in text.lines().filter(|line| line.starts_with("| `")) {
            let first_cell = row.split('|').nth(1).unwrap_or_default();
            listed.extend(list_codes(first_cell).map(|code| (code, severity.to_lowercase())));
        }
    }

    let declared = ProblemCode::KNOWN.iter();
    let declared = declared.map(|code| (code.to_string(), code.usual_severity().to_string()));
    assert_eq!(listed, declared.collect());
    Ok(())
}

#[test]
fn events_are_listed_under_their_kind() -> Result<()> {
    let page = fs::read_to_string(Path::new(ROOT).join(MANUAL).join("reference/events.md"))?;
    let (_, table) = page.split_once("| Kind | Codes |").context("no table")?;

    let mut listed = BTreeSet::new();
    for row in table.lines().skip(2).take_while(|line| !line.is_empty()) {
        let mut names = list_codes(row);
        let kind = names.next().context("a row without a kind")?;
        listed.extend(names.map(|code| (code, kind.clone())));
    }

    // The page gives a rule for the events of problems, and for their ends.
    let declared = EventCode::KNOWN
        .iter()
        .filter(|code| code.kind() != EventKind::Problem)
        .map(|code| (code.to_string(), code.kind().to_string()))
        .filter(|(code, _)| !code.ends_with("_resolved"));
    assert_eq!(listed, declared.collect());
    Ok(())
}

/// The parts of `text` that stand between backticks.
fn list_codes(text: &str) -> impl Iterator<Item = String> {
    text.split('`').skip(1).step_by(2).map(str::to_owned)
}

#[test]
fn summary_lists_every_page() -> Result<()> {
    let manual = Path::new(ROOT).join(MANUAL);
    let deploy = Path::new(ROOT).join("deploy");
    let summary = Page::read(&manual.join("SUMMARY.md"))?;

    let mut missing = Vec::new();
    for page in read_pages(&[MANUAL, RECIPES])? {
        let link = match page.path.strip_prefix(&manual) {
            Ok(path) => path.display().to_string(),
            Err(_) => format!("../{}", page.path.strip_prefix(&deploy)?.display()),
        };
        if page.path != summary.path && !summary.links_to(&link) {
            missing.push(link);
        }
    }

    assert!(missing.is_empty(), "SUMMARY.md omits {missing:?}");
    Ok(())
}

#[test]
fn links_to_unpackaged_files_are_reported() -> Result<()> {
    let text = "[packaged](../hamesh.toml)
[outside](../../README.md)
[not packaged](../package)
[leaves and returns](../../deploy/hamesh.toml)
";
    let packaged = Page::parse(&Path::new(ROOT).join(MANUAL).join("page.md"), text)?;
    let failures = check_links(&packaged)?;
    let lines: Vec<_> = failures
        .iter()
        .filter_map(|failure| failure.split(':').nth(1))
        .collect();
    assert_eq!(lines, ["2", "3", "4"], "{failures:#?}");

    let unpackaged = Page::parse(&Path::new(ROOT).join("deploy/package/page.md"), text)?;
    let failures = check_links(&unpackaged)?;
    assert!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

#[test]
fn recipes_are_valid_and_match_their_pages() -> Result<()> {
    let loader = ExampleLoader::new()?;
    let index = Page::read(&Path::new(ROOT).join(RECIPES).join("README.md"))?;
    for recipe in fs::read_dir(Path::new(ROOT).join(RECIPES))? {
        let recipe = recipe?;
        if recipe.path().is_dir() {
            let name = recipe.file_name().display().to_string();
            assert!(
                index.links_to(&format!("{name}/README.md")),
                "the index does not link to {name}"
            );
            check_recipe(&loader, &recipe.path()).with_context(|| format!("recipe {name}"))?;
        }
    }
    Ok(())
}

/// Checks that `cluster.toml` loads, that the page shows it unchanged if at all, and that the page
/// links to every file. A recipe without that file lets `hamesh join` generate it.
fn check_recipe(loader: &ExampleLoader, directory: &Path) -> Result<()> {
    let page = Page::read(&directory.join("README.md"))?;
    let cluster = fs::read_to_string(directory.join("cluster.toml")).unwrap_or_default();
    loader.load_file(FileKind::Cluster, &cluster)?;
    for block in page
        .blocks
        .iter()
        .filter(|block| FileKind::from_comment(&block.text).is_some())
    {
        // A block's lines have lost their indentation.
        ensure!(
            block.text.lines().eq(cluster.lines().map(str::trim_start)),
            "{}: differs from cluster.toml",
            page.location(block.line)
        );
    }
    for file in fs::read_dir(directory)? {
        let file = file?;
        let name = file.file_name().display().to_string();
        ensure!(
            file.path().is_dir() || name == "README.md" || page.links_to(&name),
            "the page does not link to {name}"
        );
    }
    Ok(())
}

#[test]
fn invalid_examples_and_links_are_reported_by_line() -> Result<()> {
    let text = "# Title
```toml
lease.ttl = '1s' # no complete example above
```
```toml
# cluster.toml
[lease]
profile = 'dedicated'
```
```toml
lease.ttl = '1s' # conflicts with the profile
```
```keepalived
unknown_keyword
```
[valid](#title)
[missing anchor](#missing)
[missing file](missing.md)
";
    let page = Page::parse(Path::new("page.md"), text)?;
    let failures = [ExampleLoader::new()?.check_page(&page), check_links(&page)?].concat();
    let lines: Vec<_> = failures
        .iter()
        .filter_map(|failure| failure.split(':').nth(1))
        .collect();
    assert_eq!(lines, ["2", "10", "13", "17", "18"], "{failures:#?}");
    Ok(())
}

/// Reads the Markdown files at or below `paths`, which are relative to the repository.
fn read_pages(paths: &[&str]) -> Result<Vec<Page>> {
    let files = find_files(paths, is_markdown)?;
    files.iter().map(|path| Page::read(path)).collect()
}

/// Lists the wanted files at or below `paths`, in order.
fn find_files(paths: &[&str], is_wanted: fn(&Path) -> bool) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut pending: Vec<PathBuf> = paths
        .iter()
        .map(|path| Path::new(ROOT).join(path))
        .collect();
    while let Some(path) = pending.pop() {
        // A crate outside the workspace can have its own build directory.
        if path.ends_with("target") {
            continue;
        }

        if path.is_dir() {
            for entry in fs::read_dir(&path)? {
                pending.push(entry?.path());
            }
        } else if is_wanted(&path) {
            files.push(path);
        }
    }
    files.sort();
    Ok(files)
}

fn is_markdown(path: &Path) -> bool {
    has_extension(path, "md")
}

fn has_extension(path: &Path, wanted: &str) -> bool {
    path.extension()
        .is_some_and(|extension| extension == wanted)
}

struct Page {
    path: PathBuf,
    blocks: Vec<CodeBlock>,
    /// The lines outside code blocks, with their numbers.
    prose: Vec<(usize, String)>,
}

struct CodeBlock {
    /// The line number of the opening fence.
    line: usize,
    language: String,
    text: String,
}

impl Page {
    fn read(path: &Path) -> Result<Self> {
        let text =
            fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        Self::parse(path, &text)
    }

    fn parse(path: &Path, text: &str) -> Result<Self> {
        let mut page = Self {
            path: path.to_owned(),
            blocks: Vec::new(),
            prose: Vec::new(),
        };
        // Code blocks can be nested in lists and block quotes.
        let mut lines = (1_usize..).zip(
            text.lines()
                .map(|line| line.trim_start_matches([' ', '\t', '>'])),
        );
        while let Some((number, line)) = lines.next() {
            if !line.starts_with("```") && !line.starts_with("~~~") {
                page.prose.push((number, line.to_owned()));
                continue;
            }
            let info = line.trim_start_matches(['`', '~']);
            let fence = &line[..line.len() - info.len()];
            let language = info
                .trim()
                .split([' ', ','])
                .next()
                .unwrap_or_default()
                .to_lowercase();
            let mut text = String::new();
            loop {
                match lines.next() {
                    Some((_, line)) if line.trim_end() == fence => break,
                    Some((_, line)) => text.extend([line, "\n"]),
                    None => bail!("{}: unclosed code block", page.location(number)),
                }
            }
            page.blocks.push(CodeBlock {
                line: number,
                language,
                text,
            });
        }
        Ok(page)
    }

    fn location(&self, line: usize) -> String {
        format!(
            "{}:{line}",
            self.path.strip_prefix(ROOT).unwrap_or(&self.path).display()
        )
    }

    fn links_to(&self, target: &str) -> bool {
        self.prose
            .iter()
            .any(|(_, line)| line.contains(&format!("]({target})")))
    }

    /// The anchors that GitHub generates for the headings. Repeated headings get the suffixes `-1`,
    /// `-2` and so on.
    fn anchors(&self) -> BTreeSet<String> {
        let mut anchors = BTreeSet::new();
        for (_, line) in &self.prose {
            let Some(heading) = line.trim_start_matches('#').strip_prefix(' ') else {
                continue;
            };
            let mut slug = heading.trim().to_lowercase().replace(' ', "-");
            slug.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
            let mut anchor = slug.clone();
            let mut repeats = 0;
            while !anchors.insert(anchor) {
                repeats += 1;
                anchor = format!("{slug}-{repeats}");
            }
        }
        anchors
    }
}

#[derive(Clone, Copy)]
enum FileKind {
    Node,
    Cluster,
    Keepalived,
}

impl FileKind {
    /// Reads the file name comment of a `toml` block. Returns `None` for a fragment.
    fn from_comment(text: &str) -> Option<Self> {
        let path = text
            .lines()
            .next()?
            .strip_prefix("# ")?
            .split([' ', ':', ','])
            .next()?;
        match path.rsplit('/').next()? {
            "hamesh.toml" => Some(Self::Node),
            "cluster.toml" => Some(Self::Cluster),
            _ => None,
        }
    }
}

struct ExampleLoader {
    directory: TempDir,
    file_reference: Regex,
}

impl ExampleLoader {
    fn new() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let tls = rcgen::generate_simple_self_signed(["example.org".to_owned()])?;
        let pem = [tls.cert.pem(), tls.signing_key.serialize_pem()].concat();
        for (name, contents) in [
            ("fixture.toml", "[lease]\n"),
            ("fixture.conf", KEEPALIVED_FIXTURE),
            ("fixture.pass", "secret"),
            ("fixture.key", "0123456789abcdef0123456789abcdef"),
            ("fixture.pem", pem.as_str()),
        ] {
            fs::write(directory.path().join(name), contents)?;
        }
        Ok(Self {
            directory,
            file_reference: Regex::new(r#""[^"\s]+\.(toml|conf|pass|key|pem)""#)?,
        })
    }

    /// Returns one message per invalid example.
    fn check_page(&self, page: &Page) -> Vec<String> {
        let mut failures = Vec::new();
        let mut base = None;
        for block in &page.blocks {
            let result = match (block.language.as_str(), FileKind::from_comment(&block.text)) {
                ("toml", Some(kind)) => {
                    base = Some((kind, block.text.as_str()));
                    self.load_file(kind, &block.text)
                }
                ("toml", None) => self.load_fragment(base, &block.text),
                ("keepalived", _) => self.load_file(FileKind::Keepalived, &block.text),
                _ => continue,
            };
            if let Err(error) = result {
                failures.push(format!("{}: {error:#}", page.location(block.line)));
            }
        }
        failures
    }

    fn load_fragment(&self, base: Option<(FileKind, &str)>, fragment: &str) -> Result<()> {
        let (kind, base) = base
            .context("no complete example above; start with `# hamesh.toml` or `# cluster.toml`")?;
        let mut table: Table = base.parse()?;
        merge_tables(&mut table, fragment.parse()?);
        self.load_file(kind, &toml::to_string(&table)?)
    }

    fn load_file(&self, kind: FileKind, text: &str) -> Result<()> {
        let directory = self.directory.path();
        let redirected = self
            .file_reference
            .replace_all(text, r#""fixture.$1""#)
            .into_owned();
        let node = match kind {
            FileKind::Node => redirected,
            FileKind::Cluster => {
                fs::write(directory.join("cluster.toml"), redirected)?;
                format!("{NODE_FIXTURE}cluster = 'cluster.toml'\n")
            }
            FileKind::Keepalived => {
                fs::write(directory.join("keepalived.conf"), text)?;
                format!("{NODE_FIXTURE}keepalived_config = 'keepalived.conf'\n")
            }
        };
        let path = directory.join("hamesh.toml");
        fs::write(&path, node)?;
        // Other warnings depend on the host, for example on whether a script exists.
        let warnings = hamesh_config::load(&path)?.warnings;
        match warnings
            .iter()
            .find(|warning| warning.message.ends_with("the line is ignored"))
        {
            Some(warning) => bail!("{warning}"),
            None => Ok(()),
        }
    }
}

fn merge_tables(base: &mut Table, fragment: Table) {
    for (key, value) in fragment {
        match (base.get_mut(&key), value) {
            (Some(Value::Table(existing)), Value::Table(table)) => merge_tables(existing, table),
            (_, value) => {
                base.insert(key, value);
            }
        }
    }
}

/// Returns one message per broken inline link, image or link definition.
fn check_links(page: &Page) -> Result<Vec<String>> {
    // The first alternative consumes code spans, which can contain text that resembles a link.
    let link = Regex::new(r"`[^`]*`|\]\(([^)\s]+)|^\[[^\]^]+\]:\s+(\S+)")?;
    let mut failures = Vec::new();
    for (number, line) in &page.prose {
        for target in link
            .captures_iter(line)
            .filter_map(|captures| captures.get(1).or(captures.get(2)))
        {
            if let Err(error) = resolve_link(page, target.as_str()) {
                failures.push(format!(
                    "{}: {}: {error:#}",
                    page.location(*number),
                    target.as_str()
                ));
            }
        }
    }
    Ok(failures)
}

fn resolve_link(page: &Page, target: &str) -> Result<()> {
    if target.contains("://") || target.starts_with("mailto:") {
        return Ok(());
    }
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    if file.is_empty() {
        ensure!(page.anchors().contains(anchor), "no such heading");
        return Ok(());
    }
    let path = page
        .path
        .parent()
        .context("page has no directory")?
        .join(file);
    ensure!(path.exists(), "no such file");
    ensure_link_works_in_package(&page.path, Path::new(file))?;
    if !anchor.is_empty() && is_markdown(&path) {
        ensure!(
            Page::read(&path)?.anchors().contains(anchor),
            "no such heading"
        );
    }
    Ok(())
}

/// Fails if the packages install `page`, and the relative path `link` leaves the installed files.
fn ensure_link_works_in_package(page: &Path, link: &Path) -> Result<()> {
    let Ok(page) = page.strip_prefix(Path::new(ROOT).join("deploy")) else {
        return Ok(());
    };
    if page.starts_with("package") {
        return Ok(());
    }

    let mut target = page.parent().context("page has no directory")?.to_owned();
    for component in link.components() {
        match component {
            Component::CurDir => {}
            Component::Normal(name) => target.push(name),
            Component::ParentDir => {
                let is_inside = target.pop();
                ensure!(is_inside, "the packages contain only deploy/");
            }
            Component::RootDir | Component::Prefix(_) => bail!("the path is absolute"),
        }
    }

    ensure!(
        !target.starts_with("package"),
        "the packages omit deploy/package/"
    );
    Ok(())
}
