//! Checks the module structure that `src/README.md` describes. Test modules are exempt.
#![cfg(test)]

use regex::Regex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

/// A module path relative to the crate root.
type Module = Vec<String>;
type ImportGraph = BTreeMap<Module, BTreeSet<Module>>;

fn read_crate(directory: &str) -> BTreeMap<Module, String> {
    read_modules(&Path::new(env!("CARGO_MANIFEST_DIR")).join(directory), &[])
}

fn read_modules(directory: &Path, parent: &[String]) -> BTreeMap<Module, String> {
    let mut sources = BTreeMap::new();
    for path in fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        let name = path.file_stem().unwrap().to_str().unwrap();
        let mut module = parent.to_vec();
        module.extend((!["mod", "lib"].contains(&name)).then(|| name.to_owned()));
        if name.ends_with("tests") || ["testing", "main"].contains(&name) {
            continue;
        } else if path.is_dir() {
            sources.extend(read_modules(&path, &module));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            sources.insert(module, text.split("mod tests {").next().unwrap().to_owned());
        }
    }
    sources
}

/// Returns the paths with at least two segments, after expanding `a::{b, c}`.
fn paths<'a>(tokens: impl Iterator<Item = &'a str>) -> Vec<Vec<&'a str>> {
    let (mut found, mut prefixes, mut path) = (Vec::new(), Vec::new(), Vec::new());
    let mut previous = "";
    for token in tokens {
        match token {
            "::" => {}
            "{" if previous == "::" => prefixes.push(std::mem::take(&mut path)),
            "}" => drop(prefixes.pop()),
            "," => {}
            _ => {
                if previous != "::" {
                    path = prefixes.last().cloned().unwrap_or_default();
                }
                path.push(token);
            }
        }
        if path.len() > 1 && token != "::" {
            // Only the complete path counts, not its prefixes.
            found.pop_if(|last: &mut Vec<_>| path.starts_with(last));
            found.push(path.clone());
        }
        previous = token;
    }
    found
}

fn import_graph(directory: &str) -> ImportGraph {
    let sources = read_crate(directory);
    let token = Regex::new(r#"//.*|pub\(in .*?\)|'\\?"'|"(?s:\\.|[^"\\])*"|::|\w+|\S"#).unwrap();
    let resolve = |importer: &Module, path: Vec<&str>| {
        let mut module = importer.clone();
        for segment in path {
            match segment {
                "crate" => module.clear(),
                "super" => drop(module.pop()),
                "self" => {}
                name => module.push(name.to_owned()),
            }
        }
        while !sources.contains_key(&module) && module.pop().is_some() {}
        (module != *importer).then_some(module)
    };
    let imports = sources.iter().map(|(module, text)| {
        let paths = paths(token.find_iter(text).map(|token| token.as_str()));
        (
            module.clone(),
            paths
                .into_iter()
                .filter_map(|path| resolve(module, path))
                .collect(),
        )
    });
    imports.collect()
}

/// The modules that import themselves indirectly.
fn modules_in_cycles(graph: &ImportGraph) -> Vec<String> {
    let reaches_itself = |start: &&Module| {
        let (mut reached, mut pending) = (BTreeSet::new(), vec![*start]);
        while let Some(module) = pending.pop() {
            pending.extend(
                graph[module]
                    .iter()
                    .filter(|import| reached.insert(*import)),
            );
        }
        reached.contains(start)
    };
    graph
        .keys()
        .filter(reaches_itself)
        .map(|module| module.join("::"))
        .collect()
}

/// The source directories of the crates that must neither perform I/O nor read a clock.
const CORE: [&str; 5] = [
    "raft/state/src",
    "fencing/src",
    "src/model/src",
    "src/vrrp/src",
    "src/director/src",
];
/// The source directories of the other product crates.
const SHELL: [&str; 12] = [
    "raft/src",
    "gossip/src",
    "fencing/gate/src",
    "src/trust/src",
    "src/config/src",
    "src/kernel/src",
    "src/mesh/src",
    "src/balancer/src",
    "src/node/src",
    "src/admin/src",
    "src/process/src",
    "src/hamesh",
];

#[test]
fn files_have_no_import_cycles() {
    for directory in CORE.into_iter().chain(SHELL) {
        let cycles = modules_in_cycles(&import_graph(directory));
        assert!(cycles.is_empty(), "{directory}: {cycles:?}");
    }
}

/// Cargo orders the crates, but not the modules within one.
#[test]
fn modules_import_only_the_rows_below_them_in_the_readme() {
    let readme = include_str!("../src/README.md");
    for directory in [
        "src/hamesh",
        "src/process/src",
        "src/admin/src",
        "src/node/src",
    ] {
        let (_, table) = readme.split_once(&format!("### `{directory}`")).unwrap();
        // A group's own files have the row of the group.
        let row = |module: &[String]| {
            let find = |path: &[String]| table.find(&format!("\n| `{}` |", path.join("/")));
            let row = module
                .get(..2)
                .and_then(find)
                .or_else(|| find(&module[..1]));
            row.unwrap_or_else(|| panic!("{directory}: {} is not in the table", module.join("/")))
        };

        for (module, imports) in import_graph(directory) {
            for imported in imports.iter().filter(|imported| !imported.is_empty()) {
                assert!(
                    module.is_empty() || row(imported) >= row(&module),
                    "{directory}: {} imports {}",
                    module.join("::"),
                    imported.join("::")
                );
            }
        }
    }
}

/// Cargo keeps other libraries out of these crates, but not the standard library.
#[test]
fn core_uses_no_io_of_the_standard_library() {
    let io = r"Instant::now|SystemTime::now|std::(fs|env|thread|process)\b|UdpSocket|TcpStream";
    let io = Regex::new(io).unwrap();

    for directory in CORE {
        for (module, text) in read_crate(directory) {
            assert_eq!(io.find(&text), None, "{directory}: {module:?}");
        }
    }
}

#[test]
fn simulator_depends_on_no_runtime_or_transport() {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--package=hamesh-sim", "--prefix=none"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    let tree = String::from_utf8(output.stdout).unwrap();
    let depends_on = |name| {
        tree.lines()
            .any(|line| line.split(' ').next() == Some(name))
    };
    assert!(depends_on("hamesh-director"), "{tree}");
    for name in ["tokio", "quinn", "openraft", "redb", "netlink-sys"] {
        assert!(!depends_on(name), "the simulator depends on {name}");
    }
}
