//! Formatting of tabular output.

use super::output::{HEADING, paint};
use anstyle::Style;
use comfy_table::{Table, presets};
use hamesh_model::private_text::remove_marks;
use hamesh_model::text::single_line;

/// Renders a table without borders, with one line and one style per row.
pub fn styled_table<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = (Style, [String; N])>,
) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);

    let mut styles = vec![HEADING];
    for (style, cells) in rows {
        table.add_row(cells.map(|cell| single_line(&remove_marks(&cell))));
        styles.push(style);
    }

    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }

    // Styles are applied to whole lines, so that escape sequences do not count as column width.
    let lines: Vec<_> = table
        .lines()
        .zip(styles)
        .map(|(line, style)| paint(style, line.trim_end()))
        .collect();
    lines.join("\n")
}

pub fn yes_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

/// Formats `value`, or `-` for an empty cell.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cell_has_no_control_characters_and_a_limited_length() {
        let cell = "a\x1b]0;title\x07b".repeat(1000);
        let table = styled_table(["REASON"], [(Style::new(), [cell])].into_iter());

        let row = table.lines().last().unwrap();
        assert!(!row.contains(char::is_control), "{row:?}");
        assert!(row.chars().count() <= 1000);
    }
}
