//! Reads HTML as a browser shows it, without running scripts or fetching anything.

mod styles;

use scraper::{ElementRef, Html};

use super::gaps::{Gap, Gaps};
use super::outline::{Block, flatten};
use super::script::{Look, Script};
use super::table::{Cell, Row, Table};
use super::{Error, equation, numerals, symbols};
use styles::{Style, Styles};

/// Elements are read recursively, so their depth must fit on the stack.
const DEPTH: usize = 2000;

struct Reader<'a> {
    styles: Styles,
    gaps: &'a mut Gaps,
    blocks: Vec<Block>,
    /// The paragraph so far, and the number of the list item that it begins.
    line: String,
    marker: String,
    /// The number of the next item of the innermost list, and the step to the one after it.
    counter: (i64, i64),
    /// Whether the current cell has text that is not bold.
    has_plain_text: bool,
    depth: usize,
}

pub(super) fn read(source: &str, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let page = Html::parse_document(source);
    let mut reader = Reader {
        styles: Styles::of(&page),
        gaps,
        blocks: Vec::new(),
        line: String::new(),
        marker: String::new(),
        counter: (1, 1),
        has_plain_text: false,
        depth: 0,
    };
    let style = reader.styles.root(page.root_element());
    reader.inside(page.root_element(), &style)
}

