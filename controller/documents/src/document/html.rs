//! Reads HTML as a browser shows it, without running scripts or fetching anything.

mod rules;
mod styles;
mod tables;

use scraper::{ElementRef, Html};

use super::flow::{self, BufferedParagraphOrTable, FlowParagraph};
use super::outline::{ParsedBlock, flatten};
use super::script::{RunFormatting, ScriptPosition};
use super::warnings::{WarningCollector, WarningKind};

use super::{Error, equation, numerals, symbols};
use styles::{ComputedCssStyle, CssStyleResolver};

/// Elements are read recursively, so their depth must fit on the stack.
const MAX_HTML_DEPTH: usize = 2000;

/// Deeper quotations get no further `> ` marks, which would multiply the text.
const MAX_MARKED_QUOTE_LEVELS: usize = 8;

struct HtmlReader<'a> {
    styles: CssStyleResolver,
    warnings: &'a mut WarningCollector,
    items: Vec<BufferedParagraphOrTable>,
    /// The paragraph so far, and the number of the list item that it begins.
    line: String,
    list_marker: String,
    /// Numbers the items of the innermost list.
    list_counter: ListCounter,
    /// Whether the current cell has text that is not bold.
    cell_has_non_bold_text: bool,
    /// Whether the current paragraph has text that is not bold.
    line_has_non_bold_text: bool,
    depth: usize,
    /// How many more levels of quotations get a mark.
    quote_levels_left: usize,
}

struct ListCounter {
    /// The number of the next item.
    next: i64,
    step: i64,
}

pub(super) fn read(
    source: &str,
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    read_with_quote_marks(source, 0, warnings)
}

/// Marks quoted lines with `> `, as plain text does, because they are not the sender's words.
pub(super) fn read_mail(
    source: &str,
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    read_with_quote_marks(source, MAX_MARKED_QUOTE_LEVELS, warnings)
}

fn read_with_quote_marks(
    source: &str,
    quote_levels: usize,
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    let page = Html::parse_document(source);
    let mut reader = HtmlReader {
        styles: CssStyleResolver::new(&page),
        warnings,
        items: Vec::new(),
        line: String::new(),
        list_marker: String::new(),
        list_counter: ListCounter { next: 1, step: 1 },
        cell_has_non_bold_text: false,
        line_has_non_bold_text: false,
        depth: 0,
        quote_levels_left: quote_levels,
    };
    let style = reader.styles.root_style(page.root_element());
    reader.read_blocks(page.root_element(), &style)
}

