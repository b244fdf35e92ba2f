//! What every subject is built on: rows, the head row, the journal of one entry, rejections, sealed
//! texts and the frames of the audit trail.
//!
//! It imports no subject. Rejections and the names in the other site's feeds are each one enum whose
//! order is a format, so they are here whole, with the small values that they carry.

pub mod head;
pub(crate) mod journal;
pub mod merkle;
pub(crate) mod names;
pub(crate) mod rejection;
pub mod rows;
pub mod text;
pub(crate) mod trail;
