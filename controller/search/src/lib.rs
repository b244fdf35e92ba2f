//! The index of a knowledge base: finds passages by meaning, by words and by attributes.
//!
//! An index is a list of segments. A segment is one sealed file that never changes, with a random key of
//! its own. New documents become a small segment, and small segments are merged up to a fixed size. A
//! removed document is hidden until its segment has been written again, so no change costs more than one
//! segment. The manifest lists the segments with their keys, and is all that opening an index reads.
//!
//! Everything here is derived from stored passages, so what cannot be read is dropped and built again.
//! The index has no texts: a hit says where its passage is stored.
//!
//! Uses only `izar-common`. It blocks on the disk, and starts no threads.
#![forbid(unsafe_code)]

mod cache;
mod centroids;
mod cluster;
mod document;
mod file;
mod filter;
pub mod folder;
mod index;
mod search;
mod segment;
mod sizes;
#[cfg(test)]
mod tests;
mod vectors;
mod words;

pub use cache::Cache;
pub use document::{Document, Passage};
pub use filter::Filter;
pub use index::{Index, Manifest, Position};
pub use search::{Found, Hit, Query};
pub use sizes::Sizes;
