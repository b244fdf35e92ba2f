//! Reads XML as records. It is turned into the JSON that says the same, which `json` then words.
//!
//! Attributes and child elements become fields, and a run of elements with one name becomes a list. No
//! entity is expanded, and neither a DTD nor a schema is fetched.

pub(super) mod prolog;
mod text;

use quick_xml::events::Event;
use roxmltree::{Attribute, Document, Node, ParsingOptions};

use super::gaps::{Gap, Gaps};
use super::outline::Block;
use super::package::{self, Xml};
use super::{Error, Format, damaged, html, json, paragraphs};

/// Elements are read recursively.
const DEPTH: usize = 64;

/// A longer element with attributes is a record of its own.
const VALUE_BYTES: usize = 300;

/// So much Base64 is an embedded file.
const FILE_BYTES: usize = 1024;

const SCHEMA: &str = "http://www.w3.org/2001/XMLSchema";

struct Converter<'a> {
    json: Vec<u8>,
    gaps: &'a mut Gaps,
}

pub(super) fn read(source: &str, gaps: &mut Gaps) -> Result<Vec<Block>, Error> {
    package::check_size(source.len())?;
    let json = to_json(source.trim_start(), gaps)?;
    json::read_object(&json, gaps)
}

fn to_json(source: &str, gaps: &mut Gaps) -> Result<Vec<u8>, Error> {
    check(source)?;
    let options = ParsingOptions {
        allow_dtd: true,
        ..ParsingOptions::default()
    };
    let tree = Document::parse_with_options(source, options).map_err(invalid)?;
    let root = tree.root_element();
    let mut converter = Converter {
        json: Vec::new(),
        gaps,
    };
    // The root's name would only be repeated before every record.
    let is_value = text::has_own(root) || text::is_table(root);
    converter.object(if is_value { tree.root() } else { root })?;
    Ok(converter.json)
}

/// Refuses entities and deep nesting before a tree is built.
fn check(source: &str) -> Result<(), Error> {
    prolog::root(source)?;
    let mut reader = quick_xml::Reader::from_str(source);
    let mut depth = 0_usize;
    loop {
        match reader.read_event() {
            Ok(Event::Start(_)) if depth == DEPTH => {
                return Err(Error::TooLarge("64 levels of nested elements"));
            }
            Ok(Event::Start(_)) => depth += 1,
            Ok(Event::End(_)) => depth = depth.saturating_sub(1),
            Ok(Event::Eof) => return Ok(()),
            Ok(_) => {}
            Err(error) => {
                let before = source.bytes().take(reader.error_position() as usize);
                let line = before.filter(|byte| *byte == b'\n').count() + 1;
                return Err(invalid(format!("{error} in line {line}")));
            }
        }
    }
}

impl Converter<'_> {
    fn object(&mut self, node: Node<'_, '_>) -> Result<(), Error> {
        self.json.push(b'{');
        for attribute in attributes(node) {
            self.key(attribute.name());
            self.string(attribute.value());
        }
        if text::has_own(node) {
            self.key("text");
            self.string(&text::of(node));
        } else {
            self.children(node)?;
        }
        self.json.push(b'}');
        Ok(())
    }

    fn children(&mut self, node: Node<'_, '_>) -> Result<(), Error> {
        // A data set may begin with its own schema.
        let is_schema = |child: &Node<'_, '_>| child.has_tag_name((SCHEMA, "schema"));
        let children = node
            .children()
            .filter(|child| child.is_element() && !is_schema(child));
        let children: Vec<_> = children
            .map(|child| (stated_name(child).unwrap_or(child.name()), child))
            .collect();
        for run in children.chunk_by(|one, next| one.0 == next.0) {
            self.key(run[0].0);
            if let [(_, only)] = run {
                self.value(*only, false)?;
                continue;
            }
            self.json.push(b'[');
            for (_, item) in run {
                self.separate();
                self.value(*item, true)?;
            }
            self.json.push(b']');
        }
        Ok(())
    }

    fn value(&mut self, node: Node<'_, '_>, is_item: bool) -> Result<(), Error> {
        if text::is_table(node) {
            return self.table(node);
        }
        if node.first_element_child().is_some() && !text::has_own(node) {
            return self.object(node);
        }
        let text = text::of(node);
        let details = text::of_attributes(node);
        if details.is_empty() || stated_name(node).is_some() {
            self.string(&text);
        } else if is_item || text.len() + details.len() > VALUE_BYTES {
            self.object(node)?;
        } else if text.is_empty() {
            // As a plain value, it stays in one paragraph with its neighbours.
            let only = node.attr("value").filter(|_| attributes(node).count() == 1);
            self.string(only.unwrap_or(&format!("{{{details}}}")));
        } else {
            self.string(&format!("{text} ({details})"));
        }
        Ok(())
    }

    /// Each row becomes an object with one value, which has no name.
    fn table(&mut self, node: Node<'_, '_>) -> Result<(), Error> {
        self.json.push(b'[');
        for row in paragraphs(html::read(&text::table_as_html(node), self.gaps)?)? {
            self.separate();
            self.json.push(b'{');
            self.key("");
            self.string(&row.titled().replace('\n', " > "));
            self.json.push(b'}');
        }
        self.json.push(b']');
        Ok(())
    }

    fn key(&mut self, name: &str) {
        self.separate();
        self.string(name);
        self.json.push(b':');
    }

    fn separate(&mut self) {
        if !matches!(self.json.last(), Some(b'{' | b'[')) {
            self.json.push(b',');
        }
    }

    fn string(&mut self, text: &str) {
        let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/= ".contains(&byte);
        let is_file = text.len() >= FILE_BYTES
            && text.bytes().all(is_base64)
            && text.matches(' ').count() < text.len() / 50;
        self.gaps.add(Gap::Objects, is_file.into());
        let text = if is_file { "" } else { text };
        serde_json::to_writer(&mut self.json, text).expect("a string is JSON");
    }
}

/// Leaves out those that only steer a parser, such as `xsi:type`.
fn attributes<'a, 'x>(node: Node<'a, 'x>) -> impl Iterator<Item = Attribute<'a, 'x>> {
    node.attributes().filter(|one| match one.namespace() {
        Some(uri) => !uri.starts_with(SCHEMA) && one.name() != "space",
        None => true,
    })
}

/// Database exports write `<field name="dose">5</field>`.
fn stated_name<'a>(node: Node<'a, '_>) -> Option<&'a str> {
    let is_field = matches!(node.name(), "field" | "column" | "property")
        && attributes(node).count() == 1
        && node.first_element_child().is_none();
    node.attr("name").filter(|_| is_field)
}

fn invalid(error: impl std::fmt::Display) -> Error {
    damaged(
        Format::Xml.noun(),
        format!("{error}; correct it, or name it .txt"),
    )
}
