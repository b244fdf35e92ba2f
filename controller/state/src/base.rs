//! What every subject is built on: rows, the head row, the journal of one log entry, rejections, sealed texts and the
//! frames of the audit trail.
//!
//! It imports no subject. Rejections and the row ids in the feeds for the other site are each one enum whose order is a
//! stored format. So both enums are defined here in full, with the small values that they carry.

pub mod head;
pub(crate) mod journal;
pub mod merkle;
pub(crate) mod names;
pub(crate) mod rejection;
pub mod rows;
pub mod text;
pub(crate) mod trail;