impl HtmlReader<'_> {
    /// Returns the blocks within an element, separately from those around it.
    fn read_blocks(
        &mut self,
        element: ElementRef<'_>,
        style: &ComputedCssStyle,
    ) -> Result<Vec<ParsedBlock>, Error> {
        let outer = std::mem::take(&mut self.items);
        let line = std::mem::take(&mut self.line);
        self.read_children(element, style)?;
        self.end_paragraph();
        self.line = line;
        let items = std::mem::replace(&mut self.items, outer);
        flow::into_blocks(flow::place_captions(items), self.warnings)
    }

    fn read_children(
        &mut self,
        element: ElementRef<'_>,
        style: &ComputedCssStyle,
    ) -> Result<(), Error> {
        self.depth += 1;
        if self.depth > MAX_HTML_DEPTH {
            return Err(Error::TooLarge("2,000 levels of nested elements"));
        }
        for child in element.children() {
            if let Some(text) = child.value().as_text() {
                self.write_text(text, style);
            } else if let Some(child) = ElementRef::wrap(child) {
                let style = self.styles.compute(child, style);
                let is_block = style.is_block && !style.formatting.is_hidden;
                if is_block {
                    self.end_paragraph();
                }
                self.read_element(child, &style)?;
                if is_block {
                    self.end_paragraph();
                }
            }
        }
        self.depth -= 1;
        Ok(())
    }

    fn read_element(
        &mut self,
        element: ElementRef<'_>,
        style: &ComputedCssStyle,
    ) -> Result<(), Error> {
        match element.value().name() {
            "head" | "script" | "style" | "nav" | "template" | "noscript" | "datalist"
            | "title" | "rp" => {}
            _ if style.formatting.is_hidden => self.read_children(element, style)?,
            "iframe" | "frame" | "object" | "embed" => {
                self.warnings.add(WarningKind::EmbeddedObjects, 1)
            }
            "br" => self.line.push('\n'),
            "img" => self.write_spaced(element.attr("alt").unwrap_or(""), style),
            "input" => self.read_input(element, style),
            "select" => self.read_select(element, style),
            "math" => self.write_spaced(&equation::mathml_to_text(element), style),
            "rt" => self.write_text(&format!("({})", element.text().collect::<String>()), style),
            "a" | "sup" if is_footnote_reference(element) => {
                let number: String = element.text().collect();
                let formatting = RunFormatting {
                    script: ScriptPosition::Normal,
                    ..style.formatting
                };
                formatting.write(&format!("[^{number}]"), &mut self.line, self.warnings);
            }
            "table" => self.read_table(element, style)?,
            "blockquote" if self.quote_levels_left > 0 => self.read_blockquote(element, style)?,
            "ol" | "ul" => self.read_list(element, style)?,
            "li" => self.read_list_item(element, style)?,
            name @ ("h1" | "h2" | "h3" | "h4" | "h5" | "h6") => {
                let text = flatten(&self.read_blocks(element, style)?);
                let level = usize::from(name.as_bytes()[1] - b'0');
                self.items
                    .push(BufferedParagraphOrTable::Block(ParsedBlock::Heading(
                        level, text,
                    )));
            }
            _ if style.is_inline_box => {
                self.write_text(" ", style);
                self.read_children(element, style)?;
                self.write_text(" ", style);
            }
            _ => self.read_children(element, style)?,
        }
        Ok(())
    }

    fn write_text(&mut self, text: &str, style: &ComputedCssStyle) {
        let is_non_bold = !style.formatting.is_bold && !text.trim().is_empty();
        self.cell_has_non_bold_text |= is_non_bold;
        self.line_has_non_bold_text |= is_non_bold;
        if style.preserves_whitespace {
            return style.formatting.write(text, &mut self.line, self.warnings);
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
        style
            .formatting
            .write(&collapsed, &mut self.line, self.warnings);
    }

    /// Writes text that has a box of its own, so that it does not run into its neighbours.
    fn write_spaced(&mut self, text: &str, style: &ComputedCssStyle) {
        self.write_text(&format!(" {text} "), style);
    }

    fn end_paragraph(&mut self) {
        if !self.line.trim().is_empty() {
            self.items
                .push(BufferedParagraphOrTable::Paragraph(FlowParagraph {
                    text: std::mem::take(&mut self.list_marker) + self.line.trim(),
                    is_bold: !self.line_has_non_bold_text,
                    ..FlowParagraph::default()
                }));
        }
        self.line.clear();
        self.line_has_non_bold_text = false;
    }

    fn read_blockquote(
        &mut self,
        quote: ElementRef<'_>,
        style: &ComputedCssStyle,
    ) -> Result<(), Error> {
        self.quote_levels_left -= 1;
        for block in self.read_blocks(quote, style)? {
            self.items
                .push(BufferedParagraphOrTable::Block(match block {
                    // A quoted heading must not become the heading of the sender's words below it.
                    ParsedBlock::Text(text) | ParsedBlock::Heading(_, text) if !text.is_empty() => {
                        ParsedBlock::Text(format!("> {}", text.replace('\n', "\n> ")))
                    }
                    ParsedBlock::Record(record, text) => {
                        ParsedBlock::Record(record, format!("> {text}"))
                    }
                    other => other,
                }));
        }
        self.quote_levels_left += 1;
        Ok(())
    }

    fn read_input(&mut self, input: ElementRef<'_>, style: &ComputedCssStyle) {
        match &*input.attr("type").unwrap_or("").to_ascii_lowercase() {
            "checkbox" | "radio" => {
                self.write_text(symbols::check_box(input.attr("checked").is_some()), style)
            }
            "hidden" | "password" | "submit" | "reset" | "button" | "image" => {}
            _ => self.write_spaced(input.attr("value").unwrap_or(""), style),
        }
    }

    fn read_select(&mut self, select: ElementRef<'_>, style: &ComputedCssStyle) {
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
            self.write_spaced(&option.text().collect::<String>(), style);
        }
    }

    fn read_list(&mut self, list: ElementRef<'_>, style: &ComputedCssStyle) -> Result<(), Error> {
        let (first, step) = match list.attr("reversed") {
            Some(_) => (list.child_elements().count() as i64, -1),
            None => (1, 1),
        };
        let next = parse_attribute(list, "start").unwrap_or(first);
        let outer = std::mem::replace(&mut self.list_counter, ListCounter { next, step });
        self.read_children(list, style)?;
        self.list_counter = outer;
        Ok(())
    }

    fn read_list_item(
        &mut self,
        item: ElementRef<'_>,
        style: &ComputedCssStyle,
    ) -> Result<(), Error> {
        let value = parse_attribute(item, "value").unwrap_or(self.list_counter.next);
        self.list_counter.next = value.saturating_add(self.list_counter.step);
        if let Some(numbering) = &style.list_style {
            self.list_marker += &format!("{}. ", numerals::format_number(value, numbering));
        }
        self.read_children(item, style)?;
        self.end_paragraph();
        self.list_marker.clear();
        Ok(())
    }
}

/// A superscript number that links to an anchor on its page is a footnote reference.
fn is_footnote_reference(outer: ElementRef<'_>) -> bool {
    let find_tag = |name| {
        outer
            .descendent_elements()
            .take(2)
            .find(|one| one.value().name() == name)
    };
    find_tag("sup")
        .zip(find_tag("a"))
        .is_some_and(|(raised, link)| {
            link.attr("href")
                .is_some_and(|target| target.starts_with('#'))
                && raised.text().eq(link.text())
                && raised.text().collect::<String>().parse::<u16>().is_ok()
        })
}

fn parse_attribute<T: std::str::FromStr>(element: ElementRef<'_>, attribute: &str) -> Option<T> {
    element.attr(attribute)?.trim().parse().ok()
}
