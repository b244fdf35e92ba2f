//! Reads XML that repeats an element too often for one tree, such as the rows of a sheet.
//!
//! quick-xml passes over the file once and cuts those elements out, in batches. What remains is the skeleton, which is
//! small. Only one batch at a time becomes a tree, so readers still work with nodes.

use quick_xml::Reader;
use quick_xml::escape::escape;
use quick_xml::events::Event;
use quick_xml::name::QName;
use roxmltree::Node;

use super::package::{XmlNodeExt, parse};
use super::xml::describe_error;
use super::{Error, damaged};

/// A batch ends after this much XML. Its tree stays in the processor's cache.
const XML_BATCH_BYTES: usize = 32 << 10;

/// The element that stands for a batch in the skeleton.
const XML_BATCH_PLACEHOLDER_TAG: &str = "izar-batch";

pub(super) struct BatchedXmlDocument<'a> {
    /// The XML without the repeated elements.
    pub skeleton: String,
    batches: Vec<&'a str>,
}

impl<'a> BatchedXmlDocument<'a> {
    /// Cuts out the elements with this name that have `depth` elements around them.
    pub fn split(xml: &'a str, name: &str, depth: usize) -> Result<Self, Error> {
        let mut result = Self {
            skeleton: String::new(),
            batches: Vec::new(),
        };
        let mut open_elements = 0_usize;
        // Where the current batch begins and ends. Everything before it is in the skeleton.
        let mut batch_start = 0;
        let mut batch_end = 0;
        // The reader restarts after each element that is cut out.
        let mut reader = lenient_reader(xml);
        loop {
            let start = xml.len() - reader.get_ref().len();
            let event = reader.read_event().map_err(invalid)?;
            match &event {
                Event::Start(tag) | Event::Empty(tag)
                    if open_elements == depth && tag.local_name().as_ref() == name =>
                {
                    let between = &xml[batch_end..start];
                    if batch_end - batch_start > XML_BATCH_BYTES || !between.trim_ascii().is_empty()
                    {
                        result.push_batch(&xml[batch_start..batch_end], between);
                        batch_start = start;
                    }
                    batch_end = xml.len() - reader.get_ref().len();
                    if matches!(event, Event::Start(_)) {
                        batch_end += length_to_end(&xml[batch_end..], tag.name())?;
                    }
                    reader = lenient_reader(&xml[batch_end..]);
                }
                Event::Start(_) => open_elements += 1,
                Event::End(_) => open_elements = open_elements.saturating_sub(1),
                Event::Eof => break,
                _ => {}
            }
        }
        result.push_batch(&xml[batch_start..batch_end], &xml[batch_end..]);
        Ok(result)
    }

    /// Visits the elements that were cut out of a node of the skeleton.
    pub fn for_each_element(
        &self,
        parent: Node<'_, '_>,
        mut visit: impl FnMut(Node<'_, '_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut namespaces = String::new();
        for namespace in parent.namespaces() {
            if let Some(prefix) = namespace.name() {
                namespaces += &format!(" xmlns:{prefix}='{}'", escape(namespace.uri()));
            }
        }
        let indices = parent
            .children_named(XML_BATCH_PLACEHOLDER_TAG)
            .filter_map(|placeholder| placeholder.parse_attr::<usize>("index"));
        for batch in indices.filter_map(|index| self.batches.get(index)) {
            let xml = format!("<batch{namespaces}>{batch}</batch>");
            let tree = parse(&xml)?;
            let mut elements = tree.root_element().children().filter(Node::is_element);
            elements.try_for_each(&mut visit)?;
        }
        Ok(())
    }

    fn push_batch(&mut self, batch: &'a str, after: &str) {
        if !batch.is_empty() {
            self.skeleton += &format!(
                "<{XML_BATCH_PLACEHOLDER_TAG} index='{}'/>",
                self.batches.len()
            );
            self.batches.push(batch);
        }
        self.skeleton += after;
    }
}

/// The length of an element's content and of its end tag. Searching for that is much faster than parsing,
/// and right unless a comment or a CDATA section quotes it.
fn length_to_end(rest: &str, name: QName<'_>) -> Result<usize, Error> {
    let end = ["</", name.as_ref()].concat();
    if let Some((content, after)) = rest.split_once(&end)
        && after.starts_with('>')
        && !content.contains("<!")
    {
        return Ok(content.len() + end.len() + 1);
    }
    let mut reader = lenient_reader(rest);
    reader.read_to_end(name).map_err(invalid)?;
    Ok(rest.len() - reader.get_ref().len())
}

/// The reader need not match tags, because parsing the skeleton and the batches does.
fn lenient_reader(xml: &str) -> Reader<&[u8]> {
    let mut reader = Reader::from_str(xml);
    reader.config_mut().check_end_names = false;
    reader.config_mut().allow_unmatched_ends = true;
    reader
}

fn invalid(error: quick_xml::Error) -> Error {
    damaged("spreadsheet", describe_error(&error))
}
