//! The index of a knowledge base: hybrid search by vectors (IVF) and by keywords (BM25), with filters on attributes.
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
mod document;
mod file;
mod filter;
pub mod folder;
mod index;
mod keywords;
mod kmeans;
mod params;
mod search;
mod segment;
#[cfg(test)]
mod tests;
mod vectors;

pub use cache::SegmentCache;
pub use document::{IndexDocument, IndexPassage};
pub use filter::Filter;
pub use index::{IndexSyncPosition, SearchIndex, SerializedManifest};
pub use params::IndexParams;
pub use search::{SearchHit, SearchQuery, UnrankedSearchCandidates};
