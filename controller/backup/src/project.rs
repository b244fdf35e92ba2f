//! Copies a project's deleted files, knowledge bases and adapters out of a backup, for `izar projects restore`.
//!
//! An erasure is never taken back. The copies get new ids (`ids`), so they are ordinary items that no earlier erasure
//! covers, and that controllers of earlier versions store like any other.
//!
//! The command line sends the backup and its bases to a controller (`upload`), which sets aside what the project no
//! longer has (`contents`), and decides what to copy (`plan`). Opening the texts and storing the copies is up to the
//! admin API.

pub mod contents;
mod ids;
pub mod plan;
pub mod running_site;
pub mod upload;
