//! A table that the terminal, HTML and Markdown reports each lay out in their own way.

use std::collections::HashMap;

use crate::program::rule::Standing;

pub(crate) struct Table {
    pub(crate) header: Vec<String>,
    pub(crate) rows: Vec<Row>,
    pub(crate) notes: Vec<String>,
    /// The coloured cells, by the indexes of their row and column.
    pub(crate) tones: HashMap<(usize, usize), Tone>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Tone {
    Gain,
    Loss,
}

impl Tone {
    pub(crate) fn of(standing: Standing) -> Option<Tone> {
        match standing {
            Standing::Faster => Some(Tone::Gain),
            Standing::Slower => Some(Tone::Loss),
            Standing::Same | Standing::Undecided => None,
        }
    }
}

pub(crate) enum Row {
    /// A heading that spans all columns.
    Group(String),
    Cells(Vec<String>),
}

impl Table {
    pub(crate) fn new(header: impl IntoIterator<Item = impl Into<String>>) -> Table {
        Table {
            header: header.into_iter().map(Into::into).collect(),
            rows: Vec::new(),
            notes: Vec::new(),
            tones: HashMap::new(),
        }
    }

    pub(crate) fn group(&mut self, title: &str) {
        self.rows.push(Row::Group(title.into()));
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(Row::Cells(cells.into_iter().collect()));
    }

    /// Divides a plain table into tables of at most `columns_max` columns. Each repeats the first column.
    pub(crate) fn split(&self, columns_max: usize) -> Vec<Table> {
        assert!(columns_max > 1 && self.notes.is_empty() && self.tones.is_empty());
        let part = |start: usize| {
            let select = |cells: &[String]| {
                Vec::from_iter(
                    cells.iter().take(1).chain(cells.iter().skip(start).take(columns_max - 1)).cloned(),
                )
            };
            let mut part = Table::new(select(&self.header));
            for row in &self.rows {
                match row {
                    Row::Group(title) => part.group(title),
                    Row::Cells(cells) => part.row(select(cells)),
                }
            }
            part
        };
        (1..self.header.len()).step_by(columns_max - 1).map(part).collect()
    }

    /// Colours a cell of the last row.
    pub(crate) fn colour(&mut self, column: usize, tone: Option<Tone>) {
        assert!(!self.rows.is_empty(), "a row is added before it is coloured");
        self.tones.extend(tone.map(|tone| ((self.rows.len() - 1, column), tone)));
    }
}
