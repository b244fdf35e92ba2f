//! Where backups are kept: a folder or an S3 bucket (`location`), which site's history they belong to (`ownership`),
//! and which of them may be removed (`prune`).
//!
//! Uses the format of `izar-backup`, the client of `izar-s3`, and `izar-config` for URLs of buckets and
//! the system's CAs. It knows no commands, and calls no controller.
#![forbid(unsafe_code)]

mod bucket;
pub mod location;
pub mod ownership;
pub mod prune;
