//! Reads Word's DOCX files, with tracked changes accepted.
//!
//! Unknown elements are searched for text rather than skipped. Notes and text boxes follow the paragraph
//! that refers to them, so that a condition stays in the passage of its rule.

mod numbering;
mod pages;
mod styles;
mod tables;
mod typed;

use std::collections::{HashMap, HashSet};

use roxmltree::{Document, Node};

use super::colour::Colour;
use super::drawing::{self, Drawings, pictures};
use super::flow::{self, Item};
use super::gaps::{Gap, Gaps};
use super::outline::{Block, flatten};
use super::package::{Links, Package, Xml, parse};
use super::script::Look;
use super::symbols::{self, SymbolFont};

use super::{Error, Format, equation, nested, numerals};
use numbering::Numbering;
use styles::Styles;

struct Reader<'a> {
    package: &'a Package<'a>,
    links: Links,
    styles: &'a Styles<'a>,
    numbering: Numbering<'a>,
    /// The notes that nothing has referred to yet, by their kind and id.
    notes: HashMap<(&'a str, String), Node<'a, 'a>>,
    notes_read: HashMap<&'a str, i64>,
    /// For each open field, whether its instruction is being read, which Word does not show.
    fields: Vec<bool>,
    /// Whether the current cell has text that is not bold.
    has_plain_text: bool,
    /// Of the current page, cell or text box.
    background: Colour,
    gaps: &'a mut Gaps,
}

/// A paragraph that is being read.
#[derive(Default)]
struct Line {
    text: String,
    has_plain_text: bool,
    /// That of its smallest text, in half points.
    size: Option<u16>,
    /// Its notes and text boxes.
    after: Vec<Block>,
}

pub(super) fn read(file: &[u8], gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    let package = Package::open(file)?;
    let main = package.main()?;
    let links = package.links(&main)?;
    let [styles, numbering, footnotes, endnotes] =
        ["styles", "numbering", "footnotes", "endnotes"].map(|kind| package.optional(&links, kind));
    let (styles, numbering, footnotes, endnotes) = (styles?, numbering?, footnotes?, endnotes?);
    let (styles, numbering) = (parse(&styles)?, parse(&numbering)?);
    let notes = [parse(&footnotes)?, parse(&endnotes)?];
    let notes = notes.iter().flat_map(|tree| tree.root_element().children());
    let mut reader = Reader {
        package: &package,
        links: Links::default(),
        styles: &Styles::new(styles.root_element()),
        numbering: Numbering::new(numbering.root_element()),
        notes: notes
            .filter_map(|note| Some(((note.name(), note.attr("id")?.to_owned()), note)))
            .collect(),
        notes_read: HashMap::new(),
        fields: Vec::new(),
        has_plain_text: false,
        background: Colour::WHITE,
        gaps,
    };

    // Page headers and footers come first, once each, unless they are only a page number.
    let (xml, settings) = (package.part(&main)?, package.optional(&links, "settings")?);
    let (tree, settings) = (parse(&xml)?, parse(&settings)?);
    let mut blocks = Vec::new();
    let mut seen = HashSet::new();
    for path in pages::margins(tree.root_element(), settings.root_element(), &links) {
        let text = flatten(&reader.part(path, &parse(&package.part(path)?)?)?);
        if text.parse::<u8>().is_err() && seen.insert(text.clone()) {
            blocks.push(Block::Text(text));
        }
    }
    blocks.extend(reader.part(&main, &tree)?);
    Ok(blocks)
}

