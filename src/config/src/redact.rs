//! Hides passwords and keys wherever hamesh quotes a configuration file.
//!
//! The quoted lines usually contain a mistake, so this works on words rather than on the parsed
//! file, and errs on the side of hiding too much. Only [`redact_cluster_file`] also parses.

use std::ops::Range;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// The blocks of `keepalived.conf` in which a misplaced word may be a secret.
const SECRET_BLOCKS: [&str; 2] = ["authentication", "auth_hmac"];
/// The words of those blocks, and of the messages about them, that are not secret.
const PUBLIC_WORDS: &str = "authentication auth_type auth_pass PASS AH auth_hmac key hex: \
                            active_key anti_replay time monotonic time_window mode enforce \
                            permissive receive-only";
/// The keywords that are followed by a password, each with an optional final `s`. The list covers
/// common misspellings of `auth_pass`, and the options of fence agents that hold credentials.
const PASSWORD_KEYWORDS: [&str; 7] = [
    "auth_pas",
    "auth-pas",
    "authpas",
    "password",
    "passwd",
    "snmp_priv_passwd",
    "community",
];
/// The shortest secret that is searched for outside the quoted words of a message.
const MIN_SEARCHED_BYTES: usize = 6;
const QUOTES: [char; 2] = ['"', '\''];
/// The keys that lead to the parameters of an agent. Other keys may precede them.
const PARAMETERS_PATH: [&str; 2] = ["resources", "parameters"];

/// Returns the text of a `cluster.toml` without its passwords and the values of agent parameters.
///
/// A comment may contain a former parameter, so it is hidden from its first `=`.
pub fn redact_cluster_file(text: &str) -> String {
    let Ok(document) = DeTable::parse(text) else {
        return "# The text is hidden, because it is not valid TOML.\n".to_owned();
    };

    let mut secrets = find_commented_values(text);
    for value in document.get_ref().values() {
        find_parameters(value, &PARAMETERS_PATH, &mut secrets);
    }
    secrets.sort_by_key(|secret| secret.start);

    // The offsets remain valid in this text.
    let text = redact_lines(text, 0..text.len());
    let mut redacted = String::new();
    let mut position = 0;
    for secret in secrets {
        if secret.start >= position {
            redacted.push_str(&text[position..secret.start]);
            redacted.push_str("***");
        }
        position = position.max(secret.end);
    }

    redacted + &text[position..]
}

/// Adds the ranges of the scalars in `value` that are below all keys of `path` to `secrets`.
fn find_parameters(value: &Spanned<DeValue<'_>>, path: &[&str], secrets: &mut Vec<Range<usize>>) {
    if let Some(table) = value.get_ref().as_table() {
        for (key, child) in table {
            let key: &str = key.get_ref();
            let rest = match path.split_first() {
                Some((first, rest)) if *first == key => rest,
                _ => path,
            };
            find_parameters(child, rest, secrets);
        }
    } else if let Some(array) = value.get_ref().as_array() {
        for item in array {
            find_parameters(item, path, secrets);
        }
    } else if path.is_empty() {
        secrets.push(value.span());
    }
}

/// Returns the range of the text after `=` in each line that has a `#` before that sign.
fn find_commented_values(text: &str) -> Vec<Range<usize>> {
    let mut values = Vec::new();
    let mut offset = 0;
    for line in text.split_inclusive('\n') {
        if let Some((_, comment)) = line.split_once('#')
            && let Some((_, value)) = comment.split_once('=')
            // A row of `=` is a decoration.
            && value.contains(char::is_alphanumeric)
        {
            let start = offset + line.len() - value.trim_start().len();
            values.push(start..start + value.trim().len());
        }
        offset += line.len();
    }

    values
}

/// Returns the lines in `range` of `text`, with their secrets hidden.
///
/// Each byte of a secret becomes one asterisk, so that offsets remain valid.
pub fn redact_lines(text: &str, range: Range<usize>) -> String {
    let mut redacted = text[range.clone()].to_owned();
    for secret in find_secrets(text, range.clone()) {
        let local = secret.start - range.start..secret.end - range.start;
        redacted.replace_range(local, &"*".repeat(secret.len()));
    }

    redacted
}

