//! Opens DOCX, XLSX, PPTX and OFD files: ZIP archives of XML parts that link to each other.
//!
//! Names are compared without their namespaces, which differ between Strict and Transitional OOXML. External
//! relationships are never followed.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io::{Cursor, Read};
use std::str::FromStr;

use roxmltree::{Document, Node};
use zip::ZipArchive;

use super::{Error, damaged};

/// The most XML that is unpacked from one file. Its tree takes up to ten times as much memory.
const MAX_UNPACKED_XML_BYTES: u64 = 160 << 20;

const XML_TOO_LARGE_ERROR: Error = Error::TooLarge("160 MiB of XML when it is unpacked");

const PACKAGE_FORMAT_NAMES: &str = "DOCX, XLSX, PPTX or OFD";

pub(super) struct ZipPackage<'a> {
    archive: RefCell<ZipArchive<Cursor<&'a [u8]>>>,
    /// The index of each ZIP entry, by its name in lower case.
    entries: HashMap<String, usize>,
    bytes_left: Cell<u64>,
}

/// The OPC relationships from one part to others.
#[derive(Default)]
pub(super) struct OpcRelationships(Vec<OpcRelationship>);

struct OpcRelationship {
    id: String,
    kind: String,
    path: String,
}

/// Finds elements and attributes by their local names.
pub(super) trait XmlNodeExt<'a>: Copy {
    fn name(self) -> &'a str;
    fn attr(self, name: &str) -> Option<&'a str>;
    fn children_named(self, name: &str) -> impl Iterator<Item = Self>;
    /// The first descendant of this name.
    fn first_descendant(self, name: &str) -> Option<Self>;

    fn child(self, name: &str) -> Option<Self> {
        self.children_named(name).next()
    }

    fn parse_attr<T: FromStr>(self, attribute: &str) -> Option<T> {
        self.attr(attribute)?.parse().ok()
    }

    fn is_set(self, attribute: &str) -> bool {
        matches!(self.attr(attribute), Some("1" | "true" | "on"))
    }

    /// The attribute `val` of a child.
    fn child_val(self, child: &str) -> Option<&'a str> {
        self.child(child)?.attr("val")
    }

    /// Whether a child switches something on or off.
    fn child_flag(self, child: &str) -> Option<bool> {
        self.child(child)
            .map(|flag| flag.attr("val").is_none() || flag.is_set("val"))
    }
}

impl<'a> ZipPackage<'a> {
    pub fn open(file: &'a [u8]) -> Result<Self, Error> {
        let mut archive = ZipArchive::new(Cursor::new(file)).map_err(|error| {
            damaged(
                PACKAGE_FORMAT_NAMES,
                format!("it is probably incomplete ({error})"),
            )
        })?;
        let mut entries = HashMap::new();
        for index in 0..archive.len() {
            let entry = archive
                .by_index_raw(index)
                .map_err(|error| damaged(PACKAGE_FORMAT_NAMES, error))?;
            entries.insert(
                String::from_utf8_lossy(entry.name_raw())
                    .replace('\\', "/")
                    .to_lowercase(),
                index,
            );
        }
        Ok(Self {
            archive: RefCell::new(archive),
            entries,
            bytes_left: Cell::new(MAX_UNPACKED_XML_BYTES),
        })
    }

    /// The path of the document, workbook or presentation.
    pub fn main_part_path(&self) -> Result<String, Error> {
        let relationships = self.relationships("")?;
        let usual_paths = [
            "word/document.xml",
            "xl/workbook.xml",
            "ppt/presentation.xml",
        ];
        let main = relationships
            .of_kind("officeDocument")
            .chain(usual_paths)
            .find(|path| self.entries.contains_key(*path));
        main.map(str::to_owned)
            .ok_or(Error::Unsupported("a ZIP archive"))
    }

    pub fn has_part(&self, path: &str) -> bool {
        self.entries.contains_key(path)
    }

    pub fn read_bytes(&self, path: &str) -> Result<Vec<u8>, Error> {
        let index = self
            .entries
            .get(path)
            .ok_or_else(|| damaged(PACKAGE_FORMAT_NAMES, "one of its parts is missing"))?;
        let mut archive = self.archive.borrow_mut();
        let entry = archive
            .by_index(*index)
            .map_err(|error| damaged(PACKAGE_FORMAT_NAMES, error))?;
        // The stated size may be false, but it usually saves unpacking.
        if entry.size() > self.bytes_left.get() {
            return Err(XML_TOO_LARGE_ERROR);
        }
        let mut bytes = Vec::with_capacity(entry.size() as usize);
        entry
            .take(self.bytes_left.get() + 1)
            .read_to_end(&mut bytes)
            .map_err(|error| damaged(PACKAGE_FORMAT_NAMES, error))?;
        let left = self.bytes_left.get().checked_sub(bytes.len() as u64);
        self.bytes_left.set(left.ok_or(XML_TOO_LARGE_ERROR)?);
        Ok(bytes)
    }

