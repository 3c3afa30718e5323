//! The limits of a TOML file, which keep the parser's memory below 1 GiB.

use toml_parser::Source;
use toml_parser::lexer::TokenKind;

const MAX_BYTES: usize = 16 << 20;
/// A value needs about 160 bytes.
const MAX_VALUES: usize = 1_500_000;
/// A table needs about 1,100 bytes.
const MAX_TABLES: usize = 400_000;

/// Describes the limit that `text` exceeds. Both counts are upper bounds, from the punctuation.
pub fn find_exceeded_limit(text: &str) -> Option<String> {
    if text.len() > MAX_BYTES {
        return Some(format!("{} MiB", MAX_BYTES >> 20));
    }

    let (mut values, mut tables) = (0, 0);
    let mut starts_line = true;
    for token in Source::new(text).lex() {
        let kind = token.kind();
        let is_bracket = kind == TokenKind::LeftSquareBracket;
        let is_header = is_bracket && starts_line;

        if is_header || matches!(kind, TokenKind::Dot | TokenKind::LeftCurlyBracket) {
            tables += 1;
        } else if is_bracket || matches!(kind, TokenKind::Equals | TokenKind::Comma) {
            values += 1;
        }
        starts_line = kind == TokenKind::Newline || (starts_line && kind == TokenKind::Whitespace);
    }

    if values > MAX_VALUES {
        Some(format!("{MAX_VALUES} values"))
    } else if tables > MAX_TABLES {
        Some(format!("{MAX_TABLES} tables"))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_way_to_write_a_value_or_a_table_counts() {
        for (item, expected) in [
            ("1,", "1500000 values"),
            ("{}", "400000 tables"),
            ("a.", "400000 tables"),
            (" [a]\n", "400000 tables"),
        ] {
            let limit = find_exceeded_limit(&item.repeat(MAX_VALUES + 1));
            assert_eq!(limit.as_deref(), Some(expected), "{item}");
        }
    }

    #[test]
    fn largest_pool_is_within_the_limits() {
        let server = "[[service.web.server]]\naddress = '10.0.0.1:80'\nweight = 2\n";
        assert_eq!(find_exceeded_limit(&server.repeat(100_000)), None);
    }
}