/// Hides each secret that `span` of `text` touches, wherever `message` has it.
pub(super) fn redact_message(message: String, text: &str, span: &Range<usize>) -> String {
    let mut secrets = find_secrets(text, enclosing_lines(text, span));
    secrets.retain(|secret| secret.start < span.end && span.start < secret.end);
    if secrets.is_empty() {
        return message;
    }

    let mut message = hide_quoted(message);
    for secret in secrets {
        let secret = text[secret]
            .trim_end_matches([',', '}'])
            .trim_matches(QUOTES);
        // A shorter one would also match parts of the message's own words, and so be revealed.
        if secret.len() >= MIN_SEARCHED_BYTES && !is_public(secret) {
            message = message.replace(secret, "***");
        }
    }
    message
}

/// Hides the words that `message` quotes in backticks, which can be parts of a secret.
fn hide_quoted(message: String) -> String {
    if !message.contains('`') {
        return message;
    }

    // The secret may itself contain a backtick, so everything between the outermost two is hidden.
    let (before, rest) = message.split_once('`').unwrap_or_default();
    let (quoted, after) = rest.rsplit_once('`').unwrap_or((rest, ""));

    // The parts alternate between quoted words and the text that connects them.
    if quoted.split('`').step_by(2).all(is_public) {
        message
    } else {
        format!("{before}`***`{after}")
    }
}

/// Extends `range` to whole lines, without the last line break.
pub(super) fn enclosing_lines(text: &str, range: &Range<usize>) -> Range<usize> {
    let start = text[..range.start]
        .rfind('\n')
        .map_or(0, |newline| newline + 1);
    let end = text[range.end..]
        .find('\n')
        .map_or(text.len(), |newline| range.end + newline);
    start..end
}

/// Returns the byte ranges of the secret words in `lines` of `text`.
fn find_secrets(text: &str, lines: Range<usize>) -> Vec<Range<usize>> {
    // Start at the enclosing secret block, if any, to know that `lines` are within it.
    let mut offset = open_block_start(text, lines.start).unwrap_or(lines.start);
    let mut secrets = Vec::new();
    let mut scanner = SecretScanner::default();

    for line in text[offset..lines.end].split_inclusive('\n') {
        scanner.start_line();
        for piece in line.split_inclusive(is_separator) {
            let word = piece.trim_end_matches(is_separator);
            let is_secret = scanner.advance(word, piece);
            if is_secret {
                secrets.push(offset..offset + word.len());
            }
            offset += piece.len();
        }
    }

    secrets.retain(|secret| secret.start >= lines.start);
    secrets
}

/// Tracks the context that determines whether a word is secret.
#[derive(Default)]
struct SecretScanner {
    /// One of [`SECRET_BLOCKS`] is open, so every word that is not known to be public is secret.
    in_secret_block: bool,
    /// The line has had a password keyword, so all its remaining words are secret.
    follows_password_keyword: bool,
    /// The line has had a `#` or `!`, so it can no longer open a block.
    in_comment: bool,
}

impl SecretScanner {
    fn start_line(&mut self) {
        self.follows_password_keyword = false;
        self.in_comment = false;
    }

    /// Processes the next `word` and returns whether it is secret. `piece` is the word together
    /// with the separator after it.
    fn advance(&mut self, word: &str, piece: &str) -> bool {
        if matches!(word, "" | "{" | "}") {
            // `authentication = { ... }` in TOML only names files, so it is no secret block.
            let is_toml_assignment = piece == "=" && !self.follows_password_keyword;
            if word == "}" || is_toml_assignment {
                self.in_secret_block = false;
            }
            return false;
        }

        let is_secret = self.follows_password_keyword
            || (self.in_secret_block && !is_public(word) && !is_password_keyword(word));
        if is_secret {
            if word.ends_with('}') {
                self.in_secret_block = false;
            }
            return true;
        }

        self.in_comment |= word.starts_with(['#', '!']);
        self.follows_password_keyword = is_password_keyword(word);

        let block_name = piece.trim_end().trim_end_matches('{');
        if !self.in_comment && SECRET_BLOCKS.contains(&block_name) {
            self.in_secret_block = true;
        }

        false
    }
}

