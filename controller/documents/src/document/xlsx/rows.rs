//! Reads the rows of one sheet, and what each of their cells shows.

use calamine::Dimensions;
use roxmltree::Node;

use super::text::{XlsxCellText, unescape};
use super::{
    XlsxWorkbookShared, cell_range, list_items, parse_cell_reference, requests_recalculation,
};
use crate::document::colour::Colour;
use crate::document::outline::ParsedBlock;
use crate::document::package::XmlNodeExt;
use crate::document::sheet::SheetBuilder;
use crate::document::table::{MAX_TABLE_COLUMNS, TableCell, TableRow};
use crate::document::warnings::{WarningCollector, WarningKind};
use crate::document::{Error, damaged};

pub(super) struct XlsxRowReader<'a> {
    shared: &'a XlsxWorkbookShared,
    sheet: SheetBuilder,
    /// The rows that are defined as the headers of tables.
    header_rows: Vec<u32>,
    is_hidden: bool,
    /// Whether each column is hidden.
    hidden_columns: Vec<bool>,
    /// Whether conditional formatting, a table's style or a picture may colour any cell.
    has_other_colours: bool,
    needs_recalculation: bool,
    /// The cells that the last array formula fills. Only the first of them has the formula.
    array_formula_range: Option<Dimensions>,
    next_row: u32,
}

/// A cell as the file stores it: its `c` element, type, value and formula.
#[derive(Clone, Copy)]
struct XlsxRawCell<'a, 'x> {
    node: Node<'a, 'x>,
    cell_type: &'a str,
    value: Option<&'a str>,
    formula: Option<Node<'a, 'x>>,
}

impl<'a> XlsxRowReader<'a> {
    /// `frame` is the sheet without its rows.
    pub fn new(
        shared: &'a XlsxWorkbookShared,
        frame: Node<'_, '_>,
        header_rows: Vec<u32>,
        is_hidden: bool,
    ) -> Self {
        let mut sheet = SheetBuilder::new();
        for area in list_items(frame, "mergeCells").filter_map(cell_range) {
            sheet.add_merged_range(area);
        }
        let mut hidden_columns = vec![false; MAX_TABLE_COLUMNS];
        for columns in list_items(frame, "cols")
            .filter(|columns| columns.is_set("hidden"))
            .take(MAX_TABLE_COLUMNS)
        {
            let first = columns
                .parse_attr::<usize>("min")
                .unwrap_or(0)
                .saturating_sub(1);
            let end = columns
                .parse_attr("max")
                .unwrap_or(0)
                .min(MAX_TABLE_COLUMNS);
            hidden_columns[first.min(end)..end].fill(true);
        }
        let may_colour_cells = |node: Node<'_, '_>| {
            matches!(
                node.name(),
                "conditionalFormatting" | "tableParts" | "picture"
            )
        };
        Self {
            shared,
            sheet,
            header_rows,
            is_hidden,
            hidden_columns,
            has_other_colours: frame.children().any(may_colour_cells),
            needs_recalculation: shared.needs_recalculation
                || frame
                    .children_named("sheetCalcPr")
                    .any(requests_recalculation),
            array_formula_range: None,
            next_row: 0,
        }
    }

    pub fn push(
        &mut self,
        node: Node<'_, '_>,
        warnings: &mut WarningCollector,
    ) -> Result<(), Error> {
        let index = node
            .parse_attr::<u32>("r")
            .map_or(self.next_row, |number| number.saturating_sub(1));
        self.next_row = index.saturating_add(1);
        let is_hidden = node.is_set("hidden");
        let mut row = TableRow {
            is_header: self.header_rows.contains(&index),
            ..TableRow::default()
        };
        let mut column = 0;
        for node in node.children_named("c") {
            column = node
                .attr("r")
                .and_then(parse_cell_reference)
                .map_or(column, |(_, column)| column);
            let raw_cell = XlsxRawCell::of(node);
            if !self.lacks_value(&raw_cell, index, column, warnings) {
                let is_hidden = self.is_hidden
                    || (is_hidden && !self.sheet.spans_later_rows(index, column))
                    || self.hidden_columns.get(column as usize) == Some(&true);
                row.cells
                    .push(self.read_cell(&raw_cell, column, is_hidden, warnings)?);
            }
            column += 1;
        }
        self.sheet.push_row(index, row, is_hidden, warnings)
    }

