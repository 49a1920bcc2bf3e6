//! Text tables for a terminal. Numbers have three or four digits, which is enough to compare them.

use std::io::Write as _;

use tabwriter::TabWriter;

/// Returns the rows below the headers, with two spaces between columns.
pub(crate) fn table(headers: &[&str], rows: &[Vec<String>]) -> String {
    let mut writer = TabWriter::new(Vec::new());
    for line in std::iter::once(headers.join("\t")).chain(rows.iter().map(|row| row.join("\t"))) {
        writeln!(writer, "{line}").expect("writing to memory succeeds");
    }
    String::from_utf8_lossy_owned(writer.into_inner().expect("writing to memory succeeds"))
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

    #[test]
    fn columns_are_aligned_past_empty_cells() {
        let rows = [["put", "", "1,234"], ["keepalive", "64", "7"]].map(|row| row.map(str::to_owned).into());
        let expected = "name       µs  rate\nput            1,234\nkeepalive  64  7\n";
        assert_eq!(table(&["name", "µs", "rate"], &rows), expected);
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
