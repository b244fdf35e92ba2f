//! Feature levels: one number for all the messages, commands and rows that a program understands.
//!
//! The handshake announces it, and `quic::PeerConnection::level` keeps what both ends know. Everything
//! that is added between two releases shares one level.

/// Version 0.1.0. Every version knows it.
pub const FEATURE_LEVEL_1: u16 = 1;

/// Version 0.2.0.
pub const FEATURE_LEVEL_2: u16 = 2;

/// Version 0.3.0.
pub const FEATURE_LEVEL_3: u16 = 3;

/// Version 0.4.0.
pub const FEATURE_LEVEL_4: u16 = 4;

/// Version 0.5.0.
pub const FEATURE_LEVEL_5: u16 = 5;

/// Version 0.6.0.
pub const FEATURE_LEVEL_6: u16 = 6;

/// The lowest level at which a site serves, and that a peer must know. Stored data may be older.
pub const OLDEST_SERVED_LEVEL: u16 = FEATURE_LEVEL_5;

/// The highest level that this program knows.
pub const NEWEST_FEATURE_LEVEL: u16 = FEATURE_LEVEL_6;