    pub fn read_xml(&self, path: &str) -> Result<String, Error> {
        let bytes = match String::from_utf8(self.read_bytes(path)?) {
            Ok(mut text) => {
                if text.starts_with('\u{feff}') {
                    text.remove(0);
                }
                return Ok(text);
            }
            Err(error) => error.into_bytes(),
        };
        // The decoder recognizes UTF-16 by its byte order mark.
        match encoding_rs::UTF_8.decode(&bytes) {
            (text, _, false) => Ok(text.into_owned()),
            _ => Err(damaged(
                PACKAGE_FORMAT_NAMES,
                "its XML is neither UTF-8 nor UTF-16",
            )),
        }
    }

    /// The XML of the part with this relationship type, or an empty element if there is none.
    pub fn read_optional_xml(
        &self,
        relationships: &OpcRelationships,
        kind: &str,
    ) -> Result<String, Error> {
        relationships
            .of_kind(kind)
            .next()
            .map_or(Ok("<none/>".to_owned()), |path| self.read_xml(path))
    }

    pub fn relationships(&self, path: &str) -> Result<OpcRelationships, Error> {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let rels_path = resolve_path(folder, &format!("_rels/{name}.rels"));
        if !self.entries.contains_key(&rels_path) {
            return Ok(OpcRelationships::default());
        }
        let parse_relationship = |node: Node<'_, '_>| {
            Some(OpcRelationship {
                id: node.attr("Id")?.to_owned(),
                kind: node.attr("Type")?.rsplit('/').next()?.to_owned(),
                path: resolve_path(folder, node.attr("Target")?),
            })
        };
        let xml = self.read_xml(&rels_path)?;
        let tree = parse(&xml)?;
        let internal = tree
            .root_element()
            .children()
            .filter(|node| node.attr("TargetMode") != Some("External"));
        Ok(OpcRelationships(
            internal.filter_map(parse_relationship).collect(),
        ))
    }
}

impl OpcRelationships {
    pub fn of_kind(&self, kind: &str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |relationship| relationship.kind == kind)
            .map(|relationship| &*relationship.path)
    }

    /// The path that an attribute such as `r:id` refers to.
    pub fn target(&self, node: Node<'_, '_>, attribute: &str) -> Result<&str, Error> {
        let id = node
            .attributes()
            .find(|one| one.name() == attribute && one.namespace().is_some());
        let relationship = id.and_then(|id| {
            self.0
                .iter()
                .find(|relationship| relationship.id == id.value())
        });
        relationship
            .map(|relationship| &*relationship.path)
            .ok_or_else(|| damaged(PACKAGE_FORMAT_NAMES, "one of its parts is missing"))
    }
}

/// Refuses XML that is too large for one file.
pub(super) fn check_size(bytes: usize) -> Result<(), Error> {
    if bytes as u64 > MAX_UNPACKED_XML_BYTES {
        return Err(XML_TOO_LARGE_ERROR);
    }
    Ok(())
}

pub(super) fn parse(xml: &str) -> Result<Document<'_>, Error> {
    Document::parse(xml).map_err(|error| damaged(PACKAGE_FORMAT_NAMES, error))
}

/// The path that a relationship from a part in `folder` leads to.
pub(super) fn resolve_path(folder: &str, target: &str) -> String {
    let folder = if target.starts_with('/') { "" } else { folder };
    let mut path = Vec::new();
    for segment in folder.split('/').chain(target.split(['/', '\\'])) {
        match segment {
            "" | "." => {}
            ".." => drop(path.pop()),
            _ => path.push(segment),
        }
    }
    path.join("/").to_lowercase()
}

impl<'a> XmlNodeExt<'a> for Node<'a, '_> {
    fn name(self) -> &'a str {
        self.tag_name().name()
    }

    fn attr(self, name: &str) -> Option<&'a str> {
        self.attributes()
            .find(|one| one.name() == name)
            .map(|one| one.value())
    }

    fn children_named(self, name: &str) -> impl Iterator<Item = Self> {
        self.children().filter(move |child| child.name() == name)
    }

    fn first_descendant(self, name: &str) -> Option<Self> {
        self.descendants().find(|node| node.name() == name)
    }
}
