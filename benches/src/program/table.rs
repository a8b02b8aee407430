//! A table that the terminal, HTML and Markdown reports each lay out in their own way.

pub(crate) struct Table {
    pub(crate) header: Vec<String>,
    pub(crate) rows: Vec<Row>,
    pub(crate) notes: Vec<String>,
}

pub(crate) enum Row {
    /// A heading that spans all columns.
    Group(String),
    Cells(Vec<String>),
}

impl Table {
    pub(crate) fn new(header: impl IntoIterator<Item = impl Into<String>>) -> Table {
        Table { header: header.into_iter().map(Into::into).collect(), rows: Vec::new(), notes: Vec::new() }
    }

    pub(crate) fn group(&mut self, title: &str) {
        self.rows.push(Row::Group(title.into()));
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(Row::Cells(cells.into_iter().collect()));
    }
}
