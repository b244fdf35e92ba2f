//! Reads Word's DOCX files, with tracked changes accepted.
//!
//! Unknown elements are searched for text rather than skipped. Notes and text boxes follow the paragraph
//! that refers to them, so that a condition stays in the passage of its rule.

mod numbering;
mod styles;

use std::collections::{HashMap, HashSet};

use roxmltree::Node;

use super::colour::Colour;
use super::drawing::{self, Drawings};
use super::gaps::{Gap, Gaps};
use super::outline::{Block, flatten};
use super::package::{Links, Package, Xml, parse};
use super::script::Look;
use super::symbols::{self, SymbolFont};
use super::table::{Cell, Row, Table};
use super::{Error, equation, numerals};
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
    let mut blocks = Vec::new();
    let mut seen = HashSet::new();
    for path in links.of_kind("header").chain(links.of_kind("footer")) {
        let text = flatten(&reader.part(path)?);
        if text.parse::<u8>().is_err() && seen.insert(text.clone()) {
            blocks.push(Block::Text(text));
        }
    }
    blocks.extend(reader.part(&main)?);
    Ok(blocks)
}

impl Reader<'_> {
    fn part(&mut self, path: &str) -> Result<Vec<Block>, Error> {
        self.links = self.package.links(path)?;
        let xml = self.package.part(path)?;
        let tree = parse(&xml)?;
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
        let mut blocks = Vec::new();
        for node in drawing::children(parent) {
            match node.name() {
                "p" => self.paragraph(node, &mut blocks)?,
                "tbl" => self.table(node, &mut blocks)?,
                "tc" => blocks.extend(self.cell(node)?),
                "oMath" | "oMathPara" => blocks.push(Block::Text(equation::office(node))),
                "altChunk" => self.gaps.add(Gap::Objects, 1),
                _ if is_omitted(node) => {}
                _ => blocks.extend(self.blocks(node)?),
            }
        }
        Ok(blocks)
    }

    fn paragraph(&mut self, node: Node<'_, '_>, blocks: &mut Vec<Block>) -> Result<(), Error> {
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
        blocks.push(match style.heading {
            Some(level) => Block::Heading(level, text),
            None => Block::Text(text),
        });
        blocks.extend(line.after);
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
                "chart" | "relIds" | "pic" | "txBody" => {
                    let mut drawings = Drawings {
                        package: self.package,
                        links: &self.links,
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
            self.has_plain_text |= !look.is_bold && !text.trim().is_empty();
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

    fn table(&mut self, node: Node<'_, '_>, blocks: &mut Vec<Block>) -> Result<(), Error> {
        let rows = wrapped(node, "tr");
        // A table of one column is a frame around ordinary text.
        let is_frame = rows.iter().all(|row| wrapped(*row, "tc").len() == 1);
        let mut table = Table::default();
        for row in rows {
            if row
                .child("trPr")
                .is_some_and(|properties| properties.child("del").is_some())
            {
                continue;
            }
            if is_frame {
                blocks.extend(self.blocks(row)?);
            } else {
                let row = self.row(row, table.rows.last())?;
                table.rows.push(row);
            }
        }
        table.write(blocks, self.gaps).map(drop)
    }

    fn row(&mut self, node: Node<'_, '_>, above: Option<&Row>) -> Result<Row, Error> {
        let properties = node.child("trPr").unwrap_or(node);
        let mut row = Row {
            cells: Vec::new(),
            is_head: properties.flag("tblHeader") == Some(true),
        };
        let mut column = properties
            .child("gridBefore")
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
