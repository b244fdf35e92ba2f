//! `[alerts]` in the controller's configuration. It should be the same on all controllers of a site.

pub mod mail;
pub mod rules;
pub mod webhook;

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use schemars::JsonSchema;
use serde::Deserialize;

use rules::Change;

/// Each receiver has a task, and its name is stored with every alert.
const MAX_ALERT_RECEIVERS: usize = 16;
/// The longest `for_s` and `keep_firing_s`: a week.
const MAX_ALERT_FIRE_OR_RESOLVE_DELAY_S: u64 = 7 * 86_400;

/// Rules and receivers. Without receivers, alerts are only listed.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AlertSettings {
    /// The language of notifications: `en` (default) or `zh-CN`.
    pub language: NotificationLanguage,
    /// Rates and latencies are measured over this many seconds. Default 60, from 2 to 600.
    pub window_s: u64,
    /// An alert resolves when its condition has been false for this many seconds. Default 30, at least 4.
    pub keep_firing_s: u64,
    /// Whether `IzarFirstTokenSlow` allows its threshold for each 1,000 tokens of a longer prompt. Default true.
    pub allow_for_long_prompts: bool,
    /// Changes to the built-in rules, by name.
    pub rules: BTreeMap<String, Change>,
    /// Mail receivers, by name.
    pub mail: BTreeMap<String, mail::Settings>,
    /// Webhook and chat receivers, by name.
    pub webhooks: BTreeMap<String, webhook::Settings>,
}

/// An index into the texts of a rule.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
pub enum NotificationLanguage {
    #[default]
    #[serde(rename = "en")]
    English,
    #[serde(rename = "zh-CN")]
    Chinese,
}

impl Default for AlertSettings {
    fn default() -> Self {
        Self {
            language: NotificationLanguage::English,
            window_s: 60,
            keep_firing_s: 30,
            allow_for_long_prompts: true,
            rules: BTreeMap::new(),
            mail: BTreeMap::new(),
            webhooks: BTreeMap::new(),
        }
    }
}

impl AlertSettings {
    /// Checks everything except the files. Errors name the key.
    pub fn check(&self) -> anyhow::Result<()> {
        let window_s = self.window_s;
        let keep_firing_s = self.keep_firing_s;
        ensure!(
            (2..=600).contains(&window_s),
            "alerts.window_s: {window_s} is not in 2..=600"
        );
        ensure!(
            (4..=MAX_ALERT_FIRE_OR_RESOLVE_DELAY_S).contains(&keep_firing_s),
            "alerts.keep_firing_s: {keep_firing_s} is not in 4..={MAX_ALERT_FIRE_OR_RESOLVE_DELAY_S}"
        );
        ensure!(
            self.mail.len() + self.webhooks.len() <= MAX_ALERT_RECEIVERS,
            "alerts: there are more than {MAX_ALERT_RECEIVERS} receivers; use a mailing list"
        );
        for (name, change) in &self.rules {
            change
                .check(name)
                .with_context(|| format!("alerts.rules.{name}"))?;
        }
        Ok(())
    }

    /// Every path in the settings.
    pub fn paths_mut(&mut self) -> Vec<&mut PathBuf> {
        let mut files = Vec::new();
        for mail in self.mail.values_mut() {
            files.push(&mut mail.ca);
            files.extend(&mut mail.password_file);
        }
        for webhook in self.webhooks.values_mut() {
            files.extend([&mut webhook.ca, &mut webhook.url_file]);
            files.extend(&mut webhook.secret_file);
        }
        files
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(rules: &str) -> anyhow::Result<AlertSettings> {
        let text = format!("[rules]\n{rules}");
        let settings: AlertSettings = izar_common::config::parse("test.toml".as_ref(), &text)?;
        settings.check().map(|()| settings)
    }

    #[test]
    fn a_change_that_could_never_fire_is_refused() {
        for (rules, expected) in [
            ("IzarGpuBuzy = { for_s = 1 }", "izar alerts rules"),
            ("IzarGpuBusy = { threshold = 90 }", "such as 0.9"),
            ("IzarFirstTokenSlow = { threshold = nan }", "0 or more"),
            ("IzarAgentDown = { threshold = 1 }", "no threshold"),
        ] {
            let error = format!("{:#}", parse(rules).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }
}
