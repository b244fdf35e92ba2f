//! `GET /v1/reader`: how the process that reads uploads is confined.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a reader process can do on this server, and what it is kept from doing.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "documents.reader.Status")]
pub struct Status {
    pub confinement: Confinement,
    pub libreoffice: bool,
}

/// Which restrictions took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "documents.reader.confine.Confinement")]
pub struct Confinement {
    pub seccomp: bool,
    pub landlock: bool,
}
