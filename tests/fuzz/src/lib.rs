//! Fuzz targets: functions that pass any bytes to our parsers. A parser may accept or refuse them, but
//! must not panic, and what it accepts must be consistent.
//!
//! `fuzzer.rs` searches for inputs that break this, and `tests/corpus.rs` replays those that are kept.
#![forbid(unsafe_code)]
// The unit tests of the modules in `borrowed` run in their own crates.
#![cfg(not(test))]

// The reader of batches imports `body_size` by this name.
extern crate self as izar_inference;

mod borrowed;
mod documents;
mod grammar;
mod http;
mod media;
mod models;
mod office;
mod panics;
mod peers;
mod records;
mod services;
mod stream;

use std::path::{Path, PathBuf};

use borrowed::{body_size, offload};

/// Parsers that are fuzzed together.
pub struct Target {
    /// Also the name of its folder in `corpus`.
    pub name: &'static str,
    /// Panics if it finds a fault.
    pub run: fn(&[u8]),
}

/// Every target.
pub const TARGETS: &[Target] = &[
    Target::new("audio", media::audio),
    Target::new("gguf", models::gguf),
    Target::new("grammar", grammar::grammar),
    Target::new("http", http::http),
    Target::new("image", media::image),
    Target::new("office", office::office),
    Target::new("pdf", documents::pdf),
    Target::new("peers", peers::peers),
    Target::new("records", records::records),
    Target::new("safetensors", models::safetensors),
    Target::new("services", services::services),
    Target::new("text", documents::text),
    Target::new("tokenizer", models::tokenizer),
];

impl Target {
    const fn new(name: &'static str, run: fn(&[u8])) -> Self {
        Self { name, run }
    }

    pub fn named(name: &str) -> Option<&'static Self> {
        TARGETS.iter().find(|target| target.name == name)
    }
}

/// The folder that has a folder of inputs for each target.
pub fn corpus() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus")
}

/// Splits off the first line, with which an input chooses among the parsers of its target.
fn first_line(input: &[u8]) -> (&[u8], &[u8]) {
    match input.iter().position(|byte| *byte == b'\n') {
        Some(end) => (&input[..end], &input[end + 1..]),
        None => (input, &[]),
    }
}

/// Splits an input that has several parts at its form feeds.
fn parts(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    input.split(|byte| *byte == b'\x0c')
}
