//! Reads what users upload.
//!
//! - `document`: the paragraphs of text, Markdown, HTML, PDF and DOCX files.
//! - `passage`: groups paragraphs into passages that an embedding model can read.
//! - `index`: finds passages by their vectors and their words.
//! - `audio`: the sound of recordings.
//!
//! Everything here works on memory and blocks. `document` and `audio` pass files from strangers to large
//! libraries, so controllers call them in a process of their own.
#![forbid(unsafe_code)]

pub mod audio;
pub mod document;
pub mod index;
pub mod passage;
