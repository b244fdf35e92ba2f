//! Reads XML that repeats an element too often for one tree, such as the rows of a sheet.
//!
//! quick-xml passes over the file once and cuts those elements out, in batches. What remains is the frame,
//! which is small. Only one batch at a time becomes a tree, so readers still work with nodes.

use quick_xml::Reader;
use quick_xml::escape::escape;
use quick_xml::events::Event;
use quick_xml::name::QName;
use roxmltree::Node;

use super::package::{Xml, parse};
use super::{Error, damaged};

/// A batch ends after this much XML. Its tree stays in the processor's cache.
const BATCH_BYTES: usize = 32 << 10;

/// Stands for a batch in the frame.
const PLACE: &str = "izar-batch";

pub(super) struct Batches<'a> {
    /// The XML without the repeated elements.
    pub frame: String,
    batches: Vec<&'a str>,
}

impl<'a> Batches<'a> {
    /// Cuts out the elements with this name that have `depth` elements around them.
    pub fn cut(xml: &'a str, name: &str, depth: usize) -> Result<Self, Error> {
        let mut cut = Self {
            frame: String::new(),
            batches: Vec::new(),
        };
        let mut open = 0_usize;
        // Where the current batch begins and ends. All before it is in the frame.
        let (mut first, mut last) = (0, 0);
        // It begins again after each element that is cut out.
        let mut reader = reader_of(xml);
        loop {
            let start = xml.len() - reader.get_ref().len();
            let event = reader.read_event().map_err(invalid)?;
            match &event {
                Event::Start(tag) | Event::Empty(tag)
                    if open == depth && tag.local_name().as_ref() == name =>
                {
                    let between = &xml[last..start];
                    if last - first > BATCH_BYTES || !between.trim_ascii().is_empty() {
                        cut.add(&xml[first..last], between);
                        first = start;
                    }
                    last = xml.len() - reader.get_ref().len();
                    if matches!(event, Event::Start(_)) {
                        last += length_to_end(&xml[last..], tag.name())?;
                    }
                    reader = reader_of(&xml[last..]);
                }
                Event::Start(_) => open += 1,
                Event::End(_) => open = open.saturating_sub(1),
                Event::Eof => break,
                _ => {}
            }
        }
        cut.add(&xml[first..last], &xml[last..]);
        Ok(cut)
    }

    /// Visits the elements that were cut out of a node of the frame.
    pub fn each(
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
            .all(PLACE)
            .filter_map(|place| place.number::<usize>("index"));
        for batch in indices.filter_map(|index| self.batches.get(index)) {
            let xml = format!("<batch{namespaces}>{batch}</batch>");
            let tree = parse(&xml)?;
            let mut elements = tree.root_element().children().filter(Node::is_element);
            elements.try_for_each(&mut visit)?;
        }
        Ok(())
    }

    fn add(&mut self, batch: &'a str, after: &str) {
        if !batch.is_empty() {
            self.frame += &format!("<{PLACE} index='{}'/>", self.batches.len());
            self.batches.push(batch);
        }
        self.frame += after;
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
    let mut reader = reader_of(rest);
    reader.read_to_end(name).map_err(invalid)?;
    Ok(rest.len() - reader.get_ref().len())
}

/// It need not match tags, because parsing the frame and the batches does.
fn reader_of(xml: &str) -> Reader<&[u8]> {
    let mut reader = Reader::from_str(xml);
    reader.config_mut().check_end_names = false;
    reader.config_mut().allow_unmatched_ends = true;
    reader
}

fn invalid(error: quick_xml::Error) -> Error {
    damaged("spreadsheet", error)
}
