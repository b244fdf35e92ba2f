//! Reads XML as records. It is converted to equivalent JSON, which `json` then formats as text.
//!
//! Attributes and child elements become fields, and a run of elements with one name becomes a list. No
//! entity is expanded, and neither a DTD nor a schema is fetched.

pub(super) mod prolog;
mod text;

use quick_xml::events::Event;
use roxmltree::{Attribute, Document, Node, ParsingOptions};

use super::outline::ParsedBlock;
use super::package::{self, XmlNodeExt};
use super::warnings::{WarningCollector, WarningKind};
use super::{DocumentFormat, Error, build_paragraphs, damaged, html, json};

/// Limits the recursion, because elements are read recursively.
const MAX_XML_DEPTH: usize = 64;

/// A longer element with attributes is a record of its own.
const XML_OWN_RECORD_THRESHOLD_BYTES: usize = 300;

/// Base64 of at least this length is an embedded file.
const MIN_BASE64_FILE_BYTES: usize = 1024;

const XML_SCHEMA_NAMESPACE: &str = "http://www.w3.org/2001/XMLSchema";

struct XmlToJsonConverter<'a> {
    json: Vec<u8>,
    warnings: &'a mut WarningCollector,
}

pub(super) fn read(
    source: &str,
    warnings: &mut WarningCollector,
) -> Result<Vec<ParsedBlock>, Error> {
    package::check_size(source.len())?;
    let json = to_json(source.trim_start(), warnings)?;
    json::read_object(&json, warnings)
}

fn to_json(source: &str, warnings: &mut WarningCollector) -> Result<Vec<u8>, Error> {
    check_entities_and_depth(source)?;
    let options = ParsingOptions {
        allow_dtd: true,
        ..ParsingOptions::default()
    };
    let tree = Document::parse_with_options(source, options).map_err(invalid_xml)?;
    let root = tree.root_element();
    let mut converter = XmlToJsonConverter {
        json: Vec::new(),
        warnings,
    };
    // The root's name would only be repeated before every record.
    let is_value = text::has_direct_text(root) || text::is_table(root);
    converter.write_object(if is_value { tree.root() } else { root })?;
    Ok(converter.json)
}

/// Refuses entities and deep nesting before a tree is built.
fn check_entities_and_depth(source: &str) -> Result<(), Error> {
    prolog::root_name(source)?;
    let mut reader = quick_xml::Reader::from_str(source);
    let mut depth = 0_usize;
    loop {
        match reader.read_event() {
            Ok(Event::Start(_)) if depth == MAX_XML_DEPTH => {
                return Err(Error::TooLarge("64 levels of nested elements"));
            }
            Ok(Event::Start(_)) => depth += 1,
            Ok(Event::End(_)) => depth = depth.saturating_sub(1),
            Ok(Event::Eof) => return Ok(()),
            Ok(_) => {}
            Err(error) => {
                let before = source.bytes().take(reader.error_position() as usize);
                let line = before.filter(|byte| *byte == b'\n').count() + 1;
                return Err(invalid_xml(format!(
                    "{} in line {line}",
                    describe_error(&error)
                )));
            }
        }
    }
}

/// An error of quick-xml with its causes. The error itself names only a category.
pub(super) fn describe_error(error: &quick_xml::Error) -> String {
    let causes = anyhow::Chain::new(error).map(ToString::to_string);
    causes.collect::<Vec<_>>().join(": ")
}

