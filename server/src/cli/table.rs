//! Fits tables to the width of the terminal. Output to a pipe has all columns, and one line for each row.

use comfy_table::presets::UTF8_FULL_CONDENSED;
use comfy_table::{Cell, ColumnConstraint, ContentArrangement, Table, Width};

/// A cell of up to this width stays on one line.
const SHORT_CELL: u16 = 12;
/// The spaces around a cell's text.
const PADDING: u16 = 2;

/// Creates an empty table with these column titles, in the style of the command line's output.
pub(super) fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_FULL_CONDENSED);
    table.set_content_arrangement(ContentArrangement::Dynamic);
    table.set_header(header.iter().copied());
    table
}

/// Renders a table. If it is too wide, the `optional` columns are hidden in the given order, until no word has to be split.
pub(crate) fn fitted(mut table: Table, optional: &[&str]) -> String {
    let Some(width) = table.width().filter(|width| *width > 0) else {
        return table.force_no_tty().to_string();
    };
    let mut visible = columns(&table);
    let column_count = visible.len();
    for title in optional {
        if spare_width(&visible, width).is_none()
            && let Some(position) = visible.iter().position(|column| column.title == *title)
        {
            constrain(
                &mut table,
                visible.remove(position).index,
                ColumnConstraint::Hidden,
            );
        }
    }
    // The columns that are closest to their full width get the spare width first, so that as few columns as possible wrap.
    if let Some(mut spare) = spare_width(&visible, width) {
        visible.sort_by_key(|column| column.full_width - column.min_width);
        for column in &visible {
            let extra = spare.min(column.full_width - column.min_width);
            spare -= extra;
            let fixed = Width::Fixed(column.min_width + extra + PADDING);
            constrain(&mut table, column.index, ColumnConstraint::Absolute(fixed));
        }
    }
    match column_count - visible.len() {
        0 => table.to_string(),
        hidden => format!(
            "{table}\nHidden columns: {hidden}. A wider terminal or `| less -S` shows them."
        ),
    }
}

fn constrain(table: &mut Table, column: usize, constraint: ColumnConstraint) {
    let column = table.column_mut(column).expect("the header has the column");
    column.set_constraint(constraint);
}

struct Column {
    index: usize,
    title: String,
    /// The smallest width at which no word is split and no short cell is wrapped.
    min_width: u16,
    /// The width at which no cell is wrapped.
    full_width: u16,
}

fn columns(table: &Table) -> Vec<Column> {
    let column = |(index, full_width): (usize, u16)| {
        let cells = table.column_cells_with_header_iter(index).flatten();
        let cells: Vec<String> = cells.map(Cell::content).collect();
        let words = cells.iter().flat_map(|cell| cell.split(' '));
        let longest = words.map(|word| word.chars().count()).max().unwrap_or(0);
        let longest = u16::try_from(longest).unwrap_or(full_width);
        Column {
            index,
            title: cells.into_iter().next().unwrap_or_default(),
            min_width: longest.max(SHORT_CELL).min(full_width),
            full_width,
        }
    };
    let widths = table.column_max_content_widths();
    widths.into_iter().enumerate().map(column).collect()
}

/// Returns the part of `width` that remains after the columns' minimum widths and borders, or `None` if they do not fit.
fn spare_width(columns: &[Column], width: u16) -> Option<u16> {
    // The table's left border takes one character, and so does the right border of each column.
    columns.iter().try_fold(width - 1, |remaining, column| {
        remaining
            .checked_sub(column.min_width)?
            .checked_sub(PADDING + 1)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_hidden_before_a_word_is_split() {
        let (address, path) = ("node-1.storage.example:8080", "/var/lib/multiraft/node-1");
        for width in 57..140 {
            let mut rows = table(&["API", "data", "free", "state"]);
            rows.add_row([address, path, "2.00 GiB", "STUCK, look at its disk"]);
            rows.set_width(width);
            let text = fitted(rows, &["absent", "data", "free"]);
            let border = text.lines().next().unwrap_or_default();
            assert!(border.chars().count() <= width.into(), "{text}");
            assert!(
                text.contains(address) && text.contains("2.00 GiB"),
                "{text}"
            );
            assert_eq!(text.contains(path), width >= 85, "{text}");
            assert_eq!(text.contains("Hidden columns: 1"), width < 85, "{text}");
        }
    }
}