impl Reader<'_> {
    /// Returns the blocks within an element, apart from those around it.
    fn inside(&mut self, element: ElementRef<'_>, style: &Style) -> Result<Vec<Block>, Error> {
        let blocks = std::mem::take(&mut self.blocks);
        let line = std::mem::take(&mut self.line);
        self.children(element, style)?;
        self.end_paragraph();
        self.line = line;
        Ok(std::mem::replace(&mut self.blocks, blocks))
    }

    fn children(&mut self, element: ElementRef<'_>, style: &Style) -> Result<(), Error> {
        self.depth += 1;
        if self.depth > DEPTH {
            return Err(Error::TooLarge("2,000 levels of nested elements"));
        }
        for child in element.children() {
            if let Some(text) = child.value().as_text() {
                self.text(text, style);
            } else if let Some(child) = ElementRef::wrap(child) {
                let style = self.styles.apply(child, style);
                let is_block = style.is_block && !style.look.is_hidden;
                if is_block {
                    self.end_paragraph();
                }
                self.element(child, &style)?;
                if is_block {
                    self.end_paragraph();
                }
            }
        }
        self.depth -= 1;
        Ok(())
    }

    fn element(&mut self, element: ElementRef<'_>, style: &Style) -> Result<(), Error> {
        match element.value().name() {
            "head" | "script" | "style" | "nav" | "template" | "noscript" | "datalist"
            | "title" | "rp" => {}
            _ if style.look.is_hidden => self.children(element, style)?,
            "iframe" | "frame" | "object" | "embed" => self.gaps.add(Gap::Objects, 1),
            "br" => self.line.push('\n'),
            "img" => self.value(element.attr("alt").unwrap_or(""), style),
            "input" => self.input(element, style),
            "select" => self.select(element, style),
            "math" => self.value(&equation::mathml(element), style),
            "rt" => self.text(&format!("({})", element.text().collect::<String>()), style),
            "a" | "sup" if is_note_mark(element) => {
                let number: String = element.text().collect();
                let look = Look {
                    script: Script::Normal,
                    ..style.look
                };
                look.write(&format!("[^{number}]"), &mut self.line, self.gaps);
            }
            "table" => self.table(element, style)?,
            "ol" | "ul" => self.list(element, style)?,
            "li" => self.item(element, style)?,
            name @ ("h1" | "h2" | "h3" | "h4" | "h5" | "h6") => {
                let text = flatten(&self.inside(element, style)?);
                self.blocks
                    .push(Block::Heading(usize::from(name.as_bytes()[1] - b'0'), text));
            }
            _ if style.is_box => {
                self.text(" ", style);
                self.children(element, style)?;
                self.text(" ", style);
            }
            _ => self.children(element, style)?,
        }
        Ok(())
    }

    fn text(&mut self, text: &str, style: &Style) {
        self.has_plain_text |= !style.look.is_bold && !text.trim().is_empty();
        if style.keeps_spaces {
            return style.look.write(text, &mut self.line, self.gaps);
        }
        let mut collapsed = String::with_capacity(text.len());
        let mut after_space = self.line.ends_with([' ', '\n']);
        for c in text.chars() {
            let is_space = c.is_ascii_whitespace();
            if !(is_space && after_space) {
                collapsed.push(if is_space { ' ' } else { c });
            }
            after_space = is_space;
        }
        style.look.write(&collapsed, &mut self.line, self.gaps);
    }

    /// Writes text that has a box of its own, so that it does not run into its neighbours.
    fn value(&mut self, text: &str, style: &Style) {
        self.text(&format!(" {text} "), style);
    }

    fn end_paragraph(&mut self) {
        if !self.line.trim().is_empty() {
            self.blocks.push(Block::Text(
                std::mem::take(&mut self.marker) + self.line.trim(),
            ));
        }
        self.line.clear();
    }

    fn input(&mut self, input: ElementRef<'_>, style: &Style) {
        match &*input.attr("type").unwrap_or("").to_ascii_lowercase() {
            "checkbox" | "radio" => {
                self.text(symbols::check_box(input.attr("checked").is_some()), style)
            }
            "hidden" | "password" | "submit" | "reset" | "button" | "image" => {}
            _ => self.value(input.attr("value").unwrap_or(""), style),
        }
    }

    fn select(&mut self, select: ElementRef<'_>, style: &Style) {
        let options = || {
            select
                .descendent_elements()
                .filter(|child| child.value().name() == "option")
        };
        let mut chosen: Vec<_> = options()
            .filter(|option| option.attr("selected").is_some())
            .collect();
        if chosen.is_empty() && select.attr("multiple").is_none() {
            chosen.extend(options().next());
        }
        for option in chosen {
            self.value(&option.text().collect::<String>(), style);
        }
    }

    fn list(&mut self, list: ElementRef<'_>, style: &Style) -> Result<(), Error> {
        let (first, step) = match list.attr("reversed") {
            Some(_) => (list.child_elements().count() as i64, -1),
            None => (1, 1),
        };
        let outer = std::mem::replace(
            &mut self.counter,
            (number(list, "start").unwrap_or(first), step),
        );
        self.children(list, style)?;
        self.counter = outer;
        Ok(())
    }

    fn item(&mut self, item: ElementRef<'_>, style: &Style) -> Result<(), Error> {
        let value = number(item, "value").unwrap_or(self.counter.0);
        self.counter.0 = value.saturating_add(self.counter.1);
        if let Some(numbering) = &style.numbering {
            self.marker += &format!("{}. ", numerals::write(value, numbering));
        }
        self.children(item, style)?;
        self.end_paragraph();
        self.marker.clear();
        Ok(())
    }

    fn table(&mut self, element: ElementRef<'_>, style: &Style) -> Result<(), Error> {
        if is_layout(element) {
            return self.children(element, style);
        }
        let mut table = Table::default();
        let mut groups: Vec<_> = element.child_elements().collect();
        groups.sort_by_key(|group| group.value().name() == "tfoot");
        for group in groups {
            let style = self.styles.apply(group, style);
            if !matches!(group.value().name(), "thead" | "tbody" | "tfoot") {
                self.element(group, &style)?;
                self.end_paragraph();
                continue;
            }
            let mut spanning = Vec::new();
            for row in group
                .child_elements()
                .filter(|row| row.value().name() == "tr")
            {
                let mut row = self.row(row, &style, &mut spanning)?;
                row.is_head |= group.value().name() == "thead";
                table.rows.push(row);
            }
        }
        table.write(&mut self.blocks, self.gaps).map(drop)
    }

    /// `spanning` has the cells that reach down from earlier rows, and how many rows each has left.
    fn row(
        &mut self,
        element: ElementRef<'_>,
        style: &Style,
        spanning: &mut Vec<(Cell, usize)>,
    ) -> Result<Row, Error> {
        let row_style = self.styles.apply(element, style);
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
            let style = self.styles.apply(child, &row_style);
            self.has_plain_text = false;
            let text = flatten(&self.inside(child, &style)?);
            if style.is_removed {
                continue;
            }
            while let Some(taken) = from_above.at(column) {
                column = taken.columns.end;
            }
            let mut cell = Cell::new(column, number(child, "colspan").unwrap_or(1), &text);
            cell.is_bold = !self.has_plain_text;
            row.is_head &= child.value().name() == "th" || (column == 0 && text.is_empty());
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

/// A raised number that links to a place on its page is the mark of a note.
fn is_note_mark(outer: ElementRef<'_>) -> bool {
    let named = |name| {
        outer
            .descendent_elements()
            .take(2)
            .find(|one| one.value().name() == name)
    };
    named("sup").zip(named("a")).is_some_and(|(raised, link)| {
        link.attr("href")
            .is_some_and(|target| target.starts_with('#'))
            && raised.text().eq(link.text())
            && raised.text().collect::<String>().parse::<u16>().is_ok()
    })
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

fn number<T: std::str::FromStr>(element: ElementRef<'_>, attribute: &str) -> Option<T> {
    element.attr(attribute)?.trim().parse().ok()
}
