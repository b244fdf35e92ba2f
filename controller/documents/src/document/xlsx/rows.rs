//! Reads the rows of one sheet, and what each of their cells shows.

use calamine::Dimensions;
use roxmltree::Node;

use super::text::{Text, unescape};
use super::{Shared, area, asks_for_calculation, list, position};
use crate::document::colour::Colour;
use crate::document::gaps::{Gap, Gaps};
use crate::document::outline::Block;
use crate::document::package::Xml;
use crate::document::sheet::Sheet;
use crate::document::table::{COLUMNS, Cell, Row};
use crate::document::{Error, damaged};

pub(super) struct Rows<'a> {
    shared: &'a Shared,
    sheet: Sheet,
    /// The rows that are defined as the heads of tables.
    heads: Vec<u32>,
    is_hidden: bool,
    /// For each column.
    hidden_columns: Vec<bool>,
    /// Whether a rule, a table's style or a picture may colour any cell.
    has_other_colours: bool,
    is_uncalculated: bool,
    /// The cells that the last array formula fills. Only the first of them has the formula.
    array: Option<Dimensions>,
    next: u32,
}

/// What the file says of a cell.
#[derive(Clone, Copy)]
struct Stored<'a, 'x> {
    cell: Node<'a, 'x>,
    kind: &'a str,
    value: Option<&'a str>,
    formula: Option<Node<'a, 'x>>,
}

impl<'a> Rows<'a> {
    /// `frame` is the sheet without its rows.
    pub fn new(shared: &'a Shared, frame: Node<'_, '_>, heads: Vec<u32>, is_hidden: bool) -> Self {
        let mut sheet = Sheet::new();
        for area in list(frame, "mergeCells").filter_map(area) {
            sheet.merge(area);
        }
        let mut hidden_columns = vec![false; COLUMNS];
        for columns in list(frame, "cols")
            .filter(|columns| columns.is_set("hidden"))
            .take(COLUMNS)
        {
            let first = columns
                .number::<usize>("min")
                .unwrap_or(0)
                .saturating_sub(1);
            let end = columns.number("max").unwrap_or(0).min(COLUMNS);
            hidden_columns[first.min(end)..end].fill(true);
        }
        let colours = |node: Node<'_, '_>| {
            matches!(
                node.name(),
                "conditionalFormatting" | "tableParts" | "picture"
            )
        };
        Self {
            shared,
            sheet,
            heads,
            is_hidden,
            hidden_columns,
            has_other_colours: frame.children().any(colours),
            is_uncalculated: shared.is_uncalculated
                || frame.all("sheetCalcPr").any(asks_for_calculation),
            array: None,
            next: 0,
        }
    }

    pub fn push(&mut self, node: Node<'_, '_>, gaps: &mut Gaps) -> Result<(), Error> {
        let index = node
            .number::<u32>("r")
            .map_or(self.next, |number| number.saturating_sub(1));
        self.next = index.saturating_add(1);
        let is_hidden = node.is_set("hidden");
        let mut row = Row {
            is_head: self.heads.contains(&index),
            ..Row::default()
        };
        let mut column = 0;
        for node in node.all("c") {
            column = node
                .attr("r")
                .and_then(position)
                .map_or(column, |(_, column)| column);
            let stored = Stored::of(node);
            if !self.lacks_value(&stored, index, column, gaps) {
                let is_hidden = self.is_hidden
                    || (is_hidden && !self.sheet.reaches_down(index, column))
                    || self.hidden_columns.get(column as usize) == Some(&true);
                row.cells.push(self.cell(&stored, column, is_hidden, gaps)?);
            }
            column += 1;
        }
        self.sheet.push(index, row, is_hidden, gaps)
    }

    pub fn finish(self, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
        self.sheet.finish(gaps)
    }

    /// Whether the file has a placeholder where a spreadsheet shows a picture or a formula's result.
    fn lacks_value(
        &mut self,
        stored: &Stored<'_, '_>,
        row: u32,
        column: u32,
        gaps: &mut Gaps,
    ) -> bool {
        let Stored {
            cell,
            kind,
            value,
            formula,
        } = *stored;
        // Excel's pictures refer to metadata, and those of WPS are a function.
        let is_picture = (kind == "e" && cell.attr("vm").is_some())
            || formula
                .and_then(|formula| formula.text())
                .is_some_and(|text| text.contains("DISPIMG("))
            || value.is_some_and(|text| text.starts_with("=DISPIMG("));
        if is_picture {
            gaps.add(Gap::Pictures, 1);
            return true;
        }

        if let Some(array) = formula.filter(|formula| formula.attr("t") == Some("array")) {
            self.array = area(array);
        }
        let is_result =
            formula.is_some() || self.array.is_some_and(|array| array.contains(row, column));
        let is_missing = is_result
            && match (kind, value) {
                ("inlineStr", _) => false,
                ("str", None) if cell.child("v").is_some() => self.is_uncalculated,
                (_, None) => true,
                ("s", _) => false,
                (_, Some(value)) => self.is_uncalculated && value.parse() == Ok(0.0),
            };
        gaps.add(Gap::Formulas, is_missing.into());
        is_missing
    }

    fn cell(
        &self,
        stored: &Stored<'_, '_>,
        column: u32,
        is_hidden: bool,
        gaps: &mut Gaps,
    ) -> Result<Cell, Error> {
        let node = stored.cell;
        let (mut look, format) = self.shared.styles.get(node.number("s").unwrap_or(0));
        look.is_hidden = is_hidden;
        let is_white = look.background.looks_like(Colour::WHITE);
        let is_shaded = !is_white && look.background != Colour::Unknown;
        if is_white && (self.has_other_colours || format.has_colour) {
            look.background = Colour::Unknown;
        }

        let mut line = String::new();
        let mut is_bold = look.is_bold;
        let mut write = |text: &Text, line: &mut String, gaps: &mut Gaps| {
            is_bold = text.is_bold(look);
            text.write(look, line, gaps);
            format.apply_to_text(line, gaps);
        };
        match (stored.kind, stored.value) {
            ("inlineStr", None) => {
                write(&Text::of(node.child("is").unwrap_or(node)), &mut line, gaps)
            }
            (_, None) => {}
            ("s", Some(index)) => write(self.string(index)?, &mut line, gaps),
            ("b", Some("0" | "false")) => look.write("FALSE", &mut line, gaps),
            ("b", _) => look.write("TRUE", &mut line, gaps),
            ("n", Some(value)) => look.write(&format.number(value, gaps), &mut line, gaps),
            (_, Some(value)) => write(&Text::Plain(unescape(value).into()), &mut line, gaps),
        }
        Ok(Cell {
            is_bold,
            is_shaded,
            ..Cell::new(column as usize, 1, &line)
        })
    }

    fn string(&self, index: &str) -> Result<&Text, Error> {
        let index = index.trim().parse().unwrap_or(usize::MAX);
        let string = self.shared.strings.get(index);
        string.ok_or_else(|| damaged("spreadsheet", "the text of a cell is missing"))
    }
}

impl<'a, 'x> Stored<'a, 'x> {
    fn of(cell: Node<'a, 'x>) -> Self {
        Self {
            cell,
            kind: cell.attr("t").unwrap_or("n"),
            value: cell.child("v").and_then(|value| value.text()),
            formula: cell.child("f"),
        }
    }
}
