//! Reads the tables of a page, and tells them from those that only arrange it.

use scraper::ElementRef;

use super::styles::Style;
use super::{Reader, number};
use crate::document::colour::Colour;
use crate::document::flow::Item;
use crate::document::outline::flatten;
use crate::document::table::{Cell, Row};
use crate::document::{Error, TEXT_BYTES};

impl Reader<'_> {
    pub(super) fn table(&mut self, element: ElementRef<'_>, style: &Style) -> Result<(), Error> {
        if is_layout(element) {
            return self.children(element, style);
        }
        let is_group =
            |child: &ElementRef<'_>| matches!(child.value().name(), "thead" | "tbody" | "tfoot");
        let (mut groups, others): (Vec<_>, Vec<_>) = element.child_elements().partition(is_group);
        groups.sort_by_key(|group| group.value().name() == "tfoot");
        let before = self.items.len();
        for other in others {
            let style = self.styles.apply(other, style);
            self.element(other, &style)?;
            self.end_paragraph();
        }
        // Only a caption has text.
        let has_caption = self.items.len() > before;

        let mut rows = Vec::new();
        let mut bytes = 0;
        for group in groups {
            let group_style = self.styles.apply(group, style);
            let mut spanning = Vec::new();
            for row in group
                .child_elements()
                .filter(|row| row.value().name() == "tr")
            {
                let row_style = self.styles.apply(row, &group_style);
                let mut row = self.row(row, &row_style, style.look.background, &mut spanning)?;
                row.is_head |= group.value().name() == "thead";
                if !row_style.is_removed {
                    // Cells that reach down are copied into each row.
                    bytes += row.texts().map(str::len).sum::<usize>();
                    if bytes > TEXT_BYTES {
                        return Err(Error::TooLarge("64 MiB of text"));
                    }
                    rows.push(row);
                }
            }
        }
        self.items.push(Item::Table { rows, has_caption });
        Ok(())
    }

    /// `spanning` has the cells that reach down from earlier rows, and how many rows each has left.
    fn row(
        &mut self,
        element: ElementRef<'_>,
        row_style: &Style,
        background: Colour,
        spanning: &mut Vec<(Cell, usize)>,
    ) -> Result<Row, Error> {
        spanning.sort_by_key(|(cell, _)| cell.columns.start);
        let from_above = Row::new(spanning.iter().map(|(cell, _)| cell.clone()).collect());
        let mut row = Row {
            is_head: true,
            ..from_above.clone()
        };
        let mut column = 0;
        for child in element
            .child_elements()
            .filter(|child| matches!(child.value().name(), "td" | "th"))
        {
            let style = self.styles.apply(child, row_style);
            self.has_plain_text = false;
            let text = flatten(&self.inside(child, &style)?);
            if style.is_removed {
                continue;
            }
            while let Some(taken) = from_above.at(column) {
                column = taken.columns.end;
            }
            let mut cell = Cell::new(column, number(child, "colspan").unwrap_or(1), &text);
            let is_name = child.value().name() == "th";
            cell.is_bold = is_name || !self.has_plain_text;
            cell.is_shaded = style.look.background != background;
            row.is_head &= is_name || (column == 0 && text.is_empty());
            column = cell.columns.end;
            match number(child, "rowspan") {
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
fn is_layout(table: ElementRef<'_>) -> bool {
    let mut names = table
        .descendent_elements()
        .skip(1)
        .map(|child| child.value().name());
    let telling = names.find(|name| matches!(*name, "th" | "thead" | "table" | "h1" | "h2" | "h3"));
    table.attr("role") == Some("presentation") || !matches!(telling, None | Some("th" | "thead"))
}
