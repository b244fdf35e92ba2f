//! Reads the data tables of a page, and distinguishes them from layout tables.

use scraper::ElementRef;

use super::styles::ComputedCssStyle;
use super::{HtmlReader, parse_attribute};
use crate::document::colour::Colour;
use crate::document::flow::BufferedParagraphOrTable;
use crate::document::outline::flatten;
use crate::document::table::{TableCell, TableRow};
use crate::document::{Error, MAX_DOCUMENT_TEXT_BYTES};

impl HtmlReader<'_> {
    pub(super) fn read_table(
        &mut self,
        element: ElementRef<'_>,
        style: &ComputedCssStyle,
    ) -> Result<(), Error> {
        if is_layout_table(element) {
            return self.read_children(element, style);
        }
        let is_group =
            |child: &ElementRef<'_>| matches!(child.value().name(), "thead" | "tbody" | "tfoot");
        let (mut groups, others): (Vec<_>, Vec<_>) = element.child_elements().partition(is_group);
        groups.sort_by_key(|group| group.value().name() == "tfoot");
        let before = self.items.len();
        for other in others {
            let style = self.styles.compute(other, style);
            self.read_element(other, &style)?;
            self.end_paragraph();
        }
        // Only a caption has text.
        let has_caption = self.items.len() > before;

        let mut rows = Vec::new();
        let mut bytes = 0;
        for group in groups {
            let group_style = self.styles.compute(group, style);
            let mut spanning = Vec::new();
            for row in group
                .child_elements()
                .filter(|row| row.value().name() == "tr")
            {
                let row_style = self.styles.compute(row, &group_style);
                let mut row =
                    self.read_row(row, &row_style, style.formatting.background, &mut spanning)?;
                row.is_header |= group.value().name() == "thead";
                if !row_style.is_removed {
                    // A cell with a `rowspan` is copied into each of its rows.
                    bytes += row.texts().map(str::len).sum::<usize>();
                    if bytes > MAX_DOCUMENT_TEXT_BYTES {
                        return Err(Error::TooLarge("64 MiB of text"));
                    }
                    rows.push(row);
                }
            }
        }
        self.items
            .push(BufferedParagraphOrTable::Table { rows, has_caption });
        Ok(())
    }

    /// `spanning` has the cells whose `rowspan` reaches down from earlier rows, and how many rows each has left.
    fn read_row(
        &mut self,
        element: ElementRef<'_>,
        row_style: &ComputedCssStyle,
        background: Colour,
        spanning: &mut Vec<(TableCell, usize)>,
    ) -> Result<TableRow, Error> {
        spanning.sort_by_key(|(cell, _)| cell.columns.start);
        let from_above = TableRow::new(spanning.iter().map(|(cell, _)| cell.clone()).collect());
        let mut row = TableRow {
            is_header: true,
            ..from_above.clone()
        };
        let mut column = 0;
        for child in element
            .child_elements()
            .filter(|child| matches!(child.value().name(), "td" | "th"))
        {
            let style = self.styles.compute(child, row_style);
            self.cell_has_non_bold_text = false;
            let text = flatten(&self.read_blocks(child, &style)?);
            if style.is_removed {
                continue;
            }
            while let Some(spanned) = from_above.cell_at(column) {
                column = spanned.columns.end;
            }
            let mut cell = TableCell::new(
                column,
                parse_attribute(child, "colspan").unwrap_or(1),
                &text,
            );
            let is_header_cell = child.value().name() == "th";
            cell.is_bold = is_header_cell || !self.cell_has_non_bold_text;
            cell.is_shaded = style.formatting.background != background;
            row.is_header &= is_header_cell || (column == 0 && text.is_empty());
            column = cell.columns.end;
            match parse_attribute(child, "rowspan") {
                None | Some(1) => {}
                Some(0) => spanning.push((cell.clone(), usize::MAX)),
                Some(rows) => spanning.push((cell.clone(), rows)),
            }
            row.cells.push(cell);
        }
        spanning.retain_mut(|(_, rows)| {
            *rows -= 1;
            *rows > 0
        });
        row.cells.sort_by_key(|cell| cell.columns.start);
        Ok(row)
    }
}

/// Whether a table only arranges a page, as on older intranets.
fn is_layout_table(table: ElementRef<'_>) -> bool {
    let mut names = table
        .descendent_elements()
        .skip(1)
        .map(|child| child.value().name());
    let deciding_tag =
        names.find(|name| matches!(*name, "th" | "thead" | "table" | "h1" | "h2" | "h3"));
    table.attr("role") == Some("presentation")
        || !matches!(deciding_tag, None | Some("th" | "thead"))
}
