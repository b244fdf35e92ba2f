//! Builds and merges the word indexes of segments, in memory.

use std::io;

use tantivy::directory::{OwnedBytes, RamDirectory};
use tantivy::fastfield::AliveBitSet;
use tantivy::indexer::merge_filtered_segments;
use tantivy::schema::{IndexRecordOption, Schema, TextFieldIndexing, TextOptions};
use tantivy::{BitSet, Directory, Index, IndexSettings, doc};

use super::fold::fold;
use super::{ANALYZER, Layout, TEXT, Words, spaced};
use crate::document::Document;
use crate::file::append;

/// Decides the first size of a writer's table of words, which then grows.
const WRITER_BYTES: usize = 1 << 20;

/// Appends an index of these documents to the content of a segment.
pub fn build(documents: &[Document], content: &mut Vec<u8>) -> io::Result<Layout> {
    let indexing = TextFieldIndexing::default()
        .set_tokenizer(ANALYZER)
        .set_index_option(IndexRecordOption::WithFreqs);
    let mut schema = Schema::builder();
    schema.add_text_field(
        "text",
        TextOptions::default().set_indexing_options(indexing),
    );
    let builder = Index::builder().schema(schema.build()).settings(settings());

    written(content, |directory| {
        let mut writer = builder.single_segment_index_writer(directory, WRITER_BYTES)?;
        for document in documents {
            for passage in &document.passages {
                let text = match document.is_verbatim {
                    true => spaced(&passage.text),
                    false => spaced(&fold(&passage.text)),
                };
                writer.add_document(doc!(TEXT => text))?;
            }
        }
        writer.finalize()
    })
}

/// Like [`build`], from some rows of other segments. They keep their order.
pub fn merge(inputs: &[(&Words, Vec<u32>)], content: &mut Vec<u8>) -> io::Result<Layout> {
    written(content, |directory| {
        let mut segments = Vec::new();
        let mut kept = Vec::new();
        for (Words(sealed), rows) in inputs {
            // Through the cache, each word would cost a decryption.
            let copy = RamDirectory::create();
            for (path, range) in sealed.layout.iter() {
                copy.atomic_write(path, &sealed.file.read(range.clone())?)?;
            }
            for segment in Index::open(copy)?.searchable_segments()? {
                kept.push(alive(rows, segment.meta().max_doc())?);
                segments.push(segment);
            }
        }
        merge_filtered_segments(&segments, settings(), kept, directory)
    })
}

fn alive(rows: &[u32], count: u32) -> io::Result<Option<AliveBitSet>> {
    if rows.len() == count as usize {
        return Ok(None);
    }
    let mut set = BitSet::with_max_value(count);
    for row in rows {
        set.insert(*row);
    }
    let mut bytes = Vec::new();
    set.serialize(&mut bytes)?;
    Ok(Some(AliveBitSet::open(OwnedBytes::new(bytes))))
}

fn written(
    content: &mut Vec<u8>,
    write: impl FnOnce(RamDirectory) -> tantivy::Result<Index>,
) -> io::Result<Layout> {
    let directory = RamDirectory::create();
    let index = write(directory.clone()).map_err(io::Error::other)?;
    let mut layout = Layout::new();
    for path in index.directory().list_managed_files() {
        let file = directory.open_read(&path).map_err(io::Error::other)?;
        layout.insert(path, append(content, &file.read_bytes()?));
    }
    Ok(layout)
}

fn settings() -> IndexSettings {
    IndexSettings {
        docstore_compress_dedicated_thread: false,
        ..IndexSettings::default()
    }
}
