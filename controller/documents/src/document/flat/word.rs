//! Turns Word 2003 XML into the parts of a DOCX file.
//!
//! Paragraphs, runs, tables and styles are the same in both. Lists, merged cells and tracked changes have
//! other names, and notes and page headers stand within the text instead of in parts of their own.

use roxmltree::Node;

use super::{Parts, write_element};
use crate::document::Error;
use crate::document::package::Xml;

#[derive(Default)]
struct Converter {
    /// Each with the kind of its link.
    parts: Vec<(&'static str, String)>,
    footnotes: String,
    endnotes: String,
    notes: usize,
}

pub(super) fn parts(root: Node<'_, '_>) -> Result<Parts, Error> {
    let mut converter = Converter::default();
    let mut document = "<document>".to_owned();
    for node in root.children() {
        let kind = match node.name() {
            "body" => {
                converter.element(node, 0, &mut document)?;
                continue;
            }
            "styles" => "styles",
            "lists" => "numbering",
            "docPr" => "settings",
            _ => continue,
        };
        converter.part(kind, node, 0)?;
    }
    document += "</document>";

    let Converter {
        mut parts,
        footnotes,
        endnotes,
        ..
    } = converter;
    parts.push(("footnotes", format!("<footnotes>{footnotes}</footnotes>")));
    parts.push(("endnotes", format!("<endnotes>{endnotes}</endnotes>")));
    let mut files = vec![("word/document.xml".to_owned(), document.into_bytes())];
    let mut links = String::new();
    for (id, (kind, xml)) in parts.into_iter().enumerate() {
        links += &format!("<Relationship Id='{id}' Type='{kind}' Target='{id}.xml'/>");
        files.push((format!("word/{id}.xml"), xml.into_bytes()));
    }
    let links = format!("<Relationships>{links}</Relationships>");
    files.push((
        "word/_rels/document.xml.rels".to_owned(),
        links.into_bytes(),
    ));
    Ok(files)
}

impl Converter {
    /// Makes a part of an element, and returns the id of the link to it.
    fn part(
        &mut self,
        kind: &'static str,
        node: Node<'_, '_>,
        depth: usize,
    ) -> Result<usize, Error> {
        let mut xml = String::new();
        self.renamed(node, node.name(), depth, &mut xml)?;
        self.parts.push((kind, xml));
        Ok(self.parts.len() - 1)
    }

    fn element(&mut self, node: Node<'_, '_>, depth: usize, xml: &mut String) -> Result<(), Error> {
        let is_hint = node
            .tag_name()
            .namespace()
            .is_some_and(|uri| uri.ends_with("/auxHint"));
        let name = match (node.name(), node.attr("type")) {
            ("sect" | "sub-section" | "pBdrGroup" | "content", _) => {
                let mut children = node.children().filter(Node::is_element);
                super::check_depth(depth)?;
                return children.try_for_each(|child| self.element(child, depth + 1, xml));
            }
            _ if is_hint => return Ok(()),
            ("annotation", Some("Word.Insertion")) => "ins",
            ("annotation", Some("Word.Deletion")) => "del",
            ("annotation", Some("Word.Comment")) => {
                *xml += "<commentReference/>";
                return Ok(());
            }
            ("annotation" | "binData", _) => return Ok(()),
            // Those with a type are the lines above the notes.
            ("footnote" | "endnote", None) => return self.note(node, depth, xml),
            ("hdr", _) => return self.margin("header", node, depth, xml),
            ("ftr", _) => return self.margin("footer", node, depth, xml),
            ("nfc", _) => {
                let style = number_style(node.number("val").unwrap_or(0));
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
        self.renamed(node, name, depth, xml)
    }

    fn renamed(
        &mut self,
        node: Node<'_, '_>,
        name: &str,
        depth: usize,
        xml: &mut String,
    ) -> Result<(), Error> {
        write_element(node, name, attribute_name, depth, xml, |child, xml| {
            self.element(child, depth + 1, xml)
        })
    }

    fn note(&mut self, node: Node<'_, '_>, depth: usize, xml: &mut String) -> Result<(), Error> {
        self.notes += 1;
        let (kind, id) = (node.name(), self.notes);
        let mut text = String::new();
        self.renamed(node, "content", depth, &mut text)?;
        let notes = match kind {
            "footnote" => &mut self.footnotes,
            _ => &mut self.endnotes,
        };
        *notes += &format!("<{kind} id='{id}'>{text}</{kind}>");
        *xml += &format!("<{kind}Reference id='{id}'/>");
        Ok(())
    }

    /// Moves a page header or footer to a part.
    fn margin(
        &mut self,
        kind: &'static str,
        node: Node<'_, '_>,
        depth: usize,
        xml: &mut String,
    ) -> Result<(), Error> {
        let id = self.part(kind, node, depth)?;
        let pages = node
            .attr("type")
            .filter(|pages| matches!(*pages, "first" | "even"));
        let pages = pages.unwrap_or("default");
        *xml += &format!("<{kind}Reference type='{pages}' xmlns:r='links' r:id='{id}'/>");
        Ok(())
    }
}

fn attribute_name(name: &str) -> &str {
    match name {
        "listDefId" => "abstractNumId",
        "ilfo" => "numId",
        "h-ansi" => "hAnsi",
        _ => name,
    }
}

fn number_style(code: u8) -> &'static str {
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