    pub fn finish(self, warnings: &mut WarningCollector) -> Result<Vec<ParsedBlock>, Error> {
        self.sheet.finish(warnings)
    }

    /// Whether the file has a placeholder where a spreadsheet shows a picture or a formula's result.
    fn lacks_value(
        &mut self,
        raw_cell: &XlsxRawCell<'_, '_>,
        row: u32,
        column: u32,
        warnings: &mut WarningCollector,
    ) -> bool {
        let XlsxRawCell {
            node,
            cell_type,
            value,
            formula,
        } = *raw_cell;
        // Excel's pictures refer to metadata, and those of WPS are a function.
        let is_picture = (cell_type == "e" && node.attr("vm").is_some())
            || formula
                .and_then(|formula| formula.text())
                .is_some_and(|text| text.contains("DISPIMG("))
            || value.is_some_and(|text| text.starts_with("=DISPIMG("));
        if is_picture {
            warnings.add(WarningKind::Pictures, 1);
            return true;
        }

        if let Some(array) = formula.filter(|formula| formula.attr("t") == Some("array")) {
            self.array_formula_range = cell_range(array);
        }
        let is_result = formula.is_some()
            || self
                .array_formula_range
                .is_some_and(|array| array.contains(row, column));
        let is_missing = is_result
            && match (cell_type, value) {
                ("inlineStr", _) => false,
                ("str", None) if node.child("v").is_some() => self.needs_recalculation,
                (_, None) => true,
                ("s", _) => false,
                (_, Some(value)) => self.needs_recalculation && value.parse() == Ok(0.0),
            };
        warnings.add(WarningKind::FormulasWithoutValues, is_missing.into());
        is_missing
    }

    fn read_cell(
        &self,
        raw_cell: &XlsxRawCell<'_, '_>,
        column: u32,
        is_hidden: bool,
        warnings: &mut WarningCollector,
    ) -> Result<TableCell, Error> {
        let node = raw_cell.node;
        let (mut look, format) = self.shared.styles.get(node.parse_attr("s").unwrap_or(0));
        look.is_hidden = is_hidden;
        let is_white = look.background.looks_like(Colour::WHITE);
        let is_shaded = !is_white && look.background != Colour::Unknown;
        if is_white && (self.has_other_colours || format.has_colour) {
            look.background = Colour::Unknown;
        }

        let mut line = String::new();
        let mut is_bold = look.is_bold;
        let mut write =
            |text: &XlsxCellText, line: &mut String, warnings: &mut WarningCollector| {
                is_bold = text.is_bold(look);
                text.write(look, line, warnings);
                format.apply_to_text(line, warnings);
            };
        match (raw_cell.cell_type, raw_cell.value) {
            ("inlineStr", None) => write(
                &XlsxCellText::parse(node.child("is").unwrap_or(node)),
                &mut line,
                warnings,
            ),
            (_, None) => {}
            ("s", Some(index)) => write(self.shared_string(index)?, &mut line, warnings),
            ("b", Some("0" | "false")) => look.write("FALSE", &mut line, warnings),
            ("b", _) => look.write("TRUE", &mut line, warnings),
            ("n", Some(value)) => {
                look.write(&format.format_number(value, warnings), &mut line, warnings)
            }
            (_, Some(value)) => write(
                &XlsxCellText::Plain(unescape(value).into()),
                &mut line,
                warnings,
            ),
        }
        Ok(TableCell {
            is_bold,
            is_shaded,
            ..TableCell::new(column as usize, 1, &line)
        })
    }

    fn shared_string(&self, index: &str) -> Result<&XlsxCellText, Error> {
        let index = index.trim().parse().unwrap_or(usize::MAX);
        let string = self.shared.shared_strings.get(index);
        string.ok_or_else(|| damaged("spreadsheet", "the text of a cell is missing"))
    }
}

impl<'a, 'x> XlsxRawCell<'a, 'x> {
    fn of(node: Node<'a, 'x>) -> Self {
        Self {
            node,
            cell_type: node.attr("t").unwrap_or("n"),
            value: node.child("v").and_then(|value| value.text()),
            formula: node.child("f"),
        }
    }
}
