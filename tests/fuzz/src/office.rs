//! DOCX, XLSX, PPTX and ODS files, with their equations, drawings and charts, and also OFD files
//! and Word and Excel XML.
//!
//! The input is the XML, and it is zipped here. Mutations of an archive would only fail its checksums.

use std::collections::BTreeMap;
use std::io::{Cursor, Write};

use izar_documents::document::DocumentFormat;
use zip::write::SimpleFileOptions;
use zip::{CompressionMethod, ZipWriter};

use crate::{documents, first_line, parts};

/// More parts only make an input slow, because each links to all others.
const PARTS: usize = 12;

/// Each part is a line with its path, and then its XML. Every part links to every other one, and the
/// last step of a path is both the id and the kind of its link. The path `flat` stands for a file
/// that is only XML.
pub fn office(input: &[u8]) {
    let mut entries = BTreeMap::new();
    for (path, xml) in parts(input).map(first_line).take(PARTS) {
        let path = String::from_utf8_lossy(path).into_owned();
        entries.insert(path, close_tags(&String::from_utf8_lossy(xml)));
    }
    if let Some(xml) = entries.get("flat") {
        documents::read(DocumentFormat::Doc, xml.as_bytes());
        return;
    }
    add_links(&mut entries);
    if let Ok(file) = archive(entries) {
        documents::read(DocumentFormat::Docx, &file);
    }
}

/// Lets any end tag, such as `</>`, close the innermost element, and closes the rest at the end. So most
/// mutations leave the XML well-formed. XML with a declaration stays as it is.
fn close_tags(xml: &str) -> String {
    if xml.starts_with("<?") {
        return xml.to_owned();
    }
    let mut pieces = xml.split('<');
    let mut closed = pieces.next().unwrap_or_default().to_owned();
    let mut open = Vec::new();
    for (tag, text) in pieces.filter_map(|piece| piece.split_once('>')) {
        if !tag.starts_with('/') {
            closed.extend(["<", tag, ">", text]);
            if !tag.ends_with('/') {
                open.extend(tag.split_whitespace().next());
            }
        } else if let [_root, .., name] = open[..] {
            closed.extend(["</", name, ">", text]);
            open.pop();
        }
    }
    closed.extend(open.into_iter().rev().flat_map(|name| ["</", name, ">"]));
    closed
}

/// Gives links to each part whose own are not in the input.
fn add_links(entries: &mut BTreeMap<String, String>) {
    let mut links = String::new();
    let mut lists = Vec::new();
    for (folder, name) in entries.keys().filter_map(|path| path.rsplit_once('/')) {
        links += &format!("<link Id='{name}' Type='{name}' Target='/{folder}/{name}'/>");
        lists.push(format!("{folder}/_rels/{name}.rels"));
    }
    for list in lists {
        entries.entry(list).or_insert(format!("<all>{links}</all>"));
    }
}

fn archive(mut entries: BTreeMap<String, String>) -> zip::result::ZipResult<Vec<u8>> {
    let stored = SimpleFileOptions::default().compression_method(CompressionMethod::Stored);
    let mut archive = ZipWriter::new(Cursor::new(Vec::new()));
    // OpenDocument is known by its first entry.
    let first = entries.remove_entry("mimetype");
    for (path, xml) in first.into_iter().chain(entries) {
        archive.start_file(path, stored)?;
        archive.write_all(xml.as_bytes())?;
    }
    Ok(archive.finish()?.into_inner())
}
