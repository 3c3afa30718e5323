//! Shell patterns for `include`. The `glob` crate lacks the braces and POSIX classes that
//! keepalived accepts.

use crate::source::FileSource;
use std::path::{Path, PathBuf};

/// Limits both the paths and the brace alternatives of one pattern.
const MAX_MATCHES: usize = 10_000;

pub(super) fn has_wildcard(pattern: &str) -> bool {
    pattern.contains(['*', '?', '['])
}

/// Expands `a{b,c{d,e}}` to `ab`, `acd` and `ace`.
pub(super) fn expand_braces(pattern: &str) -> Vec<String> {
    let mut done = Vec::new();
    let mut pending = vec![pattern.to_owned()];
    while let Some(text) = pending.pop() {
        let parts = if pending.len() + done.len() < MAX_MATCHES {
            expand_first_braces(&text)
        } else {
            None
        };

        match parts {
            Some(parts) => pending.extend(parts.into_iter().rev()),
            None => done.push(text),
        }
    }

    done
}

fn expand_first_braces(text: &str) -> Option<Vec<String>> {
    let begin = text.find('{')?;
    let mut depth = 0;
    let mut separators = vec![begin];
    for (at, c) in text.char_indices().skip_while(|(at, _)| *at < begin) {
        match c {
            '{' => depth += 1,
            ',' if depth == 1 => separators.push(at),
            '}' if depth == 1 => {
                separators.push(at);
                let prefix = &text[..begin];
                let suffix = &text[at + 1..];
                let expand =
                    |cut: &[usize]| format!("{prefix}{}{suffix}", &text[cut[0] + 1..cut[1]]);
                return Some(separators.windows(2).map(expand).collect());
            }
            '}' => depth -= 1,
            _ => {}
        }
    }

    None
}

/// Returns the existing paths that match a pattern with `*`, `?` and `[...]`, sorted by name.
pub(super) fn find_paths(pattern: &Path, files: &dyn FileSource) -> Vec<PathBuf> {
    let mut found = vec![PathBuf::new()];
    for component in pattern.components() {
        let name = component.as_os_str().to_string_lossy();
        if has_wildcard(&name) {
            found = find_entries(&found, &name, files);
        } else {
            for path in &mut found {
                path.push(component);
            }
        }
    }

    found.retain(|path| files.kind(path).is_some());
    found
}

/// Returns the entries of `directories` whose names match `pattern`, sorted by path.
fn find_entries(directories: &[PathBuf], pattern: &str, files: &dyn FileSource) -> Vec<PathBuf> {
    let pattern: Vec<char> = pattern.chars().collect();
    let mut entries = Vec::new();
    for directory in directories {
        let listed = if directory.as_os_str().is_empty() {
            Path::new(".")
        } else {
            directory.as_path()
        };

        for file in files.list(listed).into_iter().take(MAX_MATCHES) {
            let name: Vec<char> = file.to_string_lossy().chars().collect();
            // As in the shell, a wildcard does not match a leading dot.
            let is_hidden = name.first() == Some(&'.') && pattern.first() != Some(&'.');
            if matches(&pattern, &name) && !is_hidden {
                entries.push(directory.join(file));
            }
        }
    }

    entries.sort();
    entries.truncate(MAX_MATCHES);
    entries
}

fn matches(pattern: &[char], text: &[char]) -> bool {
    let mut p = 0;
    let mut t = 0;
    // The pattern and text positions after the latest `*`, for backtracking.
    let mut star = None;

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
            Some('[') => match_bracket(&pattern[p..], text[t]),
            Some(c) => (*c == text[t]).then_some(1),
        };

        match (step, star) {
            (Some(length), _) => {
                p += length;
                t += 1;
            }
            (None, Some((after, taken))) if taken < text.len() => {
                star = Some((after, taken + 1));
                p = after;
                t = taken + 1;
            }
            (None, _) => return false,
        }
    }
}

/// Returns the length of the bracket expression at the start of `pattern` if it matches `c`
/// (glob(7)).
fn match_bracket(pattern: &[char], c: char) -> Option<usize> {
    let negated = matches!(pattern.get(1)?, '!' | '^');
    let begin = if negated { 2 } else { 1 };

    let mut at = begin;
    let mut found = false;
    loop {
        let rest = &pattern[at..];
        let (matched, length) = match rest {
            [']', ..] if at > begin => return (found != negated).then_some(at + 1),
            ['[', ':', named @ ..] => {
                let end = named.windows(2).position(|end| end == [':', ']'])?;
                let class: String = named[..end].iter().collect();
                (in_named_class(&class, c)?, end + 4)
            }
            [first, '-', last, ..] if *last != ']' => ((*first..=*last).contains(&c), 3),
            [literal, ..] => (*literal == c, 1),
            [] => return None,
        };

        found |= matched;
        at += length;
    }
}

/// Whether `c` is in a POSIX class such as `[:digit:]`. Returns `None` for an unknown class.
fn in_named_class(class: &str, c: char) -> Option<bool> {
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
