//! Describes the columns of a listing once, for its table and for its JSON.

use serde_json::Value;

use super::{Format, format_row, format_table, json_line, print_json, print_line};
use crate::failure::Failure;

/// One property of a listed item.
pub struct Column<T> {
    /// Heading in the table, if the table has this column.
    title: Option<&'static str>,
    /// Name in the JSON object, if that has this field.
    key: Option<&'static str>,
    value: fn(&T) -> Value,
    is_in_json: fn(&T) -> bool,
}

impl<T> Column<T> {
    pub const fn both(title: &'static str, key: &'static str, value: fn(&T) -> Value) -> Self {
        Column { title: Some(title), key: Some(key), value, is_in_json: |_| true }
    }

    pub const fn text(title: &'static str, value: fn(&T) -> Value) -> Self {
        Column { key: None, ..Self::both(title, "", value) }
    }

    pub const fn json(key: &'static str, value: fn(&T) -> Value) -> Self {
        Column { title: None, ..Self::both("", key, value) }
    }

    /// Omits the field from the JSON of other items.
    pub const fn only(self, is_in_json: fn(&T) -> bool) -> Self {
        Column { is_in_json, ..self }
    }
}

/// The columns of one kind of item.
pub struct Table<T: 'static>(pub &'static [Column<T>]);

impl<T> Table<T> {
    pub fn object(&self, item: &T) -> Value {
        let columns = self.0.iter().filter(|column| (column.is_in_json)(item));
        columns.filter_map(|column| Some((column.key?, (column.value)(item)))).collect()
    }

    pub fn array(&self, items: &[T]) -> Value {
        items.iter().map(|item| self.object(item)).collect()
    }

    /// Formats one item of a stream, as unaligned cells or as JSON.
    pub fn line(&self, format: Format, item: &T) -> String {
        match format {
            Format::Json => json_line(&self.object(item)),
            Format::Table => format_row(&self.cells(item)),
        }
    }

    pub fn list<'a>(&self, items: impl IntoIterator<Item = &'a T>) -> Listing {
        let (rows, objects) = items.into_iter().map(|item| (self.cells(item), self.object(item))).unzip();
        Listing { header: self.0.iter().filter_map(|column| column.title).collect(), rows, objects }
    }

    fn cells(&self, item: &T) -> Vec<String> {
        let columns = self.0.iter().filter(|column| column.title.is_some());
        columns.map(|column| cell((column.value)(item))).collect()
    }
}

fn cell(value: Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::Bool(is_true) => if is_true { "yes" } else { "no" }.to_owned(),
        Value::String(text) => text,
        Value::Array(values) => values.into_iter().map(cell).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// Items as table rows and as JSON, in the same order.
pub struct Listing {
    pub header: Vec<&'static str>,
    pub rows: Vec<Vec<String>>,
    pub objects: Vec<Value>,
}

impl Listing {
    /// Returns a table of one column, whose JSON is an array of strings.
    pub fn of_names(title: &'static str, names: impl IntoIterator<Item = String>) -> Listing {
        let (rows, objects) = names.into_iter().map(|name| (vec![name.clone()], name.into())).unzip();
        Listing { header: vec![title], rows, objects }
    }

    /// Appends a column to the table, unless all of its cells are empty.
    pub fn add_optional(&mut self, title: &'static str, cells: impl IntoIterator<Item = String>) {
        let cells: Vec<String> = cells.into_iter().collect();
        if cells.iter().all(String::is_empty) {
            return;
        }

        self.header.push(title);
        for (row, cell) in self.rows.iter_mut().zip(cells) {
            row.push(if cell.is_empty() { "-".to_owned() } else { cell });
        }
    }

    pub fn text(self) -> String {
        format_table(&self.header, self.rows)
    }

    pub fn print(self, format: Format) -> Result<(), Failure> {
        match format {
            Format::Json => print_json(&self.objects.into()),
            Format::Table => print_line(&self.text()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NUMBERS: Table<u32> = Table(&[
        Column::both("NUMBER", "number", |number| json!(number)),
        Column::text("EVEN", |number| json!(number % 2 == 0)),
        Column::text("PREVIOUS", |number| json!(number.checked_sub(1))),
        Column::json("half", |number| json!(number / 2)).only(|number| number % 2 == 0),
    ]);

    #[test]
    fn columns_appear_only_in_their_formats() {
        assert_eq!(NUMBERS.list(&[0, 3]).text(), "NUMBER  EVEN  PREVIOUS\n0       yes   -\n3       no    2");
        assert_eq!(NUMBERS.array(&[4, 3]), json!([{ "number": 4, "half": 2 }, { "number": 3 }]));
    }

    #[test]
    fn optional_column_needs_one_value() {
        let mut listing = Listing::of_names("NAME", ["a", "b"].map(String::from));
        listing.add_optional("EMPTY", ["", ""].map(String::from));
        listing.add_optional("NOTE", ["", "x"].map(String::from));
        assert_eq!(listing.text(), "NAME  NOTE\na     -\nb     x");
    }
}
