//! A table that the terminal, HTML and Markdown reports each lay out in their own way.

use std::collections::HashMap;

use crate::program::rule::Standing;

pub(crate) struct Table {
    pub(crate) header: Vec<String>,
    pub(crate) rows: Vec<Row>,
    pub(crate) notes: Vec<String>,
    /// The marked cells, by the indexes of their row and column.
    pub(crate) tones: HashMap<(usize, usize), Tone>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Tone {
    Gain,
    Loss,
    /// A large difference that is not decided.
    Open,
}

impl Tone {
    pub(crate) fn of(standing: Standing) -> Option<Tone> {
        match standing {
            Standing::Faster => Some(Tone::Gain),
            Standing::Slower => Some(Tone::Loss),
            Standing::Same | Standing::Undecided => None,
        }
    }

    /// Returns the sign after a figure, which also works without colour.
    pub(crate) fn sign(self) -> char {
        match self {
            Tone::Gain => '*',
            Tone::Loss => '!',
            Tone::Open => '?',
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

    /// Gives a cell of the last row the sign and the colour of `tone`.
    pub(crate) fn mark(&mut self, column: usize, tone: Option<Tone>) {
        let Some(tone) = tone else { return };
        let Some(Row::Cells(cells)) = self.rows.last_mut() else {
            panic!("a row is added before it is marked")
        };

        cells[column].push(tone.sign());
        self.tones.insert((self.rows.len() - 1, column), tone);
    }
}
