//! Reads Word's DOCX files, with tracked changes accepted.
//!
//! Unknown elements are searched for text rather than skipped. Footnotes, endnotes and text boxes follow the paragraph
//! that refers to them, so that a rule and its condition stay in one passage.

mod headers_footers;
mod manual_headings;
mod numbering;
mod styles;
mod tables;

use std::collections::{HashMap, HashSet};

use roxmltree::{Document, Node};

use super::colour::Colour;
use super::drawing::{self, DrawingMlReader, pictures};
use super::flow::{self, BufferedParagraphOrTable};
use super::outline::{ParsedBlock, flatten};
use super::package::{OpcRelationships, XmlNodeExt, ZipPackage, parse};
use super::script::RunFormatting;
use super::symbols::{self, SymbolFont};
use super::warnings::{WarningCollector, WarningKind};

use super::{DocumentFormat, Error, equation, nested, numerals};
use numbering::DocxNumbering;
use styles::DocxStyles;

struct DocxReader<'a> {
    package: &'a ZipPackage<'a>,
    relationships: OpcRelationships,
    styles: &'a DocxStyles<'a>,
    numbering: DocxNumbering<'a>,
    /// The notes that nothing has referred to yet, by their kind and id.
    unreferenced_notes: HashMap<(&'a str, String), Node<'a, 'a>>,
    note_counts: HashMap<&'a str, i64>,
    /// For each open field, whether its instruction is being read, which Word does not show.
    open_fields: Vec<bool>,
    /// Whether the current cell has text that is not bold.
    has_non_bold_text: bool,
    /// The background of the current page, cell or text box.
    background: Colour,
    warnings: &'a mut WarningCollector,
}

/// A paragraph that is being read.
#[derive(Default)]
struct DocxParagraph {
    text: String,
    has_non_bold_text: bool,
    /// The font size of its smallest text, in half points.
    min_font_size: Option<u16>,
    /// Its notes and text boxes.
    trailing_blocks: Vec<ParsedBlock>,
}

pub(super) fn read(
    file: &[u8],
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    let package = ZipPackage::open(file)?;
    let main_path = package.main_part_path()?;
    let relationships = package.relationships(&main_path)?;
    let [styles, numbering, footnotes, endnotes] = ["styles", "numbering", "footnotes", "endnotes"]
        .map(|kind| package.read_optional_xml(&relationships, kind));
    let styles = styles?;
    let numbering = numbering?;
    let footnotes = footnotes?;
    let endnotes = endnotes?;
    let styles = parse(&styles)?;
    let numbering = parse(&numbering)?;
    let notes = [parse(&footnotes)?, parse(&endnotes)?];
    let notes = notes.iter().flat_map(|tree| tree.root_element().children());
    let mut reader = DocxReader {
        package: &package,
        relationships: OpcRelationships::default(),
        styles: &DocxStyles::new(styles.root_element()),
        numbering: DocxNumbering::new(numbering.root_element()),
        unreferenced_notes: notes
            .filter_map(|note| Some(((note.name(), note.attr("id")?.to_owned()), note)))
            .collect(),
        note_counts: HashMap::new(),
        open_fields: Vec::new(),
        has_non_bold_text: false,
        background: Colour::WHITE,
        warnings,
    };

    // Page headers and footers come first, once each, unless they are only a page number.
    let xml = package.read_xml(&main_path)?;
    let settings = package.read_optional_xml(&relationships, "settings")?;
    let tree = parse(&xml)?;
    let settings = parse(&settings)?;
    let mut blocks = Vec::new();
    let mut seen = HashSet::new();
    for path in
        headers_footers::shown_parts(tree.root_element(), settings.root_element(), &relationships)
    {
        let text = flatten(&reader.read_part(path, &parse(&package.read_xml(path)?)?)?);
        if text.parse::<u8>().is_err() && seen.insert(text.clone()) {
            blocks.push(ParsedBlock::Text(text));
        }
    }
    blocks.extend(reader.read_part(&main_path, &tree)?);
    Ok(blocks)
}

