//! Text tables for a terminal. Numbers have three or four digits, which is enough to compare them.

/// A table whose first `left` columns contain words and are left-aligned. The others contain
/// numbers and are right-aligned.
pub(crate) struct Table {
    left: usize,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(left: usize, headers: &[&str]) -> Self {
        Self { left, rows: vec![headers.iter().map(ToString::to_string).collect()] }
    }

    pub(crate) fn row(&mut self, cells: Vec<String>) {
        self.rows.push(cells);
    }

    /// Returns the table with two spaces between columns.
    pub(crate) fn text(&self) -> String {
        let widths = self.widths();
        let format_row =
            |row: &Vec<String>| format!("{}\n", self.pad_row(row, &widths).join("  ").trim_end());
        self.rows.iter().map(format_row).collect()
    }

    /// Returns the width of each column's longest cell, in characters.
    fn widths(&self) -> Vec<usize> {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |index: usize| {
            self.rows.iter().filter_map(|row| row.get(index)).map(|cell| cell.chars().count()).max()
        };
        (0..columns).map(|index| width(index).unwrap_or(0)).collect()
    }

    fn pad_row(&self, row: &[String], widths: &[usize]) -> Vec<String> {
        row.iter().enumerate().map(|(column, cell)| self.pad(column, cell, widths[column])).collect()
    }

    fn pad(&self, column: usize, cell: &str, width: usize) -> String {
        if column < self.left { format!("{cell:<width$}") } else { format!("{cell:>width$}") }
    }
}

/// Formats a number for display, with thousands separators. Only values below 100 get decimals.
pub(crate) fn format_number(value: f64) -> String {
    match value.abs() {
        magnitude if magnitude >= 100.0 || magnitude.fract() == 0.0 => group_thousands(value.round() as i64),
        magnitude if magnitude >= 10.0 => format!("{value:.1}"),
        magnitude if magnitude >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

/// Formats an integer with commas as thousands separators.
fn group_thousands(value: i64) -> String {
    let digits = value.unsigned_abs().to_string();
    let mut text = String::from(if value < 0 { "-" } else { "" });

    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Table {
        let mut table = Table::new(1, &["name", "µs"]);
        table.row(vec!["put".into(), "1,234".into()]);
        table.row(vec!["serializable".into(), "7".into()]);
        table
    }

    #[test]
    fn text_is_left_aligned_and_numbers_right_aligned() {
        assert_eq!(sample().text(), "name             µs\nput           1,234\nserializable      7\n");
    }

    #[test]
    fn number_groups_digits_and_rounds_by_magnitude() {
        let cases =
            [(0.0, "0"), (64.0, "64"), (0.1234, "0.123"), (1.234, "1.23"), (12.34, "12.3"), (123.4, "123")];
        for (value, text) in
            cases.into_iter().chain([(1_234_567.0, "1,234,567"), (-4321.0, "-4,321"), (999.9, "1,000")])
        {
            assert_eq!(format_number(value), text);
        }
    }
}
