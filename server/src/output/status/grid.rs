//! A table with one column per server. If it is wider than the terminal, it is split between
//! columns and server names are replaced with numbers.

use comfy_table::{Attribute, Cell, CellAlignment, ContentArrangement, Table, presets};

/// A table with some leading columns followed by one column per server.
pub(super) struct Grid {
    /// Headings of the leading columns.
    pub(super) lead: Vec<&'static str>,
    /// Each server's name and an optional state shown below it.
    pub(super) servers: Vec<(String, String)>,
    pub(super) rows: Vec<Row>,
}

/// One row of a [`Grid`].
pub(super) struct Row {
    /// The leading cells. The first is repeated in each block of a split table.
    pub(super) lead: Vec<String>,
    /// One cell per server.
    pub(super) cells: Vec<String>,
}

impl Grid {
    /// Renders the table. `width` is the terminal width, if there is a terminal.
    pub(super) fn render(&self, width: Option<usize>, colors: bool) -> String {
        let names: Vec<String> = self.servers.iter().map(|(name, _)| name.clone()).collect();
        let numbers: Vec<String> = (1..=names.len()).map(|number| number.to_string()).collect();
        let named = self.split_columns(&names, GAP, width);
        let numbered = self.split_columns(&numbers, GAP_SMALL, width);
        if named.len() <= numbered.len() {
            return self.blocks(&names, GAP, &named, colors);
        }
        let legend = numbers.iter().zip(&names).map(|(number, name)| format!("{number} {name}"));
        let legend = wrapped(&legend.collect::<Vec<_>>(), width);
        format!("{legend}\n{}", self.blocks(&numbers, GAP_SMALL, &numbered, colors))
    }

    /// Splits the server columns into ranges that fit `width`, with at least one column each.
    fn split_columns(
        &self,
        headings: &[String],
        gap: usize,
        width: Option<usize>,
    ) -> Vec<std::ops::Range<usize>> {
        let available = |first: usize| {
            let lead = (0..self.lead.len()).take(if first == 0 { usize::MAX } else { 1 });
            width
                .map(|width| width.saturating_sub(lead.map(|col| self.lead_width(col) + GAP).sum()))
        };
        let (mut ranges, mut first) = (Vec::new(), 0);
        while first < headings.len() {
            let (mut used, mut end) = (0, first);
            while end < headings.len() {
                used += self.server_width(headings, end) + gap;
                // The trailing gap of a line does not need to fit.
                if end > first && available(first).is_some_and(|available| used > available + gap) {
                    break;
                }
                end += 1;
            }
            ranges.push(first..end);
            first = end;
        }
        ranges
    }

    fn lead_width(&self, col: usize) -> usize {
        let cells = self.rows.iter().filter_map(|row| row.lead.get(col));
        cells.map(|cell| length(cell)).chain([length(self.lead[col])]).max().unwrap_or_default()
    }

    fn server_width(&self, headings: &[String], col: usize) -> usize {
        let cells = self.rows.iter().filter_map(|row| row.cells.get(col)).map(|cell| length(cell));
        let heading = [length(&headings[col]), length(&self.servers[col].1)];
        cells.chain(heading).max().unwrap_or_default()
    }

    fn blocks(
        &self,
        headings: &[String],
        gap: usize,
        ranges: &[std::ops::Range<usize>],
        colors: bool,
    ) -> String {
        let block = |range: &std::ops::Range<usize>| {
            let lead = if range.start == 0 { self.lead.len() } else { 1 };
            let mut table = Table::new();
            table.load_style(presets::NOTHING);
            table.set_content_arrangement(ContentArrangement::Disabled);
            if !colors {
                table.force_no_tty();
            }
            let states = self.servers[range.clone()].iter().any(|(_, state)| !state.is_empty());
            let leading = self.lead[..lead].iter().map(|text| (*text).to_owned());
            let servers = range.clone().map(|col| match states {
                true => format!("{}\n{}", headings[col], self.servers[col].1),
                false => headings[col].clone(),
            });
            let centered = |text: String| Cell::new(text).set_alignment(CellAlignment::Center);
            let bold = |cell: Cell| if colors { cell.add_attribute(Attribute::Bold) } else { cell };
            let header = leading.map(Cell::new).chain(servers.map(centered));
            table.set_header(header.map(bold));
            for row in &self.rows {
                let leading = row.lead[..lead].iter().map(Cell::new);
                let cells = row.cells[range.clone()].iter().cloned().map(centered);
                table.add_row(leading.chain(cells));
            }
            for (col, column) in table.column_iter_mut().enumerate() {
                let gap = if col < lead { GAP } else { gap };
                column.set_padding((0, u16::try_from(gap).unwrap_or_default()));
            }
            table.trim_fmt()
        };
        ranges.iter().map(block).collect::<Vec<_>>().join("\n\n")
    }
}

/// The number of spaces between two columns.
const GAP: usize = 2;
/// Spaces between numbered server columns.
const GAP_SMALL: usize = 1;
/// The separator between the items on one line of [`wrapped`].
const ITEM_SEPARATOR: &str = "   ";

fn length(text: &str) -> usize {
    text.chars().count()
}

/// Joins `items`, wrapping lines at `width`.
pub(super) fn wrapped(items: &[String], width: Option<usize>) -> String {
    let mut lines: Vec<String> = Vec::new();
    for item in items {
        match lines.last_mut() {
            Some(line)
                if width.is_none_or(|width| {
                    length(line) + ITEM_SEPARATOR.len() + length(item) <= width
                }) =>
            {
                line.push_str(ITEM_SEPARATOR);
                line.push_str(item);
            }
            _ => lines.push(item.clone()),
        }
    }
    lines.join("\n")
}
