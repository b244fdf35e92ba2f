//! Feature levels: one number for all the messages, commands and rows that a program understands.
//!
//! The handshake announces it, and `quic::Connection::level` keeps what both ends know. Everything
//! that is added between two releases shares one level.

/// Version 0.1.0. Every version knows it.
pub const FIRST: u16 = 1;

/// Version 0.2.0.
pub const SECOND: u16 = 2;

/// Version 0.3.0.
pub const THIRD: u16 = 3;

/// Version 0.4.0.
pub const FOURTH: u16 = 4;

/// Version 0.5.0.
pub const FIFTH: u16 = 5;

/// The highest level that this program knows.
pub const NEWEST: u16 = FIFTH;
