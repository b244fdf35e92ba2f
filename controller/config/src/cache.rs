//! `[cache]`: the answer cache.
//!
//! The address of Redis is checked without its client library. A test in `izar-inference` shows that both
//! accept the same URLs.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use percent_encoding::percent_decode_str;
use schemars::JsonSchema;
use serde::Deserialize;
use url::Url;

/// The longest time that an entry can be kept: 30 days.
const MAX_ANSWER_CACHE_TTL_S: u64 = 30 * 86_400;

/// The table `[cache]`. Each project decides whether it uses the cache.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AnswerCacheSettings {
    /// Memory for answers, in MiB. Default 64; with 0, only Redis keeps them.
    pub memory_mib: u32,
    /// How long an answer is reused, in seconds. Default 3600, from 1 to 30 days.
    pub max_age_s: u64,
    /// A Redis or Valkey server that the controllers share, as `redis://[USER@]HOST[:PORT][/DB]`.
    /// Default: none.
    pub redis: Option<String>,
    /// A file with its password. Default: none.
    #[schemars(extend("format" = "path"))]
    pub redis_password_file: Option<PathBuf>,
}

impl Default for AnswerCacheSettings {
    fn default() -> Self {
        Self {
            memory_mib: 64,
            max_age_s: 3600,
            redis: None,
            redis_password_file: None,
        }
    }
}

impl AnswerCacheSettings {
    pub fn check(&self) -> anyhow::Result<()> {
        ensure!(
            (1..=MAX_ANSWER_CACHE_TTL_S).contains(&self.max_age_s),
            "cache.max_age_s: use 1 to {MAX_ANSWER_CACHE_TTL_S}"
        );
        match &self.redis {
            Some(url) => check_redis_url(url).context("cache.redis"),
            None if self.redis_password_file.is_none() => Ok(()),
            None => anyhow::bail!("cache.redis_password_file: set cache.redis as well"),
        }
    }
}

/// Errors do not repeat the URL, because it may contain a password.
fn check_redis_url(text: &str) -> anyhow::Result<()> {
    let url = Url::parse(text)
        .ok()
        .filter(is_valid_redis_url)
        .context("use redis://[USER@]HOST[:PORT][/DB]")?;
    let has_password = if is_unix_socket(&url) {
        query_parameter(&url, "pass").is_some()
    } else {
        url.password().is_some()
    };
    ensure!(
        !has_password,
        "move the password into a file, and set redis_password_file"
    );
    Ok(())
}

fn is_valid_redis_url(url: &Url) -> bool {
    let protocol = query_parameter(url, "protocol");
    if !matches!(
        protocol.as_deref(),
        None | Some("2" | "3" | "resp2" | "resp3")
    ) {
        return false;
    }

    let is_number = |text: &str| text.parse::<i64>().is_ok();
    if is_unix_socket(url) {
        return url.to_file_path().is_ok()
            && query_parameter(url, "db").as_deref().is_none_or(is_number);
    }

    let is_utf8 = |text| percent_decode_str(text).decode_utf8().is_ok();
    let database = url.path().trim_matches('/');
    matches!(url.scheme(), "redis" | "valkey")
        && !matches!(url.host_str(), None | Some("0.0.0.0" | "[::]"))
        && (database.is_empty() || is_number(database))
        && is_utf8(url.username())
        && url.password().is_none_or(is_utf8)
}

fn is_unix_socket(url: &Url) -> bool {
    matches!(url.scheme(), "unix" | "redis+unix" | "valkey+unix")
}

/// The last value of a parameter in the query.
fn query_parameter(url: &Url, name: &str) -> Option<String> {
    let (_, value) = url.query_pairs().filter(|(key, _)| key == name).last()?;
    Some(value.into_owned())
}
