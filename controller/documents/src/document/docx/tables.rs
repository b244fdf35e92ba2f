//! Reads Word's tables: their merged cells, and the emphasis that their styles give to a header.

use roxmltree::Node;

use super::{DocxReader, styles};
use crate::document::Error;
use crate::document::colour::Colour;
use crate::document::flow::BufferedParagraphOrTable;
use crate::document::outline::flatten;
use crate::document::package::XmlNodeExt;
use crate::document::table::{TableCell, TableRow};

/// No text fits into a narrower column: 3 mm, in twentieths of a point.
const MIN_COLUMN_WIDTH_TWIPS: u32 = 170;

impl DocxReader<'_> {
    pub(super) fn read_table(
        &mut self,
        node: Node<'_, '_>,
        items: &mut Vec<BufferedParagraphOrTable>,
    ) -> Result<(), Error> {
        let mut row_nodes = rows_or_cells(node, "tr");
        row_nodes.retain(|row| {
            row.child("trPr")
                .is_none_or(|properties| properties.child("del").is_none())
        });
        // A table of one column is a frame around ordinary text.
        if row_nodes
            .iter()
            .all(|row| rows_or_cells(*row, "tc").len() == 1)
        {
            for row in row_nodes {
                self.read_items(row, items)?;
            }
            return Ok(());
        }

        let mut rows: Vec<TableRow> = Vec::new();
        for node in row_nodes {
            rows.push(self.read_row(node, rows.last())?);
        }
        self.apply_table_style(node, &mut rows);
        remove_sliver_columns(node, &mut rows);
        items.push(BufferedParagraphOrTable::Table {
            rows,
            has_caption: false,
        });
        Ok(())
    }

    fn read_row(
        &mut self,
        node: Node<'_, '_>,
        above: Option<&TableRow>,
    ) -> Result<TableRow, Error> {
        let properties = node.child("trPr").unwrap_or(node);
        let mut row = TableRow {
            cells: Vec::new(),
            is_header: properties.child_flag("tblHeader") == Some(true),
        };
        let skipped = properties.child("gridBefore");
        let mut column = skipped
            .and_then(|skipped| skipped.parse_attr("val"))
            .unwrap_or(0);
        for node in rows_or_cells(node, "tc") {
            let properties = node.child("tcPr").unwrap_or(node);
            let span = properties
                .child("gridSpan")
                .and_then(|span| span.parse_attr("val"));
            self.has_non_bold_text = false;
            let mut cell =
                TableCell::new(column, span.unwrap_or(1), &flatten(&self.read_cell(node)?));
            cell.is_bold = !self.has_non_bold_text;
            cell.is_shaded = is_shaded(properties);
            column = cell.columns.end;

            let continues = |merge| {
                cell.text.is_empty()
                    && properties.child(merge).is_some()
                    && properties.child_val(merge) != Some("restart")
            };
            match (
                above.and_then(|row| row.cell_at(cell.columns.start)),
                row.cells.last_mut(),
            ) {
                (_, Some(left)) if continues("hMerge") => left.columns.end = column,
                (Some(upper), _) if continues("vMerge") => row.cells.push(TableCell {
                    columns: cell.columns,
                    ..upper.clone()
                }),
                _ => row.cells.push(cell),
            }
        }
        Ok(row)
    }

    /// A table's style may emphasize its first row and its first column.
    fn apply_table_style(&self, table: Node<'_, '_>, rows: &mut [TableRow]) {
        let Some(properties) = table.child("tblPr") else {
            return;
        };
        let is_on = |name, bit: u16| match properties.child("tblLook") {
            Some(look) if look.attr(name).is_some() => look.is_set(name),
            Some(look) => u16::from_str_radix(look.attr("val").unwrap_or(""), 16)
                .is_ok_and(|bits| bits & bit != 0),
            None => true,
        };
        let emphasize = |part, cells: &mut dyn Iterator<Item = &mut TableCell>| {
            let rules = self.styles.conditional_formats(properties, part);
            let is_bold = rules
                .iter()
                .rev()
                .find_map(|rule| rule.child("rPr")?.child_flag("b"))
                == Some(true);
            let has_shading = rules
                .iter()
                .filter_map(|rule| rule.child("tcPr"))
                .any(is_shaded);
            for cell in cells {
                cell.is_bold |= is_bold;
                cell.is_shaded |= has_shading;
            }
        };
        if is_on("firstRow", 0x20) {
            emphasize(
                "firstRow",
                &mut rows.iter_mut().take(1).flat_map(|row| &mut row.cells),
            );
        }
        if is_on("firstColumn", 0x80) {
            emphasize(
                "firstCol",
                &mut rows.iter_mut().filter_map(|row| row.cells.first_mut()),
            );
        }
    }
}

fn is_shaded(properties: Node<'_, '_>) -> bool {
    styles::shading(properties).is_some_and(|colour| !colour.looks_like(Colour::WHITE))
}

/// Where the borders of two rows miss each other slightly, Word adds a narrow column between them. A cell would then
/// seem to reach below the header of its neighbour.
fn remove_sliver_columns(table: Node<'_, '_>, rows: &mut [TableRow]) {
    let columns = table
        .children_named("tblGrid")
        .flat_map(|grid| grid.children_named("gridCol"));
    let is_sliver = |column: Node<'_, '_>| {
        column
            .parse_attr::<u32>("w")
            .is_some_and(|width| width < MIN_COLUMN_WIDTH_TWIPS)
    };
    let slivers: Vec<_> = (0..)
        .zip(columns)
        .filter(|(_, column)| is_sliver(*column))
        .map(|(index, _)| index)
        .collect();
    let without_slivers = |edge: usize| edge - slivers.partition_point(|sliver| *sliver < edge);

    // Some programs write widths that mean nothing.
    let mut filled = rows
        .iter()
        .flat_map(|row| &row.cells)
        .filter(|cell| !cell.text.is_empty());
    if filled.all(|cell| without_slivers(cell.columns.start) < without_slivers(cell.columns.end)) {
        for cell in rows.iter_mut().flat_map(|row| &mut row.cells) {
            cell.columns = without_slivers(cell.columns.start)..without_slivers(cell.columns.end);
        }
    }
}

/// The rows of a table or the cells of a row, including those within content controls.
fn rows_or_cells<'a, 'x>(parent: Node<'a, 'x>, name: &str) -> Vec<Node<'a, 'x>> {
    let within = |child: Node<'a, 'x>| {
        if child.name() == name {
            vec![child]
        } else {
            rows_or_cells(child, name)
        }
    };
    parent.children().flat_map(within).collect()
}
