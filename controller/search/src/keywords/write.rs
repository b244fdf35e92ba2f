//! Builds and merges the keyword indexes of segments, in memory.

use std::io;

use tantivy::directory::{OwnedBytes, RamDirectory};
use tantivy::fastfield::AliveBitSet;
use tantivy::indexer::merge_filtered_segments;
use tantivy::schema::{IndexRecordOption, Schema, TextFieldIndexing, TextOptions};
use tantivy::{BitSet, Directory, Index, IndexSettings, doc};

use super::fold::fold;
use super::{
    KeywordIndex, TANTIVY_ANALYZER_NAME, TANTIVY_TEXT_FIELD, TantivyFileLayout, segment_chinese,
};
use crate::document::IndexDocument;
use crate::file::append_section;

/// Decides the first size of a writer's table of words, which then grows.
const TANTIVY_WRITER_INITIAL_BYTES: usize = 1 << 20;

/// Appends an index of these documents to the content of a segment.
pub fn build(documents: &[IndexDocument], content: &mut Vec<u8>) -> io::Result<TantivyFileLayout> {
    let indexing = TextFieldIndexing::default()
        .set_tokenizer(TANTIVY_ANALYZER_NAME)
        .set_index_option(IndexRecordOption::WithFreqs);
    let mut schema = Schema::builder();
    schema.add_text_field(
        "text",
        TextOptions::default().set_indexing_options(indexing),
    );
    let builder = Index::builder()
        .schema(schema.build())
        .settings(index_settings());

    append_index(content, |directory| {
        let mut writer =
            builder.single_segment_index_writer(directory, TANTIVY_WRITER_INITIAL_BYTES)?;
        for document in documents {
            for passage in &document.passages {
                let text = if document.is_verbatim {
                    segment_chinese(&passage.text)
                } else {
                    segment_chinese(&fold(&passage.text))
                };
                writer.add_document(doc!(TANTIVY_TEXT_FIELD => text))?;
            }
        }
        writer.finalize()
    })
}

/// Like [`build`], from some rows of other segments. They keep their order.
pub fn merge(
    inputs: &[(&KeywordIndex, Vec<u32>)],
    content: &mut Vec<u8>,
) -> io::Result<TantivyFileLayout> {
    append_index(content, |directory| {
        let mut segments = Vec::new();
        let mut alive_sets = Vec::new();
        for (KeywordIndex(source), rows) in inputs {
            // Through the cache, each word would cost a decryption.
            let copy = RamDirectory::create();
            for (path, range) in source.layout.iter() {
                copy.atomic_write(path, &source.file.read_uncached(range.clone())?)?;
            }
            for segment in Index::open(copy)?.searchable_segments()? {
                alive_sets.push(alive_bitset(rows, segment.meta().max_doc())?);
                segments.push(segment);
            }
        }
        merge_filtered_segments(&segments, index_settings(), alive_sets, directory)
    })
}

fn alive_bitset(rows: &[u32], count: u32) -> io::Result<Option<AliveBitSet>> {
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

fn append_index(
    content: &mut Vec<u8>,
    write: impl FnOnce(RamDirectory) -> tantivy::Result<Index>,
) -> io::Result<TantivyFileLayout> {
    let directory = RamDirectory::create();
    let index = write(directory.clone()).map_err(io::Error::other)?;
    let mut layout = TantivyFileLayout::new();
    for path in index.directory().list_managed_files() {
        let file = directory.open_read(&path).map_err(io::Error::other)?;
        layout.insert(path, append_section(content, &file.read_bytes()?));
    }
    Ok(layout)
}

fn index_settings() -> IndexSettings {
    IndexSettings {
        docstore_compress_dedicated_thread: false,
        ..IndexSettings::default()
    }
}
