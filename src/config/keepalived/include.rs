//! `include`: which files a pattern names, and what is asked of them.

use super::super::diagnostic::{Diagnostic, ParseContext, Span}; use crate::config::SourceFile;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Bytes of a file that is included.
const LARGEST: u64 = 64 << 20;
/// Files and alternatives of one pattern.
const MOST: usize = 10_000;

/// What must be true of the files. keepalived's `include` asks nothing: a file that is missing is not missed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Check {
    /// What is found is a file that is read: no directory, and no program.
    readable: bool,
    /// The file that is named is there, or the directory where wildcards look.
    matches: bool,
    /// Wildcards find one.
    wildcard: bool,
    /// Each alternative in braces finds one.
    brace: bool,
}

impl Check {
    const ALL: Self = Self { readable: true, matches: true, wildcard: true, brace: true };

    /// That of a keyword, beside what holds for all; `None` if it includes nothing.
    pub fn with(self, keyword: &str) -> Option<Self> {
        match keyword {
            "include" => Some(self),
            "includer" => Some(Self { readable: true, ..self }),
            "includem" => Some(Self { readable: true, matches: true, ..self }),
            "includew" => Some(Self { readable: true, matches: true, wildcard: true, ..self }),
            "includeb" => Some(Self { readable: true, brace: true, ..self }),
            "includea" => Some(Self::ALL),
            _ => None,
        }
    }

    /// `include_check`: words set what is asked, words with a sign change it. The word that means nothing is given back.
    pub fn set<'a>(&mut self, words: &'a str) -> Result<(), &'a str> {
        if words.trim().is_empty() {
            *self = Self::ALL;
        } else if !words.trim_start().starts_with(['+', '-']) {
            *self = Self::default();
        }
        for word in words.split_whitespace() {
            let wanted = !word.starts_with('-');
            match word.trim_start_matches(['+', '-']) {
                // The one is keepalived's manual, the other its program.
                "readable" | "read" => self.readable = wanted,
                "match" => self.matches = wanted,
                "wildcard_match" => self.wildcard = wanted,
                "brace_match" => self.brace = wanted,
                _ => return Err(word),
            }
        }
        Ok(())
    }
}

/// The files that `pattern` names beside `from`, in the order of their names.
pub(super) fn find(from: &SourceFile, pattern: &str, check: Check, place: &Span, log: &ParseContext) -> Vec<Arc<SourceFile>> {
    let mut files = Vec::new();
    let reads =
        |path: &PathBuf| path.metadata().is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 == 0);
    let alternatives = braces(pattern);
    let wild = |text: &str| text.contains(['*', '?', '[']);
    let mut missing = false;
    for alternative in &alternatives {
        let named = from.resolve(alternative);
        let (found, others): (Vec<_>, Vec<_>) = glob(&named).into_iter().partition(reads);
        let is_missing =
            found.is_empty() && others.is_empty() && (!wild(alternative) || !named.parent().is_none_or(is_there));
        missing |= is_missing;
        for other in others {
            let what = if other.is_file() { "is executable" } else { "is no file" };
            let message = format!("{} is not read: it {what}, and keepalived leaves it out too", other.display());
            let say = if check.readable { Diagnostic::error } else { Diagnostic::warning };
            log.report(say(place, message));
            // One that was read before is missed by a reload.
            log.record_include(&other, false);
        }
        log.record_include(&named, !found.is_empty());
        if is_missing && check.brace && alternatives.len() > 1 {
            log.report(Diagnostic::error(place, format!("`{alternative}` names no file")));
        }
        files.extend(found);
    }
    if files.is_empty() {
        let message = format!("`{pattern}` names no file");
        if if missing { check.matches && alternatives.len() == 1 } else { check.wildcard && wild(pattern) } {
            log.report(Diagnostic::error(place, message));
        } else if missing {
            log.report(Diagnostic::warning(place, message + ": nothing is included, as by keepalived"));
        }
    }
    let read = |path: PathBuf| match open(&path) {
        Ok(text) => {
            log.record_include(&path, !text.trim().is_empty());
            Some(Arc::new(SourceFile { path, text }))
        }
        Err(error) => {
            // keepalived goes on without it. Half a configuration looks healthy and is not.
            log.report(Diagnostic::error(place, format!("cannot read {}: {error}", path.display())));
            None
        }
    };
    files.into_iter().filter_map(read).collect()
}

/// Whether there is such a directory, or wildcards are to find it.
fn is_there(directory: &Path) -> bool {
    let name = directory.to_string_lossy();
    name.is_empty() || name.contains(['*', '?', '[']) || directory.is_dir()
}

fn open(path: &Path) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(LARGEST + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > LARGEST {
        return Err(std::io::Error::other("it is too large"));
    }
    Ok(SourceFile::decode(path, &bytes).text)
}

