//! Converts the Markdown of the configuration reference to man(7) macros.
//!
//! It supports what those pages use: three levels of headings, paragraphs, flat bullet lists,
//! tables, fenced code, code spans and links.

use clap_mangen::roff::{Inline, Roff, bold, line_break, roman};
use pulldown_cmark::{Event, HeadingLevel, Options, Parser, Tag, TagEnd};

/// Appends `markdown`, which starts with a heading.
pub fn append_markdown(roff: &mut Roff, markdown: &str) {
    let mut writer = BlockWriter {
        roff,
        is_indented: false,
        follows_heading: false,
    };

    let mut events = Parser::new_ext(markdown, Options::ENABLE_TABLES);
    while let Some(event) = events.next() {
        if let Event::Start(block) = event {
            writer.write_block(&block, &mut events);
        }
    }

    writer.end_indentation();
}

struct BlockWriter<'a> {
    roff: &'a mut Roff,
    /// Whether the text is below a third-level heading, which is usually a key.
    is_indented: bool,
    follows_heading: bool,
}

impl BlockWriter<'_> {
    /// Writes the `block` that has just started, and consumes its `events`.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other blocks only contain these"
    )]
    fn write_block(&mut self, block: &Tag<'_>, events: &mut Parser<'_>) {
        let end = block.to_end();
        match block {
            Tag::Heading { level, .. } => self.write_heading(*level, &read_text(events, end)),
            Tag::CodeBlock(_) => self.write_code(&read_text(events, end)),
            Tag::Table(columns) => self.write_table(columns.len(), &read_cells(events)),
            Tag::Paragraph => {
                self.start_paragraph();
                self.roff.text(read_inlines(events, end));
            }
            Tag::Item => {
                self.follows_heading = false;
                self.roff.control("IP", [r"\(bu", "2"]);
                self.roff.text(read_inlines(events, end));
            }
            _ => {}
        }
    }

    fn write_heading(&mut self, level: HeadingLevel, title: &str) {
        self.end_indentation();

        if level == HeadingLevel::H1 {
            self.roff.control("SH", [title.to_uppercase().as_str()]);
        } else if level == HeadingLevel::H2 {
            self.roff.control("SS", [title]);
        } else {
            self.roff.control("PP", []).text([bold(title)]);
            self.roff.control("RS", ["4"]);
            self.is_indented = true;
        }
        self.follows_heading = true;
    }

    fn write_code(&mut self, code: &str) {
        self.start_paragraph();
        self.roff.control("RS", ["4"]).control("nf", []);
        for line in code.lines() {
            self.roff.text([roman(line)]);
        }
        self.roff.control("fi", []).control("RE", []);
    }

    /// Writes each row as a list of labelled cells, which fits a terminal of any width.
    fn write_table(&mut self, columns: usize, cells: &[Vec<Inline>]) {
        let (labels, body) = cells.split_at(columns);
        for row in body.chunks(columns) {
            let mut lines = Vec::new();
            for (label, cell) in labels.iter().zip(row) {
                lines.extend_from_slice(label);
                lines.push(roman(": "));
                lines.extend_from_slice(cell);
                lines.push(line_break());
            }
            lines.pop();

            self.start_paragraph();
            self.roff.text(lines);
        }
    }

    fn start_paragraph(&mut self) {
        if !self.follows_heading {
            self.roff.control("PP", []);
        }
        self.follows_heading = false;
    }

    fn end_indentation(&mut self) {
        if self.is_indented {
            self.roff.control("RE", []);
        }
        self.is_indented = false;
    }
}

/// Consumes the events up to `end`, and returns their text without any markup.
fn read_text(events: &mut Parser<'_>, end: TagEnd) -> String {
    let mut text = String::new();
    for event in events.take_while(|event| *event != Event::End(end)) {
        if let Event::Text(part) | Event::Code(part) = event {
            text.push_str(&part);
        }
    }
    text
}

/// Consumes the events up to `end`, and returns them as one line with bold code spans.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "a man page omits the other markup"
)]
fn read_inlines(events: &mut Parser<'_>, end: TagEnd) -> Vec<Inline> {
    let mut inlines = Vec::new();
    let mut linked_page = None;
    for event in events.take_while(|event| *event != Event::End(end)) {
        match event {
            Event::Text(text) => inlines.push(roman(&*text)),
            Event::Code(code) => inlines.push(bold(&*code)),
            Event::SoftBreak => inlines.push(roman(" ")),
            Event::Start(Tag::Link { dest_url, .. }) => linked_page = external_page(&dest_url),
            Event::End(TagEnd::Link) => {
                if let Some(page) = linked_page.take() {
                    inlines.push(roman(format!(" ({page})")));
                }
            }
            _ => {}
        }
    }
    inlines
}

/// Consumes the events of a table, and returns its cells row by row, starting with the labels.
fn read_cells(events: &mut Parser<'_>) -> Vec<Vec<Inline>> {
    let mut cells = Vec::new();
    while let Some(event) = events.next()
        && event != Event::End(TagEnd::Table)
    {
        if event == Event::Start(Tag::TableCell) {
            cells.push(read_inlines(events, TagEnd::TableCell));
        }
    }
    cells
}

/// Returns the path in the manual for a link's `target`, or `None` if a man page contains it.
fn external_page(target: &str) -> Option<String> {
    let page = target.split('#').next()?;
    if !page.starts_with("../") || page == "../configuration.md" {
        return None;
    }

    // Only the pages of the reference are linked without their directory.
    let page = page.trim_start_matches("../");
    let directory = if page.contains('/') { "" } else { "reference/" };
    Some(format!("{directory}{page}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_block_becomes_roff() {
        let markdown = "# Node

### `[a]`

See [`b`](b.md#b) and
[pairs](../../how-to/pairs.md#c).

- one
  item
- two

```toml
.x = [1]

y = 2
```

## Table

| Key | Unit |
|---|---|
| `ttl` | s |
";
        let mut roff = Roff::new();
        append_markdown(&mut roff, markdown);

        let expected = r".SH NODE
.PP
\fB[a]\fR
.RS 4
See \fBb\fR and pairs (how\-to/pairs.md).
.IP \(bu 2
one item
.IP \(bu 2
two
.PP
.RS 4
.nf
\&.x = [1]

y = 2
.fi
.RE
.RE
.SS Table
Key: \fBttl\fR
.br
Unit: s
";
        assert_eq!(roff.to_roff(), expected);
    }
}
