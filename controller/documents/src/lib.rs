//! Reads what users upload.
//!
//! - `document`: the paragraphs of PDFs, office files, web pages and text.
//! - `encoding`: the text of a file in any usual encoding.
//! - `passage`: groups paragraphs into passages that an embedding model can read.
//! - `fields`: what identifies a record.
//! - `excerpt`: shortens titles and fields without hiding a value from a word list.
//! - `embedded_passages`: the stored form of passages and their vectors.
//! - `attribute`: the hashes by which documents are found.
//! - `image`: the pixels of photos and scans.
//! - `audio`: the sound of recordings.
//! - `training`: the conversations of training files.
//! - `word_list`: the terms of word lists, as people type them.
//! - `reader`: runs `document`, `image` and `audio` in a sandboxed process, because they pass untrusted files to large
//!   libraries.
//!
//! Uses only `izar-common`, `izar-filter` and `izar-vision`. Everything but `reader` is synchronous and works in
//! memory.
#![forbid(unsafe_code)]

pub mod attribute;
pub mod audio;
pub mod document;
pub mod embedded_passages;
pub mod encoding;
pub mod excerpt;
mod fields;
pub mod image;
pub mod passage;
pub mod reader;
pub mod training;
pub mod word_list;
