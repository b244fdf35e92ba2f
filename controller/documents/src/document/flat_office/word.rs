//! Turns Word 2003 XML into the parts of a DOCX file.
//!
//! Paragraphs, runs, tables and styles are the same in both. Lists, merged cells and tracked changes have
//! other names, and notes and page headers stand within the text instead of in parts of their own.

use roxmltree::Node;

use super::{PackageParts, write_element};
use crate::document::Error;
use crate::document::package::XmlNodeExt;

#[derive(Default)]
struct Word2003Converter {
    /// Each part's relationship type and XML.
    parts: Vec<(&'static str, String)>,
    footnotes: String,
    endnotes: String,
    note_count: usize,
}

pub(super) fn to_docx_parts(root: Node<'_, '_>) -> Result<PackageParts, Error> {
    let mut converter = Word2003Converter::default();
    let mut document = "<document>".to_owned();
    for node in root.children() {
        let kind = match node.name() {
            "body" => {
                converter.convert_element(node, 0, &mut document)?;
                continue;
            }
            "styles" => "styles",
            "lists" => "numbering",
            "docPr" => "settings",
            _ => continue,
        };
        converter.add_part(kind, node, 0)?;
    }
    document += "</document>";

    let Word2003Converter {
        mut parts,
        footnotes,
        endnotes,
        ..
    } = converter;
    parts.push(("footnotes", format!("<footnotes>{footnotes}</footnotes>")));
    parts.push(("endnotes", format!("<endnotes>{endnotes}</endnotes>")));
    let mut files = vec![("word/document.xml".to_owned(), document.into_bytes())];
    let mut relationships = String::new();
    for (id, (kind, xml)) in parts.into_iter().enumerate() {
        relationships += &format!("<Relationship Id='{id}' Type='{kind}' Target='{id}.xml'/>");
        files.push((format!("word/{id}.xml"), xml.into_bytes()));
    }
    let relationships = format!("<Relationships>{relationships}</Relationships>");
    files.push((
        "word/_rels/document.xml.rels".to_owned(),
        relationships.into_bytes(),
    ));
    Ok(files)
}

impl Word2003Converter {
    /// Makes a part of an element, and returns the id of the relationship to it.
    fn add_part(
        &mut self,
        kind: &'static str,
        node: Node<'_, '_>,
        depth: usize,
    ) -> Result<usize, Error> {
        let mut xml = String::new();
        self.write_as(node, node.name(), depth, &mut xml)?;
        self.parts.push((kind, xml));
        Ok(self.parts.len() - 1)
    }

    fn convert_element(
        &mut self,
        node: Node<'_, '_>,
        depth: usize,
        xml: &mut String,
    ) -> Result<(), Error> {
        let is_hint = node
            .tag_name()
            .namespace()
            .is_some_and(|uri| uri.ends_with("/auxHint"));
        let name = match (node.name(), node.attr("type")) {
            ("sect" | "sub-section" | "pBdrGroup" | "content", _) => {
                let mut children = node.children().filter(Node::is_element);
                super::check_depth(depth)?;
                return children.try_for_each(|child| self.convert_element(child, depth + 1, xml));
            }
            _ if is_hint => return Ok(()),
            ("annotation", Some("Word.Insertion")) => "ins",
            ("annotation", Some("Word.Deletion")) => "del",
            ("annotation", Some("Word.Comment")) => {
                *xml += "<commentReference/>";
                return Ok(());
            }
            ("annotation" | "binData", _) => return Ok(()),
            // Notes with a type are the separator lines above the notes.
            ("footnote" | "endnote", None) => return self.extract_note(node, depth, xml),
            ("hdr", _) => return self.extract_header_or_footer("header", node, depth, xml),
            ("ftr", _) => return self.extract_header_or_footer("footer", node, depth, xml),
            ("nfc", _) => {
                let style = numbering_format(node.parse_attr("val").unwrap_or(0));
                *xml += &format!("<numFmt val='{style}'/>");
                return Ok(());
            }
            ("listDef", _) => "abstractNum",
            ("list", _) => "num",
            ("ilst", _) => "abstractNumId",
            ("listPr", _) => "numPr",
            ("ilfo", _) => "numId",
            ("listStyleLink", _) => "numStyleLink",
            ("vmerge", _) => "vMerge",
            ("hmerge", _) => "hMerge",
            (name, _) => name,
        };
        self.write_as(node, name, depth, xml)
    }

    fn write_as(
        &mut self,
        node: Node<'_, '_>,
        name: &str,
        depth: usize,
        xml: &mut String,
    ) -> Result<(), Error> {
        write_element(node, name, docx_attribute_name, depth, xml, |child, xml| {
            self.convert_element(child, depth + 1, xml)
        })
    }

    fn extract_note(
        &mut self,
        node: Node<'_, '_>,
        depth: usize,
        xml: &mut String,
    ) -> Result<(), Error> {
        self.note_count += 1;
        let kind = node.name();
        let id = self.note_count;
        let mut text = String::new();
        self.write_as(node, "content", depth, &mut text)?;
        let notes = match kind {
            "footnote" => &mut self.footnotes,
            _ => &mut self.endnotes,
        };
        *notes += &format!("<{kind} id='{id}'>{text}</{kind}>");
        *xml += &format!("<{kind}Reference id='{id}'/>");
        Ok(())
    }

    /// Moves a page header or footer to a part.
    fn extract_header_or_footer(
        &mut self,
        kind: &'static str,
        node: Node<'_, '_>,
        depth: usize,
        xml: &mut String,
    ) -> Result<(), Error> {
        let id = self.add_part(kind, node, depth)?;
        let page_type = node
            .attr("type")
            .filter(|page_type| matches!(*page_type, "first" | "even"));
        let page_type = page_type.unwrap_or("default");
        *xml += &format!("<{kind}Reference type='{page_type}' xmlns:r='links' r:id='{id}'/>");
        Ok(())
    }
}

fn docx_attribute_name(name: &str) -> &str {
    match name {
        "listDefId" => "abstractNumId",
        "ilfo" => "numId",
        "h-ansi" => "hAnsi",
        _ => name,
    }
}

fn numbering_format(code: u8) -> &'static str {
    match code {
        1 => "upperRoman",
        2 => "lowerRoman",
        3 => "upperLetter",
        4 => "lowerLetter",
        10 => "ideographDigital",
        11 | 33 | 35 | 37 | 39 => "chineseCounting",
        18 | 28 => "decimalEnclosedCircle",
        22 => "decimalZero",
        23 => "bullet",
        26 => "decimalEnclosedFullstop",
        27 => "decimalEnclosedParen",
        30 => "ideographTraditional",
        31 => "ideographZodiac",
        38 => "chineseLegalSimplified",
        255 => "none",
        _ => "decimal",
    }
}
