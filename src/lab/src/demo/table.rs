//! Formats the demo's results as a table.

use super::console::milliseconds;
use std::fmt::Write as _;
use std::time::Duration;

/// The result of one fault.
pub(super) struct Row {
    pub(super) fault: &'static str,
    /// The longest time in which a client received no reply.
    pub(super) outage: Duration,
    /// Time with two owners among the directors.
    pub(super) overlap: Duration,
    /// Time in which both the keepalived peer and a director were owners. `None` if the peer was
    /// not running.
    pub(super) peer_overlap: Option<Duration>,
    pub(super) note: String,
}

const HEADER: [&str; 5] = [
    "fault",
    "outage",
    "two owners",
    "shared with the keepalived peer",
    "",
];

pub(super) fn render(rows: &[Row]) -> String {
    let cells: Vec<[String; 5]> = rows
        .iter()
        .map(|row| {
            let peer_overlap = row
                .peer_overlap
                .map_or_else(|| "-".to_owned(), milliseconds);
            [
                row.fault.to_owned(),
                milliseconds(row.outage),
                milliseconds(row.overlap),
                peer_overlap,
                row.note.clone(),
            ]
        })
        .collect();
    let width = |column: usize| {
        let all = cells.iter().map(|row| row[column].chars().count());
        all.chain([HEADER[column].len()]).max().unwrap_or(0)
    };
    let widths: [usize; 5] = std::array::from_fn(width);
    let has_peer = rows.iter().any(|row| row.peer_overlap.is_some());

    let mut text = String::new();
    let mut line = |row: [&str; 5]| {
        let [a, b, c, d, e] = row;
        let [wa, wb, wc, wd, _] = widths;
        let peer = if has_peer {
            format!("{d:>wd$}   ")
        } else {
            String::new()
        };
        let padded = format!("{a:wa$}   {b:>wb$}   {c:>wc$}   {peer}{e}");
        // Writing to a String cannot fail.
        writeln!(text, "{}", padded.trim_end()).ok();
    };
    line(HEADER);
    let rules: Vec<String> = widths.iter().map(|width| "-".repeat(*width)).collect();
    line([&rules[0], &rules[1], &rules[2], &rules[3], ""]);
    for row in &cells {
        line(row.each_ref().map(String::as_str));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_absent_peer_is_a_dash() {
        let row = |fault, outage, peer_overlap| Row {
            fault,
            outage: Duration::from_millis(outage),
            overlap: Duration::ZERO,
            peer_overlap,
            note: String::new(),
        };
        let text = render(&[
            row("steady", 0, Some(Duration::ZERO)),
            row("frozen for 6 s", 1032, None),
        ]);
        let ends: Vec<Option<usize>> = text.lines().skip(2).map(|line| line.find(" ms")).collect();
        assert_eq!(ends[0], ends[1]);
        assert!(text.lines().nth(3).is_some_and(|line| line.ends_with('-')));
        assert!(!render(&[row("steady", 0, None)]).contains("keepalived"));
    }
}