impl XmlToJsonConverter<'_> {
    fn write_object(&mut self, node: Node<'_, '_>) -> Result<(), Error> {
        self.json.push(b'{');
        for attribute in content_attributes(node) {
            self.write_key(attribute.name());
            self.write_string(attribute.value());
        }
        if text::has_direct_text(node) {
            self.write_key("text");
            self.write_string(&text::of_element(node));
        } else {
            self.write_children(node)?;
        }
        self.json.push(b'}');
        Ok(())
    }

    fn write_children(&mut self, node: Node<'_, '_>) -> Result<(), Error> {
        // A data set may begin with its own schema.
        let is_schema = |child: &Node<'_, '_>| child.has_tag_name((XML_SCHEMA_NAMESPACE, "schema"));
        let children = node
            .children()
            .filter(|child| child.is_element() && !is_schema(child));
        let children: Vec<_> = children
            .map(|child| (field_name_attribute(child).unwrap_or(child.name()), child))
            .collect();
        for run in children.chunk_by(|one, next| one.0 == next.0) {
            self.write_key(run[0].0);
            if let [(_, only)] = run {
                self.write_value(*only, false)?;
                continue;
            }
            self.json.push(b'[');
            for (_, item) in run {
                self.write_comma();
                self.write_value(*item, true)?;
            }
            self.json.push(b']');
        }
        Ok(())
    }

    fn write_value(&mut self, node: Node<'_, '_>, is_item: bool) -> Result<(), Error> {
        if text::is_table(node) {
            return self.write_table(node);
        }
        if node.first_element_child().is_some() && !text::has_direct_text(node) {
            return self.write_object(node);
        }
        let text = text::of_element(node);
        let attributes_text = text::of_attributes(node);
        if attributes_text.is_empty() || field_name_attribute(node).is_some() {
            self.write_string(&text);
        } else if is_item || text.len() + attributes_text.len() > XML_OWN_RECORD_THRESHOLD_BYTES {
            self.write_object(node)?;
        } else if text.is_empty() {
            // As a plain value, it stays in one paragraph with its neighbours.
            let only = node
                .attr("value")
                .filter(|_| content_attributes(node).count() == 1);
            self.write_string(only.unwrap_or(&format!("{{{attributes_text}}}")));
        } else {
            self.write_string(&format!("{text} ({attributes_text})"));
        }
        Ok(())
    }

    /// Each row becomes an object with one value, which has no name.
    fn write_table(&mut self, node: Node<'_, '_>) -> Result<(), Error> {
        self.json.push(b'[');
        for row in build_paragraphs(html::read(&text::table_as_html(node), self.warnings)?)? {
            self.write_comma();
            self.json.push(b'{');
            self.write_key("");
            self.write_string(&row.text_with_heading().replace('\n', " > "));
            self.json.push(b'}');
        }
        self.json.push(b']');
        Ok(())
    }

    fn write_key(&mut self, name: &str) {
        self.write_comma();
        self.write_string(name);
        self.json.push(b':');
    }

    fn write_comma(&mut self) {
        if !matches!(self.json.last(), Some(b'{' | b'[')) {
            self.json.push(b',');
        }
    }

    fn write_string(&mut self, text: &str) {
        let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/= ".contains(&byte);
        let is_file = text.len() >= MIN_BASE64_FILE_BYTES
            && text.bytes().all(is_base64)
            && text.matches(' ').count() < text.len() / 50;
        self.warnings
            .add(WarningKind::EmbeddedObjects, is_file.into());
        let text = if is_file { "" } else { text };
        serde_json::to_writer(&mut self.json, text).expect("a string is JSON");
    }
}

/// The attributes of an element, without those that only steer a parser, such as `xsi:type`.
fn content_attributes<'a, 'x>(node: Node<'a, 'x>) -> impl Iterator<Item = Attribute<'a, 'x>> {
    node.attributes()
        .filter(|attribute| match attribute.namespace() {
            Some(uri) => !uri.starts_with(XML_SCHEMA_NAMESPACE) && attribute.name() != "space",
            None => true,
        })
}

/// Database exports write `<field name="dose">5</field>`.
fn field_name_attribute<'a>(node: Node<'a, '_>) -> Option<&'a str> {
    let is_field = matches!(node.name(), "field" | "column" | "property")
        && content_attributes(node).count() == 1
        && node.first_element_child().is_none();
    node.attr("name").filter(|_| is_field)
}

fn invalid_xml(error: impl std::fmt::Display) -> Error {
    damaged(
        DocumentFormat::Xml.display_name(),
        format!("{error}; correct it, or name it .txt"),
    )
}