impl DocxReader<'_> {
    fn read_part(&mut self, path: &str, tree: &Document<'_>) -> Result<Vec<ParsedBlock>, Error> {
        self.relationships = self.package.relationships(path)?;

        // A floating shape can be behind any text, and that of a header on every page.
        let is_backdrop =
            |node: Node<'_, '_>| matches!(node.name(), "background" | "anchor" | "pict");
        if tree.descendants().any(is_backdrop) {
            self.background = Colour::Unknown;
        }
        self.read_blocks(tree.root_element())
    }

    fn read_blocks_on(
        &mut self,
        background: Colour,
        parent: Node<'_, '_>,
    ) -> Result<Vec<ParsedBlock>, Error> {
        let outer = std::mem::replace(&mut self.background, background);
        let blocks = self.read_blocks(parent);
        self.background = outer;
        blocks
    }

    fn read_cell(&mut self, node: Node<'_, '_>) -> Result<Vec<ParsedBlock>, Error> {
        self.read_blocks_on(
            self.styles.cell_background(node).unwrap_or(self.background),
            node,
        )
    }

    fn read_blocks(&mut self, parent: Node<'_, '_>) -> Result<Vec<ParsedBlock>, Error> {
        let mut items = Vec::new();
        self.read_items(parent, &mut items)?;
        let mut items = flow::place_captions(items);
        // Cells, notes and text boxes have no sections.
        if parent.parent_element().is_none() {
            items = manual_headings::mark_headings(items);
        }
        flow::into_blocks(items, self.warnings)
    }

    fn read_items(
        &mut self,
        parent: Node<'_, '_>,
        items: &mut Vec<BufferedParagraphOrTable>,
    ) -> Result<(), Error> {
        for node in drawing::child_elements(parent) {
            match node.name() {
                "p" => self.read_paragraph(node, items)?,
                "tbl" => self.read_table(node, items)?,
                "tc" => {
                    let outer = self.background;
                    self.background = self.styles.cell_background(node).unwrap_or(outer);
                    self.read_items(node, items)?;
                    self.background = outer;
                }
                "oMath" | "oMathPara" => items.push(BufferedParagraphOrTable::Block(
                    ParsedBlock::Text(equation::omml_to_text(node)),
                )),
                "altChunk" => items.extend(
                    self.read_alt_chunk(node)?
                        .into_iter()
                        .map(BufferedParagraphOrTable::Block),
                ),
                _ if is_omitted(node) => {}
                _ => self.read_items(node, items)?,
            }
        }
        Ok(())
    }

    fn read_paragraph(
        &mut self,
        node: Node<'_, '_>,
        items: &mut Vec<BufferedParagraphOrTable>,
    ) -> Result<(), Error> {
        let style = self
            .styles
            .resolve_paragraph(node.child("pPr"), self.background);
        let paragraph_mark = node
            .child("pPr")
            .and_then(|properties| properties.child("rPr"));
        let is_mark_removed = paragraph_mark.is_some_and(|paragraph_mark| {
            paragraph_mark.children().any(is_omitted)
                || paragraph_mark.child_flag("vanish") == Some(true)
        });
        let number = if is_mark_removed {
            None
        } else {
            self.numbering.next_number(&style)
        };

        let mut line = DocxParagraph::default();
        self.read_inline(node, style.formatting, &mut line)?;
        // A field that is never closed must not hide the rest of the document.
        self.open_fields.fill(false);
        // In a table, the number may be all that a cell has.
        let is_cell = node.parent().is_some_and(|parent| parent.name() == "tc");
        let text = match number {
            Some(number) if is_cell || !line.text.trim().is_empty() => {
                format!("{number} {}", line.text)
            }
            _ => line.text,
        };
        if !text.trim().is_empty() {
            items.push(BufferedParagraphOrTable::Paragraph(flow::FlowParagraph {
                text,
                is_bold: !line.has_non_bold_text,
                font_size: f64::from(line.min_font_size.unwrap_or(self.styles.default_font_size))
                    / 2.0,
                heading_level: style.heading_level,
                keeps_with_next: style.keeps_with_next,
            }));
        }
        items.extend(
            line.trailing_blocks
                .into_iter()
                .map(BufferedParagraphOrTable::Block),
        );
        Ok(())
    }

    fn read_inline(
        &mut self,
        parent: Node<'_, '_>,
        formatting: RunFormatting,
        paragraph: &mut DocxParagraph,
    ) -> Result<(), Error> {
        for node in drawing::child_elements(parent) {
            match node.name() {
                "pPr" | "rPr" | "sdtPr" => {}
                _ if is_omitted(node) => {}
                "r" => self.read_inline(
                    node,
                    self.styles.resolve_run(formatting, node.child("rPr")),
                    paragraph,
                )?,
                "t" => self.write(node.text().unwrap_or(""), formatting, paragraph),
                "tab" | "ptab" => self.write("\t", formatting, paragraph),
                "br" | "cr" => self.write("\n", formatting, paragraph),
                "noBreakHyphen" => self.write("-", formatting, paragraph),
                "sym" => self.read_symbol(node, formatting, paragraph),
                "fldChar" => self.read_field_char(node, formatting, paragraph),
                "instrText" => {
                    self.read_field_instruction(node.text().unwrap_or(""), formatting, paragraph)
                }
                "oMath" | "oMathPara" => self.write(
                    &format!(" {} ", equation::omml_to_text(node)),
                    formatting,
                    paragraph,
                ),
                "ruby" => self.read_ruby(node, formatting, paragraph)?,
                "commentReference" => self.warnings.add(WarningKind::Comments, 1),
                _ if !formatting.is_visible() => self.read_inline(node, formatting, paragraph)?,
                "footnoteReference" => self.read_note("footnote", node, paragraph)?,
                "endnoteReference" => self.read_note("endnote", node, paragraph)?,
                "txbxContent" => paragraph
                    .trailing_blocks
                    .extend(self.read_blocks_on(Colour::Unknown, node)?),
                "textpath" => paragraph.trailing_blocks.extend(
                    node.attr("string")
                        .map(|text| ParsedBlock::Text(text.to_owned())),
                ),
                "OLEObject" | "control" => self.warnings.add(WarningKind::EmbeddedObjects, 1),
                "pic" | "imagedata" => self.count_picture(node, paragraph),
                "chart" | "relIds" | "txBody" => {
                    let mut reader = DrawingMlReader {
                        package: self.package,
                        relationships: &self.relationships,
                        layouts: &[],
                        warnings: self.warnings,
                    };
                    reader.read(node, &mut paragraph.trailing_blocks)?;
                }
                _ => self.read_inline(node, formatting, paragraph)?,
            }
        }
        Ok(())
    }

    fn write(&mut self, text: &str, formatting: RunFormatting, paragraph: &mut DocxParagraph) {
        if !self.open_fields.contains(&true) {
            if !text.trim().is_empty() {
                self.has_non_bold_text |= !formatting.is_bold;
                paragraph.has_non_bold_text |= !formatting.is_bold;
                let size = formatting.size.unwrap_or(self.styles.default_font_size);
                paragraph.min_font_size = Some(
                    paragraph
                        .min_font_size
                        .map_or(size, |smallest| smallest.min(size)),
                );
            }
            formatting.write(text, &mut paragraph.text, self.warnings);
        }
    }

    fn read_symbol(
        &mut self,
        node: Node<'_, '_>,
        mut formatting: RunFormatting,
        paragraph: &mut DocxParagraph,
    ) {
        let code = node
            .attr("char")
            .and_then(|code| u32::from_str_radix(code, 16).ok());
        formatting.symbol_font = node.attr("font").and_then(SymbolFont::from_name);
        self.write(
            &code
                .and_then(char::from_u32)
                .unwrap_or(symbols::UNKNOWN_CHAR)
                .to_string(),
            formatting,
            paragraph,
        );
    }

    /// The check boxes and drop-down lists of forms have their value at the field's beginning, not as its result.
    fn read_field_char(
        &mut self,
        node: Node<'_, '_>,
        formatting: RunFormatting,
        paragraph: &mut DocxParagraph,
    ) {
        if let Some(check) = node.first_descendant("checkBox") {
            let is_checked = check.child_flag("checked").or(check.child_flag("default"));
            self.write(
                symbols::check_box(is_checked == Some(true)),
                formatting,
                paragraph,
            );
        } else if let Some(list) = node.first_descendant("ddList") {
            let chosen = list
                .child("result")
                .or(list.child("default"))
                .and_then(|index| index.parse_attr("val"));
            let entry = list.children_named("listEntry").nth(chosen.unwrap_or(0));
            self.write(
                entry.and_then(|entry| entry.attr("val")).unwrap_or(""),
                formatting,
                paragraph,
            );
        }
        match (node.attr("fldCharType"), self.open_fields.last_mut()) {
            (Some("begin"), _) => self.open_fields.push(true),
            (Some("separate"), Some(is_instruction)) => *is_instruction = false,
            _ => drop(self.open_fields.pop()),
        }
    }

    /// Two old kinds of fields have no result either: `SYMBOL 109 \f "Symbol"`, and equations.
    fn read_field_instruction(
        &mut self,
        text: &str,
        mut formatting: RunFormatting,
        paragraph: &mut DocxParagraph,
    ) {
        let mut words = text.split_whitespace();
        match &*words.next().unwrap_or("").to_ascii_uppercase() {
            "SYMBOL" => {
                let code = words
                    .next()
                    .and_then(|code| code.parse().ok())
                    .and_then(char::from_u32);
                let font = text.split('\\').find_map(|switch| switch.strip_prefix('f'));
                formatting.symbol_font = font.map_or(formatting.symbol_font, SymbolFont::from_name);
                formatting.write(
                    &code.unwrap_or(symbols::UNKNOWN_CHAR).to_string(),
                    &mut paragraph.text,
                    self.warnings,
                );
            }
            "EQ" if formatting.is_visible() => {
                paragraph.text.push(symbols::UNKNOWN_CHAR);
                self.warnings.add(WarningKind::EmbeddedObjects, 1);
            }
            _ => {}
        }
    }

    /// The pronunciation goes after the paragraph, where it does not split a word.
    fn read_ruby(
        &mut self,
        node: Node<'_, '_>,
        formatting: RunFormatting,
        paragraph: &mut DocxParagraph,
    ) -> Result<(), Error> {
        let mut guide = DocxParagraph::default();
        for part in node.children() {
            self.read_inline(
                part,
                formatting,
                if part.name() == "rt" {
                    &mut guide
                } else {
                    paragraph
                },
            )?;
        }
        paragraph
            .trailing_blocks
            .push(ParsedBlock::Text(guide.text));
        Ok(())
    }

    fn read_note(
        &mut self,
        kind: &'static str,
        reference: Node<'_, '_>,
        paragraph: &mut DocxParagraph,
    ) -> Result<(), Error> {
        let id = reference.attr("id").unwrap_or("").to_owned();
        let Some(note) = self.unreferenced_notes.remove(&(kind, id)) else {
            return Ok(());
        };
        let count = self.note_counts.entry(kind).or_default();
        *count += 1;
        let number = numerals::format_number(
            *count,
            if kind == "endnote" {
                "lowerRoman"
            } else {
                "decimal"
            },
        );
        // A plain `[1]` would pass for a citation in a model's answer.
        paragraph.text += &format!("[^{number}]");
        paragraph.trailing_blocks.push(ParsedBlock::Text(format!(
            "[^{number}]: {}",
            flatten(&self.read_blocks(note)?)
        )));
        Ok(())
    }

    /// A picture in a sentence or in a table's body stands for a word or a value, however small it is.
    fn count_picture(&mut self, node: Node<'_, '_>, paragraph: &DocxParagraph) {
        let is_below_header = |row: Node<'_, '_>| {
            row.name() == "tr"
                && row
                    .prev_sibling_element()
                    .is_some_and(|above| above.name() == "tr")
        };
        let is_value = !paragraph.text.trim().is_empty() || node.ancestors().any(is_below_header);
        let is_in_body = !matches!(node.document().root_element().name(), "hdr" | "ftr");
        // An object's preview is counted with the object.
        let is_preview = node.ancestors().any(|outer| outer.name() == "object");
        let counts =
            pictures::may_hold_text(node) || (is_value && is_in_body && pictures::is_inline(node));
        self.warnings
            .add(WarningKind::Pictures, usize::from(counts && !is_preview));
    }

    /// Reads an `altChunk`: a file that Word inserts when it opens the document. Report generators write these.
    fn read_alt_chunk(&mut self, node: Node<'_, '_>) -> Result<Vec<ParsedBlock>, Error> {
        let path = self.relationships.target(node, "id")?;
        let format_hint = DocumentFormat::from_file_name(path).unwrap_or_default();
        Ok(nested::read(
            format_hint,
            &self.package.read_bytes(path)?,
            self.warnings,
        ))
    }
}

/// Whether a node is a tracked deletion, or the placeholder of a content control that nobody has filled in.
fn is_omitted(node: Node<'_, '_>) -> bool {
    match node.name() {
        "del" | "moveFrom" => true,
        "sdt" => {
            node.child("sdtPr")
                .and_then(|control| control.child_flag("showingPlcHdr"))
                == Some(true)
        }
        _ => false,
    }
}
