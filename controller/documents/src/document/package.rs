//! Opens DOCX, XLSX, PPTX and OFD files: ZIP archives of XML parts that link to each other.
//!
//! Names are compared without their namespaces, which differ between the strict and the transitional
//! standard. Links that leave the archive are never followed.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io::{Cursor, Read};
use std::str::FromStr;

use roxmltree::{Document, Node};
use zip::ZipArchive;

use super::{Error, damaged};

/// The most XML that is unpacked from one file. Its tree takes up to ten times as much memory.
const XML_BYTES: u64 = 160 << 20;

const TOO_LARGE: Error = Error::TooLarge("160 MiB of XML when it is unpacked");

const KIND: &str = "DOCX, XLSX, PPTX or OFD";

pub(super) struct Package<'a> {
    archive: RefCell<ZipArchive<Cursor<&'a [u8]>>>,
    /// By their names in lower case.
    entries: HashMap<String, usize>,
    bytes_left: Cell<u64>,
}

/// The links from one part to others.
#[derive(Default)]
pub(super) struct Links(Vec<Link>);

struct Link {
    id: String,
    kind: String,
    path: String,
}

/// Finds elements and attributes by their local names.
pub(super) trait Xml<'a>: Copy {
    fn name(self) -> &'a str;
    fn attr(self, name: &str) -> Option<&'a str>;
    fn all(self, name: &str) -> impl Iterator<Item = Self>;
    /// The first descendant of this name.
    fn below(self, name: &str) -> Option<Self>;

    fn child(self, name: &str) -> Option<Self> {
        self.all(name).next()
    }

    fn number<T: FromStr>(self, attribute: &str) -> Option<T> {
        self.attr(attribute)?.parse().ok()
    }

    fn is_set(self, attribute: &str) -> bool {
        matches!(self.attr(attribute), Some("1" | "true" | "on"))
    }

    /// The attribute `val` of a child.
    fn value(self, child: &str) -> Option<&'a str> {
        self.child(child)?.attr("val")
    }

    /// Whether a child switches something on or off.
    fn flag(self, child: &str) -> Option<bool> {
        self.child(child)
            .map(|flag| flag.attr("val").is_none() || flag.is_set("val"))
    }
}

