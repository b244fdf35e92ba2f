//! Reads Word's tables: their merged cells, and the emphasis that their styles give to a head.

use roxmltree::Node;

use super::{Reader, styles};
use crate::document::Error;
use crate::document::colour::Colour;
use crate::document::flow::Item;
use crate::document::outline::flatten;
use crate::document::package::Xml;
use crate::document::table::{Cell, Row};

/// No text fits into a narrower column: 3 mm, in twentieths of a point.
const SLIVER_WIDTH: u32 = 170;

impl Reader<'_> {
    pub(super) fn table(&mut self, node: Node<'_, '_>, items: &mut Vec<Item>) -> Result<(), Error> {
        let mut nodes = wrapped(node, "tr");
        nodes.retain(|row| {
            row.child("trPr")
                .is_none_or(|properties| properties.child("del").is_none())
        });
        // A table of one column is a frame around ordinary text.
        if nodes.iter().all(|row| wrapped(*row, "tc").len() == 1) {
            for row in nodes {
                self.items(row, items)?;
            }
            return Ok(());
        }

        let mut rows: Vec<Row> = Vec::new();
        for node in nodes {
            rows.push(self.row(node, rows.last())?);
        }
        self.apply_style(node, &mut rows);
        close_slivers(node, &mut rows);
        items.push(Item::Table {
            rows,
            has_caption: false,
        });
        Ok(())
    }

    fn row(&mut self, node: Node<'_, '_>, above: Option<&Row>) -> Result<Row, Error> {
        let properties = node.child("trPr").unwrap_or(node);
        let mut row = Row {
            cells: Vec::new(),
            is_head: properties.flag("tblHeader") == Some(true),
        };
        let skipped = properties.child("gridBefore");
        let mut column = skipped
            .and_then(|skipped| skipped.number("val"))
            .unwrap_or(0);
        for node in wrapped(node, "tc") {
            let properties = node.child("tcPr").unwrap_or(node);
            let span = properties
                .child("gridSpan")
                .and_then(|span| span.number("val"));
            self.has_plain_text = false;
            let mut cell = Cell::new(column, span.unwrap_or(1), &flatten(&self.cell(node)?));
            cell.is_bold = !self.has_plain_text;
            cell.is_shaded = is_shaded(properties);
            column = cell.columns.end;

            let continues = |merge| {
                cell.text.is_empty()
                    && properties.child(merge).is_some()
                    && properties.value(merge) != Some("restart")
            };
            match (
                above.and_then(|row| row.at(cell.columns.start)),
                row.cells.last_mut(),
            ) {
                (_, Some(left)) if continues("hMerge") => left.columns.end = column,
                (Some(upper), _) if continues("vMerge") => row.cells.push(Cell {
                    columns: cell.columns,
                    ..upper.clone()
                }),
                _ => row.cells.push(cell),
            }
        }
        Ok(row)
    }

    /// A table's style may set off its first row and its first column.
    fn apply_style(&self, table: Node<'_, '_>, rows: &mut [Row]) {
        let Some(properties) = table.child("tblPr") else {
            return;
        };
        let is_on = |name, bit: u16| match properties.child("tblLook") {
            Some(look) if look.attr(name).is_some() => look.is_set(name),
            Some(look) => u16::from_str_radix(look.attr("val").unwrap_or(""), 16)
                .is_ok_and(|bits| bits & bit != 0),
            None => true,
        };
        let emphasize = |part, cells: &mut dyn Iterator<Item = &mut Cell>| {
            let rules = self.styles.table_part(properties, part);
            let is_bold = rules
                .iter()
                .rev()
                .find_map(|rule| rule.child("rPr")?.flag("b"))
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

/// Where the borders of two rows miss each other slightly, Word adds a narrow column between them. A cell
/// would then seem to reach below its neighbour's name.
fn close_slivers(table: Node<'_, '_>, rows: &mut [Row]) {
    let columns = table.all("tblGrid").flat_map(|grid| grid.all("gridCol"));
    let is_sliver = |column: Node<'_, '_>| {
        column
            .number::<u32>("w")
            .is_some_and(|width| width < SLIVER_WIDTH)
    };
    let slivers: Vec<_> = (0..)
        .zip(columns)
        .filter(|(_, column)| is_sliver(*column))
        .map(|(index, _)| index)
        .collect();
    let closed = |edge: usize| edge - slivers.partition_point(|sliver| *sliver < edge);

    // Some programs write widths that mean nothing.
    let mut filled = rows
        .iter()
        .flat_map(|row| &row.cells)
        .filter(|cell| !cell.text.is_empty());
    if filled.all(|cell| closed(cell.columns.start) < closed(cell.columns.end)) {
        for cell in rows.iter_mut().flat_map(|row| &mut row.cells) {
            cell.columns = closed(cell.columns.start)..closed(cell.columns.end);
        }
    }
}

/// The rows of a table or the cells of a row, including those within content controls.
fn wrapped<'a, 'x>(parent: Node<'a, 'x>, name: &str) -> Vec<Node<'a, 'x>> {
    let within = |child: Node<'a, 'x>| {
        if child.name() == name {
            vec![child]
        } else {
            wrapped(child, name)
        }
    };
    parent.children().flat_map(within).collect()
}
