//! `[console]`: where browsers find the web console.

use anyhow::ensure;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::api::check_origin;

/// `[console]` in the configuration.
#[derive(Debug, Clone, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ConsoleSettings {
    /// The origins at which browsers reach the site's controllers, such as `https://c1.example.org:8443`.
    /// If its controller fails, an open page moves to another one. Default: none.
    pub controllers: Vec<String>,
}

impl ConsoleSettings {
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        for origin in &self.controllers {
            ensure!(origin != "*", "list each controller instead of `*`");
            check_origin(origin)?;
        }
        Ok(())
    }
}