impl<'a> Package<'a> {
    pub fn open(file: &'a [u8]) -> Result<Self, Error> {
        let mut archive = ZipArchive::new(Cursor::new(file))
            .map_err(|error| damaged(KIND, format!("it is probably incomplete ({error})")))?;
        let mut entries = HashMap::new();
        for index in 0..archive.len() {
            let entry = archive
                .by_index_raw(index)
                .map_err(|error| damaged(KIND, error))?;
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
            bytes_left: Cell::new(XML_BYTES),
        })
    }

    /// The path of the document, workbook or presentation.
    pub fn main(&self) -> Result<String, Error> {
        let links = self.links("")?;
        let usual = [
            "word/document.xml",
            "xl/workbook.xml",
            "ppt/presentation.xml",
        ];
        let main = links
            .of_kind("officeDocument")
            .chain(usual)
            .find(|path| self.entries.contains_key(*path));
        main.map(str::to_owned)
            .ok_or(Error::Unsupported("a ZIP archive"))
    }

    pub fn has(&self, path: &str) -> bool {
        self.entries.contains_key(path)
    }

    pub fn bytes(&self, path: &str) -> Result<Vec<u8>, Error> {
        let index = self
            .entries
            .get(path)
            .ok_or_else(|| damaged(KIND, "one of its parts is missing"))?;
        let mut archive = self.archive.borrow_mut();
        let entry = archive
            .by_index(*index)
            .map_err(|error| damaged(KIND, error))?;
        // The stated size may be false, but it usually saves unpacking.
        if entry.size() > self.bytes_left.get() {
            return Err(TOO_LARGE);
        }
        let mut bytes = Vec::with_capacity(entry.size() as usize);
        entry
            .take(self.bytes_left.get() + 1)
            .read_to_end(&mut bytes)
            .map_err(|error| damaged(KIND, error))?;
        let left = self.bytes_left.get().checked_sub(bytes.len() as u64);
        self.bytes_left.set(left.ok_or(TOO_LARGE)?);
        Ok(bytes)
    }

    pub fn part(&self, path: &str) -> Result<String, Error> {
        let bytes = match String::from_utf8(self.bytes(path)?) {
            Ok(mut text) => {
                if text.starts_with('\u{feff}') {
                    text.remove(0);
                }
                return Ok(text);
            }
            Err(error) => error.into_bytes(),
        };
        // It takes UTF-16 by its byte order mark.
        match encoding_rs::UTF_8.decode(&bytes) {
            (text, _, false) => Ok(text.into_owned()),
            _ => Err(damaged(KIND, "its XML is neither UTF-8 nor UTF-16")),
        }
    }

    /// The part of a kind, or an empty one if there is none.
    pub fn optional(&self, links: &Links, kind: &str) -> Result<String, Error> {
        links
            .of_kind(kind)
            .next()
            .map_or(Ok("<none/>".to_owned()), |path| self.part(path))
    }

    pub fn links(&self, path: &str) -> Result<Links, Error> {
        let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
        let list = resolve(folder, &format!("_rels/{name}.rels"));
        if !self.entries.contains_key(&list) {
            return Ok(Links::default());
        }
        let link = |node: Node<'_, '_>| {
            Some(Link {
                id: node.attr("Id")?.to_owned(),
                kind: node.attr("Type")?.rsplit('/').next()?.to_owned(),
                path: resolve(folder, node.attr("Target")?),
            })
        };
        let xml = self.part(&list)?;
        let tree = parse(&xml)?;
        let inner = tree
            .root_element()
            .children()
            .filter(|node| node.attr("TargetMode") != Some("External"));
        Ok(Links(inner.filter_map(link).collect()))
    }
}

impl Links {
    pub fn of_kind(&self, kind: &str) -> impl Iterator<Item = &str> {
        self.0
            .iter()
            .filter(move |link| link.kind == kind)
            .map(|link| &*link.path)
    }

    /// The path that an attribute such as `r:id` refers to.
    pub fn target(&self, node: Node<'_, '_>, attribute: &str) -> Result<&str, Error> {
        let id = node
            .attributes()
            .find(|one| one.name() == attribute && one.namespace().is_some());
        let link = id.and_then(|id| self.0.iter().find(|link| link.id == id.value()));
        link.map(|link| &*link.path)
            .ok_or_else(|| damaged(KIND, "one of its parts is missing"))
    }
}

/// Refuses XML that is too large for one file.
pub(super) fn check_size(bytes: usize) -> Result<(), Error> {
    if bytes as u64 > XML_BYTES {
        return Err(TOO_LARGE);
    }
    Ok(())
}

pub(super) fn parse(xml: &str) -> Result<Document<'_>, Error> {
    Document::parse(xml).map_err(|error| damaged(KIND, error))
}

/// The path that a link from a part in `folder` leads to.
pub(super) fn resolve(folder: &str, target: &str) -> String {
    let folder = if target.starts_with('/') { "" } else { folder };
    let mut path = Vec::new();
    for step in folder.split('/').chain(target.split(['/', '\\'])) {
        match step {
            "" | "." => {}
            ".." => drop(path.pop()),
            _ => path.push(step),
        }
    }
    path.join("/").to_lowercase()
}

impl<'a> Xml<'a> for Node<'a, '_> {
    fn name(self) -> &'a str {
        self.tag_name().name()
    }

    fn attr(self, name: &str) -> Option<&'a str> {
        self.attributes()
            .find(|one| one.name() == name)
            .map(|one| one.value())
    }

    fn all(self, name: &str) -> impl Iterator<Item = Self> {
        self.children().filter(move |child| child.name() == name)
    }

    fn below(self, name: &str) -> Option<Self> {
        self.descendants().find(|node| node.name() == name)
    }
}
