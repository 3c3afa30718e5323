//! Converts the Markdown of the configuration reference to man(7) macros.
//!
//! It supports what those pages use: three levels of headings, paragraphs, flat bullet lists,
//! tables, fenced code, code spans and inline links. Blank lines must separate the blocks.

use clap_mangen::roff::{Inline, Roff, bold, line_break, roman};

/// Appends `markdown`, which starts with a heading.
pub fn append_markdown(roff: &mut Roff, markdown: &str) {
    let mut writer = BlockWriter {
        roff,
        is_indented: false,
        follows_heading: false,
    };

    for (index, part) in markdown.split("```").enumerate() {
        if index % 2 == 1 {
            writer.write_code(part);
            continue;
        }

        for block in part.split("\n\n") {
            writer.write_block(block.trim());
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
    fn write_block(&mut self, block: &str) {
        match block.split_once(' ') {
            Some((marker @ ("#" | "##" | "###"), title)) => self.write_heading(marker.len(), title),
            Some(("-", items)) => self.write_list(items),
            Some(("|", _)) => self.write_table(block),
            _ if block.is_empty() => {}
            _ => {
                self.start_paragraph();
                self.roff.text(convert_inline(block));
            }
        }
    }

    fn write_heading(&mut self, level: usize, title: &str) {
        self.end_indentation();

        let title = title.replace('`', "");
        match level {
            1 => self.roff.control("SH", [title.to_uppercase().as_str()]),
            2 => self.roff.control("SS", [title.as_str()]),
            _ => {
                self.is_indented = true;
                self.roff.control("PP", []).text([bold(title)]);
                self.roff.control("RS", ["4"])
            }
        };
        self.follows_heading = true;
    }

    /// Writes a fenced block, whose first line is its language.
    fn write_code(&mut self, code: &str) {
        self.start_paragraph();
        self.roff.control("RS", ["4"]).control("nf", []);
        for line in code.lines().skip(1) {
            self.roff.text([roman(line)]);
        }
        self.roff.control("fi", []).control("RE", []);
    }

    fn write_list(&mut self, items: &str) {
        self.follows_heading = false;
        for item in items.split("\n- ") {
            self.roff.control("IP", [r"\(bu", "2"]);
            self.roff.text(convert_inline(item));
        }
    }

    /// Writes each row as a list of labelled cells, which fits a terminal of any width.
    fn write_table(&mut self, table: &str) {
        let mut rows = table.lines().map(|row| row.trim_matches('|').split('|'));
        let labels = rows.next().into_iter().flatten();

        // The second line only underlines the labels.
        for row in rows.skip(1) {
            let mut lines = Vec::new();
            for (label, cell) in labels.clone().zip(row) {
                lines.extend(convert_inline(&format!("{}: {cell}", label.trim())));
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

/// Joins the lines of `text`, and makes its code spans bold.
fn convert_inline(text: &str) -> Vec<Inline> {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");

    let mut inlines = Vec::new();
    for (index, part) in line.split('`').enumerate() {
        if index % 2 == 1 {
            inlines.push(bold(part));
        } else {
            inlines.push(roman(replace_links(part).replace("**", "")));
        }
    }

    inlines
}

/// Replaces links with their text. One that leaves the reference is followed by its page.
fn replace_links(mut text: &str) -> String {
    let mut plain = String::new();
    while let Some((before, link)) = text.split_once("](")
        && let Some((target, after)) = link.split_once(')')
    {
        plain.push_str(before);
        let page = target.split('#').next().unwrap_or_default();
        if page.starts_with("../") && page != "../configuration.md" {
            // Only the pages of the reference are linked without their directory.
            let page = page.trim_start_matches("../");
            let directory = if page.contains('/') { "" } else { "reference/" };
            plain.push_str(&format!(" ({directory}{page})"));
        }
        text = after;
    }

    plain.push_str(text);
    plain.replace('[', "")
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