/// `a{b,c{d,e}}` as the shell has it: every alternative.
fn braces(pattern: &str) -> Vec<String> {
    let mut done = Vec::new();
    let mut open = vec![pattern.to_owned()];
    while let Some(text) = open.pop() {
        let parts = if open.len() + done.len() < MOST { alternatives(&text) } else { None };
        match parts {
            Some(parts) => open.extend(parts.into_iter().rev()),
            None => done.push(text),
        }
    }
    done
}

/// The alternatives of the first braces.
fn alternatives(text: &str) -> Option<Vec<String>> {
    let begin = text.find('{')?;
    let (mut depth, mut cuts) = (0, vec![begin]);
    for (at, c) in text.char_indices().skip_while(|(at, _)| *at < begin) {
        match c {
            '{' => depth += 1,
            ',' if depth == 1 => cuts.push(at),
            '}' if depth == 1 => {
                cuts.push(at);
                let part =
                    |cut: &[usize]| format!("{}{}{}", &text[..begin], &text[cut[0] + 1..cut[1]], &text[at + 1..]);
                return Some(cuts.windows(2).map(part).collect());
            }
            '}' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// What a path with `*`, `?` and `[...]` names.
fn glob(pattern: &Path) -> Vec<PathBuf> {
    let mut found = vec![PathBuf::new()];
    for component in pattern.components() {
        let name = component.as_os_str().to_string_lossy();
        if !name.contains(['*', '?', '[']) {
            found.iter_mut().for_each(|path| path.push(component));
            continue;
        }
        let name: Vec<char> = name.chars().collect();
        let mut next = Vec::new();
        for directory in found {
            let listed = if directory.as_os_str().is_empty() { Path::new(".") } else { &directory };
            for entry in std::fs::read_dir(listed).into_iter().flatten().flatten().take(MOST) {
                let file = entry.file_name();
                let text: Vec<char> = file.to_string_lossy().chars().collect();
                // As in the shell a dot at the beginning is not matched by a wildcard.
                if matches(&name, &text) && (text.first() != Some(&'.') || name.first() == Some(&'.')) {
                    next.push(directory.join(file));
                }
            }
        }
        next.sort();
        next.truncate(MOST);
        found = next;
    }
    found.retain(|path| path.exists());
    found
}

fn matches(pattern: &[char], text: &[char]) -> bool {
    // Where to go on after the latest star that takes one character more.
    let (mut p, mut t, mut star) = (0, 0, None);
    loop {
        let step = match pattern.get(p) {
            Some('*') => {
                star = Some((p + 1, t));
                p += 1;
                continue;
            }
            None if t == text.len() => return true,
            None => None,
            Some(_) if t == text.len() => None,
            Some('?') => Some(1),
            Some('[') => class(&pattern[p..], text[t]),
            Some(c) => (*c == text[t]).then_some(1),
        };
        match (step, star) {
            (Some(length), _) => (p, t) = (p + length, t + 1),
            (None, Some((after, taken))) if taken < text.len() => {
                star = Some((after, taken + 1));
                (p, t) = (after, taken + 1);
            }
            (None, _) => return false,
        }
    }
}

/// The length of the `[...]` that begins the pattern, if it has the character (glob(7)).
fn class(pattern: &[char], c: char) -> Option<usize> {
    let negated = matches!(pattern.get(1)?, '!' | '^');
    let begin = if negated { 2 } else { 1 };
    let (mut at, mut found) = (begin, false);
    loop {
        let rest = &pattern[at..];
        let (has, length) = match rest {
            [']', ..] if at > begin => return (found != negated).then_some(at + 1),
            ['[', ':', named @ ..] => {
                let end = named.windows(2).position(|end| end == [':', ']'])?;
                (is_of(&named[..end].iter().collect::<String>(), c)?, end + 4)
            }
            [first, '-', last, ..] if *last != ']' => ((*first..=*last).contains(&c), 3),
            [one, ..] => (*one == c, 1),
            [] => return None,
        };
        found |= has;
        at += length;
    }
}

/// Whether a character is of a class that has a name; `None` where there is no such class.
fn is_of(class: &str, c: char) -> Option<bool> {
    Some(match class {
        "digit" => c.is_ascii_digit(),
        "xdigit" => c.is_ascii_hexdigit(),
        "alpha" => c.is_alphabetic(),
        "alnum" => c.is_alphanumeric(),
        "upper" => c.is_uppercase(),
        "lower" => c.is_lowercase(),
        "punct" => c.is_ascii_punctuation(),
        "space" => c.is_whitespace(),
        "blank" => [' ', '\t'].contains(&c),
        "cntrl" => c.is_control(),
        "graph" => !c.is_control() && !c.is_whitespace(),
        "print" => !c.is_control(),
        _ => return None,
    })
}
