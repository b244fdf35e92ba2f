//! Where backups are kept: a folder or an S3 bucket (`place`), and which of them may go (`prune`).
//!
//! Uses the backup format of `izar-consensus`. It knows no commands.
#![forbid(unsafe_code)]

mod bucket;
pub mod place;
pub mod prune;
