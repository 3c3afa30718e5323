//! Checks the module structure that `src/README.md` describes. Test modules are exempt.
#![cfg(test)]

use regex::Regex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// A module path relative to the crate root.
type Module = Vec<String>;
type ImportGraph = BTreeMap<Module, BTreeSet<Module>>;

fn read_modules(directory: &Path, parent: &[String], sources: &mut BTreeMap<Module, String>) {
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
            read_modules(&path, &module, sources);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).unwrap();
            sources.insert(module, text.split("mod tests {").next().unwrap().to_owned());
        }
    }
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
    let mut sources = BTreeMap::new();
    read_modules(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join(directory),
        &[],
        &mut sources,
    );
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

#[test]
fn files_have_no_import_cycles() {
    let cycles = ["src", "fencing/src", "raft/src", "gossip/src"]
        .map(|directory| modules_in_cycles(&import_graph(directory)));
    assert!(cycles.iter().all(Vec::is_empty), "{cycles:?}");
}

#[test]
fn modules_import_only_earlier_rows_of_the_readme() {
    let table = include_str!("../src/README.md")
        .split("## Modules")
        .nth(1)
        .unwrap();
    let row = |name: &str| {
        table
            .find(&format!("\n| `{name}` |"))
            .unwrap_or_else(|| panic!("{name} is not in the table"))
    };
    for (module, imports) in import_graph("src")
        .iter()
        .filter(|(module, _)| !module.is_empty())
    {
        for imported in imports.iter().filter_map(|import| import.first()) {
            assert!(
                row(imported) <= row(&module[0]),
                "{} imports {imported}",
                module.join("::")
            );
        }
    }
}

#[test]
fn director_performs_no_io() {
    let mut sources = BTreeMap::new();
    read_modules(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("src/director"),
        &[],
        &mut sources,
    );
    let io =
        Regex::new(r"tokio|Instant::now|SystemTime|std::(fs|io|env|thread|process)\b").unwrap();
    for (module, text) in sources {
        assert_eq!(io.find(&text), None, "{module:?}");
    }
}