impl Reader<'_> {
    fn part(&mut self, path: &str, tree: &Document<'_>) -> Result<Vec<Block>, Error> {
        self.links = self.package.links(path)?;

        // A floating shape can be behind any text, and that of a header on every page.
        let is_backdrop =
            |node: Node<'_, '_>| matches!(node.name(), "background" | "anchor" | "pict");
        if tree.descendants().any(is_backdrop) {
            self.background = Colour::Unknown;
        }
        self.blocks(tree.root_element())
    }

    fn blocks_on(&mut self, background: Colour, parent: Node<'_, '_>) -> Result<Vec<Block>, Error> {
        let outer = std::mem::replace(&mut self.background, background);
        let blocks = self.blocks(parent);
        self.background = outer;
        blocks
    }

    fn cell(&mut self, node: Node<'_, '_>) -> Result<Vec<Block>, Error> {
        self.blocks_on(self.styles.cell(node).unwrap_or(self.background), node)
    }

    fn blocks(&mut self, parent: Node<'_, '_>) -> Result<Vec<Block>, Error> {
        let mut items = Vec::new();
        self.items(parent, &mut items)?;
        let mut items = flow::place_captions(items);
        // Cells, notes and text boxes have no sections.
        if parent.parent_element().is_none() {
            items = typed::mark_headings(items);
        }
        flow::write(items, self.gaps)
    }

    fn items(&mut self, parent: Node<'_, '_>, items: &mut Vec<Item>) -> Result<(), Error> {
        for node in drawing::children(parent) {
            match node.name() {
                "p" => self.paragraph(node, items)?,
                "tbl" => self.table(node, items)?,
                "tc" => {
                    let outer = self.background;
                    self.background = self.styles.cell(node).unwrap_or(outer);
                    self.items(node, items)?;
                    self.background = outer;
                }
                "oMath" | "oMathPara" => {
                    items.push(Item::Block(Block::Text(equation::office(node))))
                }
                "altChunk" => items.extend(self.chunk(node)?.into_iter().map(Item::Block)),
                _ if is_omitted(node) => {}
                _ => self.items(node, items)?,
            }
        }
        Ok(())
    }

    fn paragraph(&mut self, node: Node<'_, '_>, items: &mut Vec<Item>) -> Result<(), Error> {
        let style = self.styles.paragraph(node.child("pPr"), self.background);
        let mark = node
            .child("pPr")
            .and_then(|properties| properties.child("rPr"));
        let is_gone = mark.is_some_and(|mark| {
            mark.children().any(is_omitted) || mark.flag("vanish") == Some(true)
        });
        let number = if is_gone {
            None
        } else {
            self.numbering.next(&style)
        };

        let mut line = Line::default();
        self.inline(node, style.look, &mut line)?;
        // A field that is never closed must not hide the rest of the document.
        self.fields.fill(false);
        // In a table, the number may be all that a cell has.
        let is_cell = node.parent().is_some_and(|parent| parent.name() == "tc");
        let text = match number {
            Some(number) if is_cell || !line.text.trim().is_empty() => {
                format!("{number} {}", line.text)
            }
            _ => line.text,
        };
        if !text.trim().is_empty() {
            items.push(Item::Line(flow::Line {
                text,
                is_bold: !line.has_plain_text,
                size: f64::from(line.size.unwrap_or(self.styles.size)) / 2.0,
                level: style.heading,
                keeps_with_next: style.keeps_with_next,
            }));
        }
        items.extend(line.after.into_iter().map(Item::Block));
        Ok(())
    }

    fn inline(&mut self, parent: Node<'_, '_>, look: Look, line: &mut Line) -> Result<(), Error> {
        for node in drawing::children(parent) {
            match node.name() {
                "pPr" | "rPr" | "sdtPr" => {}
                _ if is_omitted(node) => {}
                "r" => self.inline(node, self.styles.run(look, node.child("rPr")), line)?,
                "t" => self.write(node.text().unwrap_or(""), look, line),
                "tab" | "ptab" => self.write("\t", look, line),
                "br" | "cr" => self.write("\n", look, line),
                "noBreakHyphen" => self.write("-", look, line),
                "sym" => self.symbol(node, look, line),
                "fldChar" => self.field(node, look, line),
                "instrText" => self.instruction(node.text().unwrap_or(""), look, line),
                "oMath" | "oMathPara" => {
                    self.write(&format!(" {} ", equation::office(node)), look, line)
                }
                "ruby" => self.ruby(node, look, line)?,
                "commentReference" => self.gaps.add(Gap::Comments, 1),
                _ if !look.is_shown() => self.inline(node, look, line)?,
                "footnoteReference" => self.note("footnote", node, line)?,
                "endnoteReference" => self.note("endnote", node, line)?,
                "txbxContent" => line.after.extend(self.blocks_on(Colour::Unknown, node)?),
                "textpath" => line
                    .after
                    .extend(node.attr("string").map(|text| Block::Text(text.to_owned()))),
                "OLEObject" | "control" => self.gaps.add(Gap::Objects, 1),
                "pic" | "imagedata" => self.picture(node, line),
                "chart" | "relIds" | "txBody" => {
                    let mut drawings = Drawings {
                        package: self.package,
                        links: &self.links,
                        layouts: &[],
                        gaps: self.gaps,
                    };
                    drawings.read(node, &mut line.after)?;
                }
                _ => self.inline(node, look, line)?,
            }
        }
        Ok(())
    }

    fn write(&mut self, text: &str, look: Look, line: &mut Line) {
        if !self.fields.contains(&true) {
            if !text.trim().is_empty() {
                self.has_plain_text |= !look.is_bold;
                line.has_plain_text |= !look.is_bold;
                let size = look.size.unwrap_or(self.styles.size);
                line.size = Some(line.size.map_or(size, |least| least.min(size)));
            }
            look.write(text, &mut line.text, self.gaps);
        }
    }

    fn symbol(&mut self, node: Node<'_, '_>, mut look: Look, line: &mut Line) {
        let code = node
            .attr("char")
            .and_then(|code| u32::from_str_radix(code, 16).ok());
        look.font = node.attr("font").and_then(SymbolFont::named);
        self.write(
            &code
                .and_then(char::from_u32)
                .unwrap_or(symbols::UNKNOWN)
                .to_string(),
            look,
            line,
        );
    }

    /// Check boxes and lists of forms have their value at the field's beginning, not as its result.
    fn field(&mut self, node: Node<'_, '_>, look: Look, line: &mut Line) {
        if let Some(check) = node.below("checkBox") {
            let is_checked = check.flag("checked").or(check.flag("default"));
            self.write(symbols::check_box(is_checked == Some(true)), look, line);
        } else if let Some(list) = node.below("ddList") {
            let chosen = list
                .child("result")
                .or(list.child("default"))
                .and_then(|index| index.number("val"));
            let entry = list.all("listEntry").nth(chosen.unwrap_or(0));
            self.write(
                entry.and_then(|entry| entry.attr("val")).unwrap_or(""),
                look,
                line,
            );
        }
        match (node.attr("fldCharType"), self.fields.last_mut()) {
            (Some("begin"), _) => self.fields.push(true),
            (Some("separate"), Some(is_instruction)) => *is_instruction = false,
            _ => drop(self.fields.pop()),
        }
    }

    /// Two old kinds of fields have no result either: `SYMBOL 109 \f "Symbol"`, and equations.
    fn instruction(&mut self, text: &str, mut look: Look, line: &mut Line) {
        let mut words = text.split_whitespace();
        match &*words.next().unwrap_or("").to_ascii_uppercase() {
            "SYMBOL" => {
                let code = words
                    .next()
                    .and_then(|code| code.parse().ok())
                    .and_then(char::from_u32);
                let font = text.split('\\').find_map(|switch| switch.strip_prefix('f'));
                look.font = font.map_or(look.font, SymbolFont::named);
                look.write(
                    &code.unwrap_or(symbols::UNKNOWN).to_string(),
                    &mut line.text,
                    self.gaps,
                );
            }
            "EQ" if look.is_shown() => {
                line.text.push(symbols::UNKNOWN);
                self.gaps.add(Gap::Objects, 1);
            }
            _ => {}
        }
    }

    /// The pronunciation goes after the paragraph, where it does not split a word.
    fn ruby(&mut self, node: Node<'_, '_>, look: Look, line: &mut Line) -> Result<(), Error> {
        let mut guide = Line::default();
        for part in node.children() {
            self.inline(
                part,
                look,
                if part.name() == "rt" {
                    &mut guide
                } else {
                    line
                },
            )?;
        }
        line.after.push(Block::Text(guide.text));
        Ok(())
    }

    fn note(
        &mut self,
        kind: &'static str,
        reference: Node<'_, '_>,
        line: &mut Line,
    ) -> Result<(), Error> {
        let id = reference.attr("id").unwrap_or("").to_owned();
        let Some(note) = self.notes.remove(&(kind, id)) else {
            return Ok(());
        };
        let count = self.notes_read.entry(kind).or_default();
        *count += 1;
        let number = numerals::write(
            *count,
            if kind == "endnote" {
                "lowerRoman"
            } else {
                "decimal"
            },
        );
        // A plain `[1]` would pass for a citation in a model's answer.
        line.text += &format!("[^{number}]");
        line.after.push(Block::Text(format!(
            "[^{number}]: {}",
            flatten(&self.blocks(note)?)
        )));
        Ok(())
    }

    /// A picture in a sentence or in a table's body stands for a word or a value, however small it is.
    fn picture(&mut self, node: Node<'_, '_>, line: &Line) {
        let is_below_head = |row: Node<'_, '_>| {
            row.name() == "tr"
                && row
                    .prev_sibling_element()
                    .is_some_and(|above| above.name() == "tr")
        };
        let is_value = !line.text.trim().is_empty() || node.ancestors().any(is_below_head);
        let is_in_body = !matches!(node.document().root_element().name(), "hdr" | "ftr");
        // An object's preview is counted with the object.
        let is_preview = node.ancestors().any(|outer| outer.name() == "object");
        let counts =
            pictures::may_hold_text(node) || (is_value && is_in_body && pictures::is_inline(node));
        self.gaps
            .add(Gap::Pictures, usize::from(counts && !is_preview));
    }

    /// Reads a file that Word inserts when it opens the document. Report generators write these.
    fn chunk(&mut self, node: Node<'_, '_>) -> Result<Vec<Block>, Error> {
        let path = self.links.target(node, "id")?;
        let named = Format::of(path).unwrap_or_default();
        Ok(nested::read(named, &self.package.bytes(path)?, self.gaps))
    }
}

/// Whether it is a tracked deletion, or the prompt of a field that nobody has filled in.
fn is_omitted(node: Node<'_, '_>) -> bool {
    match node.name() {
        "del" | "moveFrom" => true,
        "sdt" => {
            node.child("sdtPr")
                .and_then(|control| control.flag("showingPlcHdr"))
                == Some(true)
        }
        _ => false,
    }
}
