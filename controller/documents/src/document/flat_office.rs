//! Reads Office files that are saved as one XML file, as the template engines of business systems export
//! them: flat OPC, Word 2003 XML and Excel 2003 XML.
//!
//! The first two are converted into the equivalent ZIP package, which the usual readers take.

mod excel;
mod word;

use std::io::{Cursor, Write};

use base64::prelude::{BASE64_STANDARD, Engine};
use quick_xml::escape::escape;
use roxmltree::{Document, Node};
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipWriter};

use super::outline::ParsedBlock;
use super::package::{self, XmlNodeExt};
use super::warnings::WarningCollector;
use super::{DocumentFormat, Error, ScannedPagePolicy, damaged};

/// Elements are copied recursively, so their depth must fit on the stack.
const MAX_FLAT_OFFICE_XML_DEPTH: usize = 500;

enum FlatOfficeFormat {
    FlatOpc,
    Word2003,
    Excel2003,
}

/// The files of a package, with their paths.
type PackageParts = Vec<(String, Vec<u8>)>;

pub(super) fn is_flat_office(text: &str) -> bool {
    detect_format(text).is_some()
}

pub(super) fn read(text: &str, warnings: &mut WarningCollector) -> Result<Vec<ParsedBlock>, Error> {
    package::check_size(text.len())?;
    // Templates leave empty lines before the declaration.
    let text = text.trim_start();
    let parts = match detect_format(text) {
        Some(FlatOfficeFormat::Excel2003) => return excel::read(text, warnings),
        Some(FlatOfficeFormat::Word2003) => word::to_docx_parts(parse(text)?.root_element())?,
        _ => extract_parts(parse(text)?.root_element())?,
    };
    let file = zip_parts(parts).map_err(invalid)?;
    super::read_blocks(
        DocumentFormat::Docx,
        ScannedPagePolicy::Omit,
        &file,
        &mut Vec::new(),
        warnings,
    )
}

/// Looks only at the tag of the root element. It uses no parser, because the controller also calls it, without
/// confinement.
fn detect_format(text: &str) -> Option<FlatOfficeFormat> {
    let mut tags = text.strip_prefix('<')?.split('<');
    let root = tags.find(|tag| !tag.starts_with(['?', '!']))?;
    let name = root.split([' ', '\t', '\n', '>']).next()?;
    let declares = |namespace| root.contains(namespace);
    match name.rsplit(':').next()? {
        "package" if declares("/xmlPackage") => Some(FlatOfficeFormat::FlatOpc),
        "wordDocument" => Some(FlatOfficeFormat::Word2003),
        "Workbook" if declares("office:spreadsheet") => Some(FlatOfficeFormat::Excel2003),
        _ => None,
    }
}

fn extract_parts(package: Node<'_, '_>) -> Result<PackageParts, Error> {
    let mut parts = PackageParts::new();
    for part in package.children_named("part") {
        let path = part.attr("name").unwrap_or("").trim_start_matches('/');
        let content = match part
            .child("xmlData")
            .and_then(|data| data.first_element_child())
        {
            Some(root) => {
                let mut xml = String::new();
                copy_element(root, 0, &mut xml)?;
                xml.into_bytes()
            }
            None => {
                let data = part.child("binaryData").and_then(|data| data.text());
                let encoded: String = data.unwrap_or("").split_whitespace().collect();
                // A template may leave its placeholder where a picture is missing.
                BASE64_STANDARD.decode(encoded).unwrap_or_default()
            }
        };
        parts.push((path.to_owned(), content));
    }
    Ok(parts)
}

fn copy_element(node: Node<'_, '_>, depth: usize, xml: &mut String) -> Result<(), Error> {
    write_element(
        node,
        node.name(),
        |name| name,
        depth,
        xml,
        |child, xml| copy_element(child, depth + 1, xml),
    )
}

/// Writes an element under `name`, and has `write_child` write the elements within it. Readers ignore namespaces, so
/// only the attributes that hold relationship ids keep one.
fn write_element<'a, 'x>(
    node: Node<'a, 'x>,
    name: &str,
    rename_attribute: fn(&str) -> &str,
    depth: usize,
    xml: &mut String,
    mut write_child: impl FnMut(Node<'a, 'x>, &mut String) -> Result<(), Error>,
) -> Result<(), Error> {
    check_depth(depth)?;
    xml.extend(["<", name]);
    let mut seen = Vec::new();
    for attribute in node.attributes() {
        let name = rename_attribute(attribute.name());
        let is_relationship = attribute
            .namespace()
            .is_some_and(|uri| uri.ends_with("/relationships"));
        if !seen.contains(&(is_relationship, name)) {
            if is_relationship && !seen.iter().any(|(is_relationship, _)| *is_relationship) {
                *xml += " xmlns:r='links'";
            }
            seen.push((is_relationship, name));
            let prefix = if is_relationship { " r:" } else { " " };
            xml.extend([prefix, name, "='", &escape(attribute.value()), "'"]);
        }
    }
    xml.push('>');
    for child in node.children() {
        if child.is_element() {
            write_child(child, xml)?;
        } else if child.is_text() {
            *xml += &escape(child.text().unwrap_or(""));
        }
    }
    xml.extend(["</", name, ">"]);
    Ok(())
}

fn check_depth(depth: usize) -> Result<(), Error> {
    if depth > MAX_FLAT_OFFICE_XML_DEPTH {
        return Err(Error::TooLarge("500 levels of nested elements"));
    }
    Ok(())
}

fn zip_parts(parts: PackageParts) -> zip::result::ZipResult<Vec<u8>> {
    let stored = SimpleFileOptions::default().compression_method(CompressionMethod::Stored);
    let mut archive = ZipWriter::new(Cursor::new(Vec::new()));
    // An archive without entries would not be recognized as one.
    archive.start_file("origin", stored)?;
    for (path, content) in parts {
        archive.start_file(path, stored)?;
        archive.write_all(&content)?;
    }
    Ok(archive.finish()?.into_inner())
}

fn parse(xml: &str) -> Result<Document<'_>, Error> {
    Document::parse(xml).map_err(invalid)
}

fn invalid(error: impl std::fmt::Display) -> Error {
    damaged(
        DocumentFormat::OfficeXml.display_name(),
        format!("{error}; export it again"),
    )
}