fn is_separator(c: char) -> bool {
    c.is_ascii_whitespace() || c == '='
}

/// Finds the line that may have opened a secret block which is not closed before `position`.
fn open_block_start(text: &str, position: usize) -> Option<usize> {
    let after_brace = text[..position].rfind('}').map_or(0, |brace| brace + 1);
    let unclosed = &text[after_brace..position];
    let name_start = SECRET_BLOCKS
        .iter()
        .filter_map(|block| unclosed.find(block))
        .min()?;

    let line_start = unclosed[..name_start]
        .rfind('\n')
        .map_or(0, |newline| newline + 1);
    Some(after_brace + line_start)
}

fn is_public(word: &str) -> bool {
    PUBLIC_WORDS.split(' ').any(|public| public == word)
}

/// Whether `word` is one of [`PASSWORD_KEYWORDS`], ignoring case and a prefix such as `{` or `#`.
fn is_password_keyword(word: &str) -> bool {
    let word = word
        .trim_end_matches(QUOTES)
        .rsplit(['{', '.', ',', '#', '!', '$', '"', '\''])
        .next()
        .unwrap_or(word)
        .to_ascii_lowercase();

    PASSWORD_KEYWORDS.iter().any(|keyword| {
        word.strip_prefix(keyword)
            .is_some_and(|rest| matches!(rest, "" | "s"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_parameters_are_hidden_in_every_spelling() {
        for resource in [
            "[vip.db]\nresources = [{ ocf = 'pgsql', parameters = { key = 'hunter2' } }]",
            "vip.db.resources = [{ ocf = 'pgsql', parameters.key = \"hunter2\" }]",
            "[[vip.db.resources]]\nocf = 'pgsql'\n'parameters'.\"KEY\" = 'hunter2'",
            "[[vip.db.resources]]\nocf = 'pgsql'\n\"p\\u0061rameters\" = { key = 20002 }",
            "[[vip.db.resources]]\nocf = 'pgsql'\n[vip.db.resources.parameters]\nkey = 'hunter2'",
            "[[vip.db.resources]]\nocf = 'pgsql'\nparameters.key = \'\'\'\nä # b=c\nhunter2\'\'\'",
            "[[vip.db.resources]]\nocf = 'pgsql'\nparameters = { password = 'ä', key = 'hunter2' }",
            "[[vip.db.resources]]\nocf = 'pgsql'\n# parameters.key = 'hunter2'",
            "[[vip.db.resources]]\nocf = 'pgsql' # the password is hunter2",
        ] {
            let redacted = redact_cluster_file(&format!("{resource}\n[vip.web]\nvrid = 7\n"));
            assert!(
                !redacted.contains('2')
                    && redacted.contains("ocf = 'pgsql'")
                    && redacted.ends_with("\n[vip.web]\nvrid = 7\n"),
                "{redacted}"
            );
        }
    }

    #[test]
    fn names_of_agent_parameters_stay_visible() {
        assert_eq!(
            redact_cluster_file("# ===\n[[vip.db.resources]]\nparameters = { a = 'bcd', e = 1 }"),
            "# ===\n[[vip.db.resources]]\nparameters = { a = ***, e = *** }"
        );
    }

    #[test]
    fn only_secrets_are_hidden() {
        for (text, expected) in [
            ("  auth_pass hünter 2 }", "  auth_pass ******* * }"),
            ("# auth_pass=old\nvrid = 1", "# auth_pass=***\nvrid = 1"),
            (
                "authentication {\nauth_type PASS\nstray\n}\npriority 5",
                "authentication {\nauth_type PASS\n*****\n}\npriority 5",
            ),
            ("auth_hmac {\nkey 1 abc\n}", "auth_hmac {\nkey * ***\n}"),
            (
                "authentication = { password = 'abc' }",
                "authentication = { password = ***** }",
            ),
            (
                "authentication = { pass_file = 'a' }",
                "authentication = { pass_file = 'a' }",
            ),
            (
                "# no authentication\npassword_file = 'a'",
                "# no authentication\npassword_file = 'a'",
            ),
        ] {
            assert_eq!(redact_lines(text, 0..text.len()), expected);
        }
    }
}
