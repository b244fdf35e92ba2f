//! `[reader]`: the process that parses documents, images and recordings.

use schemars::JsonSchema;
use serde::Deserialize;

/// The `[reader]` table of the configuration.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ReaderSettings {
    /// Parses files even without seccomp, and runs LibreOffice even without Landlock. A crafted file could then reach
    /// the controller's keys and data. Default: false, so such a server refuses those files.
    pub allow_unconfined: bool,
}
