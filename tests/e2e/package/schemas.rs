//! The JSON Schemas and the man pages of the configuration files, as `hamesh generate` writes them.

use super::fixture::run;
use crate::harness::TestCase;
use crate::testbed::ensure_contains;
use anyhow::{Context, Result, bail, ensure};
use regex::Regex;
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const DEPLOY_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy");
/// The validator of the package `python3-jsonschema`. It also validates the schema itself.
const VALIDATOR: &str = "/usr/bin/jsonschema";
/// The configuration files, without `.toml`.
const FILES: [&str; 2] = ["hamesh", "cluster"];

pub fn cases() -> Vec<TestCase> {
    vec![
        TestCase::new(
            "package::schemas_accept_all_examples",
            schemas_accept_all_examples,
        )
        .full()
        .needs(&[VALIDATOR]),
        TestCase::new(
            "package::schemas_reject_misspelled_keys",
            schemas_reject_misspelled_keys,
        )
        .full()
        .needs(&[VALIDATOR]),
        TestCase::new(
            "package::man_pages_describe_every_key",
            man_pages_describe_every_key,
        )
        .full()
        .needs(&["man"]),
    ]
}

fn schemas_accept_all_examples(dir: &Path) -> Result<()> {
    generate(dir)?;

    let mut examples = Vec::new();
    collect_examples(Path::new(DEPLOY_DIR), &mut examples)?;
    for file in FILES {
        let of_file: Vec<_> = examples
            .iter()
            .filter(|example| example.file == file)
            .collect();
        ensure!(of_file.len() > 1, "no examples of {file}.toml were found");
        validate(dir, file, &of_file)?;
    }

    Ok(())
}

fn schemas_reject_misspelled_keys(dir: &Path) -> Result<()> {
    generate(dir)?;

    for (file, text, misspelled) in [
        (
            "hamesh",
            "node = { name = 'a', listen = 'b', rak = 'c' }",
            "'rak'",
        ),
        ("cluster", "[vips.web]", "'vips'"),
        (
            "cluster",
            "vip.web = { addresses = [], track = [{ wieght = 1 }] }",
            "'wieght'",
        ),
    ] {
        let example = Example {
            file,
            origin: text.to_owned(),
            document: toml::from_str(text)?,
        };
        let Err(error) = validate(dir, file, &[&example]) else {
            bail!("the schema accepts {text}");
        };
        ensure_contains(
            &error.to_string(),
            &[&format!("{misspelled} was unexpected")],
        )?;
    }

    Ok(())
}

fn man_pages_describe_every_key(dir: &Path) -> Result<()> {
    generate(dir)?;

    let page = read_man_page(&dir.join("man/man1/hamesh.1"))?;
    ensure_contains(
        &page,
        &["EXIT STATUS 0 Success.", "FILES /etc/hamesh/hamesh.toml"],
    )?;

    // Only the descriptions of keys are indented this far.
    let description = Regex::new(r#" {4}"description": (".*")"#)?;
    for file in FILES {
        let page = read_man_page(&dir.join(format!("man/man5/{file}.toml.5")))?;
        ensure!(!page.contains("]("), "{file}.toml(5) has a Markdown link");

        let schema = fs::read_to_string(schema_path(dir, file))?;
        ensure!(description.is_match(&schema), "no descriptions were found");
        for found in description.captures_iter(&schema) {
            let text = serde_json::from_str::<String>(&found[1])?.replace('`', "");
            ensure!(page.contains(&text), "{file}.toml(5) lacks: {text}");
        }
    }

    Ok(())
}

fn generate(dir: &Path) -> Result<()> {
    run(Command::new(env!("CARGO_BIN_EXE_hamesh"))
        .arg("generate")
        .arg(dir))
    .map(drop)
}

fn schema_path(dir: &Path, file: &str) -> PathBuf {
    dir.join(format!("hamesh/schema/{file}.schema.json"))
}

/// Returns the page as one line, without its references to the manual. Fails on roff warnings.
fn read_man_page(path: &Path) -> Result<String> {
    let output = Command::new("man")
        .args(["--warnings", "--local-file"])
        .arg(path)
        .envs([("LC_ALL", "C"), ("MANWIDTH", "1000")])
        .output()?;
    let warnings = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success() && warnings.is_empty(),
        "{}: {warnings}",
        path.display()
    );

    let page = String::from_utf8(output.stdout)?;
    let line = page.split_whitespace().collect::<Vec<_>>().join(" ");
    Ok(Regex::new(r" \([\w/-]+\.md\)")?
        .replace_all(&line, "")
        .into_owned())
}

#[derive(Clone)]
struct Example {
    /// One of [`FILES`].
    file: &'static str,
    /// Identifies the example in errors.
    origin: String,
    document: Value,
}

fn validate(dir: &Path, file: &str, examples: &[&Example]) -> Result<()> {
    let mut validator = Command::new(VALIDATOR);
    validator.args(["--output", "pretty"]);
    for (index, example) in examples.iter().enumerate() {
        let path = dir.join(format!("{file}-{index}.json"));
        println!("{}: {}", path.display(), example.origin);
        fs::write(&path, example.document.to_string())?;
        validator.arg("--instance").arg(path);
    }

    run(validator.arg(schema_path(dir, file))).map(drop)
}

/// Adds the configuration files below `directory`, and the examples in its Markdown pages.
fn collect_examples(directory: &Path, examples: &mut Vec<Example>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            collect_examples(&path, examples)?;
        } else if path.extension().is_some_and(|extension| extension == "md") {
            examples.extend(read_page_examples(&path)?);
        } else if let Some(file) = FILES
            .into_iter()
            .find(|file| path.ends_with(format!("{file}.toml")))
        {
            examples.push(Example {
                file,
                origin: path.display().to_string(),
                document: toml::from_str(&fs::read_to_string(&path)?)?,
            });
        }
    }

    Ok(())
}

/// Returns the `toml` blocks of a page. As in `tests/manual.rs`, a block without a file name in its
/// first line is merged into the last block with one.
fn read_page_examples(path: &Path) -> Result<Vec<Example>> {
    let page = fs::read_to_string(path)?;
    let mut examples = Vec::new();
    let mut base = None;

    for block in page
        .split("```")
        .filter_map(|part| part.strip_prefix("toml\n"))
    {
        let origin = path.display().to_string();
        let document = toml::from_str(block).context(origin.clone())?;
        let comment = block
            .trim_start()
            .lines()
            .next()
            .filter(|line| line.starts_with("# "));
        let is_named =
            |file: &&str| comment.is_some_and(|line| line.contains(&format!("{file}.toml")));

        if let Some(file) = FILES.into_iter().find(is_named) {
            base = Some(Example {
                file,
                origin,
                document,
            });
            examples.extend(base.clone());
        } else if let Some(mut example) = base.clone() {
            merge(&mut example.document, document);
            examples.push(example);
        }
    }

    Ok(examples)
}

fn merge(base: &mut Value, fragment: Value) {
    match (base, fragment) {
        (base @ Value::Object(_), Value::Object(table)) => {
            for (key, value) in table {
                merge(&mut base[key], value);
            }
        }
        (base, value) => *base = value,
    }
}
