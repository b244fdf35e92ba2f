//! Reads HTML as a browser shows it, without running scripts or fetching anything.

mod rules;
mod styles;
mod tables;

use scraper::{ElementRef, Html};

use super::flow::{self, Item, Line};
use super::gaps::{Gap, Gaps};
use super::outline::{Block, flatten};
use super::script::{Look, Script};

use super::{Error, equation, numerals, symbols};
use styles::{Style, Styles};

/// Elements are read recursively, so their depth must fit on the stack.
const DEPTH: usize = 2000;

/// Deeper quotations get no further marks, which would multiply the text.
const QUOTE_LEVELS: usize = 8;

struct Reader<'a> {
    styles: Styles,
    gaps: &'a mut Gaps,
    items: Vec<Item>,
    /// The paragraph so far, and the number of the list item that it begins.
    line: String,
    marker: String,
    /// The number of the next item of the innermost list, and the step to the one after it.
    counter: (i64, i64),
    /// Whether the current cell has text that is not bold.
    has_plain_text: bool,
    /// Whether the current paragraph has.
    is_line_plain: bool,
    depth: usize,
    /// How many more levels of quotations get a mark.
    quote_levels: usize,
}

pub(super) fn read(source: &str, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    read_marking(source, 0, gaps)
}

/// Marks quoted lines with `> `, as plain text does, because they are not the sender's words.
pub(super) fn read_mail(source: &str, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    read_marking(source, QUOTE_LEVELS, gaps)
}

fn read_marking(source: &str, quote_levels: usize, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let page = Html::parse_document(source);
    let mut reader = Reader {
        styles: Styles::of(&page),
        gaps,
        items: Vec::new(),
        line: String::new(),
        marker: String::new(),
        counter: (1, 1),
        has_plain_text: false,
        is_line_plain: false,
        depth: 0,
        quote_levels,
    };
    let style = reader.styles.root(page.root_element());
    reader.inside(page.root_element(), &style)
}

impl Reader<'_> {
    /// Returns the blocks within an element, apart from those around it.
    fn inside(&mut self, element: ElementRef<'_>, style: &Style) -> Result<Vec<Block>, Error> {
        let outer = std::mem::take(&mut self.items);
        let line = std::mem::take(&mut self.line);
        self.children(element, style)?;
        self.end_paragraph();
        self.line = line;
        let items = std::mem::replace(&mut self.items, outer);
        flow::write(flow::place_captions(items), self.gaps)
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
            "blockquote" if self.quote_levels > 0 => self.quote(element, style)?,
            "ol" | "ul" => self.list(element, style)?,
            "li" => self.item(element, style)?,
            name @ ("h1" | "h2" | "h3" | "h4" | "h5" | "h6") => {
                let text = flatten(&self.inside(element, style)?);
                let level = usize::from(name.as_bytes()[1] - b'0');
                self.items.push(Item::Block(Block::Heading(level, text)));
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
        let is_plain = !style.look.is_bold && !text.trim().is_empty();
        self.has_plain_text |= is_plain;
        self.is_line_plain |= is_plain;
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
            self.items.push(Item::Line(Line {
                text: std::mem::take(&mut self.marker) + self.line.trim(),
                is_bold: !self.is_line_plain,
                ..Line::default()
            }));
        }
        self.line.clear();
        self.is_line_plain = false;
    }

    fn quote(&mut self, quote: ElementRef<'_>, style: &Style) -> Result<(), Error> {
        self.quote_levels -= 1;
        for block in self.inside(quote, style)? {
            self.items.push(Item::Block(match block {
                // A quoted heading must not head the sender's words below it.
                Block::Text(text) | Block::Heading(_, text) if !text.is_empty() => {
                    Block::Text(format!("> {}", text.replace('\n', "\n> ")))
                }
                Block::Record(record, text) => Block::Record(record, format!("> {text}")),
                other => other,
            }));
        }
        self.quote_levels += 1;
        Ok(())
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

fn number<T: std::str::FromStr>(element: ElementRef<'_>, attribute: &str) -> Option<T> {
    element.attr(attribute)?.trim().parse().ok()
}
