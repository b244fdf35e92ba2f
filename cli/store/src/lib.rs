//! Where backups are kept: a folder or an S3 bucket (`place`), whose they are (`survey`), and
//! which of them may go (`prune`).
//!
//! Uses the format of `izar-backup`, the client of `izar-s3`, and `izar-config` for URLs of buckets and
//! the system's CAs. It knows no commands, and calls no controller.
#![forbid(unsafe_code)]

mod bucket;
pub mod place;
pub mod prune;
pub mod survey;
