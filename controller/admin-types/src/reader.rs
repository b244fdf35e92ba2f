//! `GET /v1/reader`: how the process that reads uploads is confined.

use serde::{Deserialize, Serialize};

/// What a reader process can do on this server, and what it is kept from doing.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Status {
    pub confinement: Confinement,
    pub libreoffice: bool,
}

/// Which restrictions took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confinement {
    pub seccomp: bool,
    pub landlock: bool,
}
