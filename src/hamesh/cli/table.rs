//! Formatting of tabular output.

use super::output::{HEADING, PLAIN, paint};
use anstyle::Style;
use comfy_table::{Table, presets};

/// Creates a table without borders.
pub fn new_table<const N: usize>(header: [&str; N]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(header);
    table
}

/// Renders a table with one line and one style per row.
pub fn styled_table<const N: usize>(
    header: [&str; N],
    rows: impl Iterator<Item = (Style, [String; N])>,
) -> String {
    let mut table = new_table(header);
    let mut styles = vec![HEADING];
    for (style, cells) in rows {
        table.add_row(cells.map(|cell| paint(PLAIN, cell.replace('\n', " "))));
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
