//! `GET /v1/reader`: the sandbox of the process that parses uploads.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a reader process can do on this server, and what it is kept from doing.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
pub struct DocumentReaderStatus {
    pub confinement: SandboxRestrictions,
    pub libreoffice: bool,
    /// Whether files are parsed even if a restriction is missing. Otherwise they are refused.
    #[serde(default)]
    pub allow_unconfined: bool,
}

/// Which restrictions took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SandboxRestrictions {
    pub seccomp: bool,
    pub landlock: bool,
}
