//! Shell patterns for `include`.
//!
//! The `glob` crate is not used, because it lacks the braces and POSIX classes of keepalived.

use crate::source::FileSource;
use std::path::{Path, PathBuf};

/// The maximum number of paths, and of brace alternatives, that one pattern expands to.
const MAX_MATCHES: usize = 10_000;

#[derive(Debug, thiserror::Error)]
#[error("the pattern matches more than {MAX_MATCHES} paths")]
pub(super) struct TooManyMatches;

pub(super) fn has_wildcard(pattern: &str) -> bool {
    pattern.contains(['*', '?', '['])
}

/// Expands `a{b,c{d,e}}` to `ab`, `acd` and `ace`.
pub(super) fn expand_braces(pattern: &str) -> Result<Vec<String>, TooManyMatches> {
    let mut done = Vec::new();
    let mut pending = vec![pattern.to_owned()];
    while let Some(text) = pending.pop() {
        match expand_first_braces(&text) {
            Some(parts) => pending.extend(parts.into_iter().rev()),
            None => done.push(text),
        }

        if pending.len() + done.len() > MAX_MATCHES {
            return Err(TooManyMatches);
        }
    }

    Ok(done)
}

/// Expands only the first pair of braces: `a{b,c{d,e}}` becomes `ab` and `ac{d,e}`. Returns `None`
/// if there is no complete pair.
fn expand_first_braces(text: &str) -> Option<Vec<String>> {
    let begin = text.find('{')?;
    let mut depth = 0;
    // The offsets of the outer braces, and of the commas directly between them.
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
pub(super) fn find_paths(
    pattern: &Path,
    files: &dyn FileSource,
) -> Result<Vec<PathBuf>, TooManyMatches> {
    let mut found = vec![PathBuf::new()];
    for component in pattern.components() {
        let name = component.as_os_str().to_string_lossy();
        if has_wildcard(&name) {
            found = find_entries(&found, &name, files)?;
        } else {
            for path in &mut found {
                path.push(component);
            }
        }
    }

    found.retain(|path| files.kind(path).is_some());
    Ok(found)
}

/// Returns the entries of `directories` whose names match `pattern`, sorted by path.
fn find_entries(
    directories: &[PathBuf],
    pattern: &str,
    files: &dyn FileSource,
) -> Result<Vec<PathBuf>, TooManyMatches> {
    let pattern: Vec<char> = pattern.chars().collect();
    let mut entries = Vec::new();
    for directory in directories {
        let listed = if directory.as_os_str().is_empty() {
            Path::new(".")
        } else {
            directory.as_path()
        };

        for file in files.list(listed) {
            let name: Vec<char> = file.to_string_lossy().chars().collect();
            // As in the shell, a wildcard does not match a leading dot.
            let is_hidden = name.first() == Some(&'.') && pattern.first() != Some(&'.');
            if matches(&pattern, &name) && !is_hidden {
                entries.push(directory.join(file));
            }
        }

        if entries.len() > MAX_MATCHES {
            return Err(TooManyMatches);
        }
    }

    entries.sort();
    Ok(entries)
}

/// The latest `*` in a pattern. After a mismatch, it takes one more character and matching resumes.
#[derive(Clone, Copy)]
struct Backtrack {
    /// The index in the pattern after the `*`.
    pattern_at: usize,
    /// The index in the text after the characters that the `*` has matched so far.
    text_at: usize,
}

/// Whether `pattern` matches the whole of `text`.
fn matches(pattern: &[char], text: &[char]) -> bool {
    let mut pattern_at = 0;
    let mut text_at = 0;
    let mut backtrack = None;

    loop {
        // The length of the next element of the pattern, if it matches the next character.
        let matched_length = match pattern.get(pattern_at) {
            Some('*') => {
                pattern_at += 1;
                backtrack = Some(Backtrack {
                    pattern_at,
                    text_at,
                });
                continue;
            }
            None if text_at == text.len() => return true,
            None => None,
            Some(_) if text_at == text.len() => None,
            Some('?') => Some(1),
            Some('[') => match_bracket(&pattern[pattern_at..], text[text_at]),
            Some(c) => (*c == text[text_at]).then_some(1),
        };

        if let Some(length) = matched_length {
            pattern_at += length;
            text_at += 1;
        } else if let Some(star) = &mut backtrack
            && star.text_at < text.len()
        {
            star.text_at += 1;
            pattern_at = star.pattern_at;
            text_at = star.text_at;
        } else {
            return false;
        }
    }
}

/// Matches `c` against the bracket expression at the start of `pattern`, such as `[!a-z]`
/// (glob(7)). Returns the length of the expression if it matches.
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
                (in_named_class(&class, c)?, end + "[::]".len())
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
