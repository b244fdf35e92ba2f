//! The control tokens of a Whisper model, read from its `generation_config.json`.

use std::collections::BTreeMap;
use std::path::Path;

use izar_common::chat::TokenId;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::bundle::read_json_file;

const GENERATION_CONFIG_FILE: &str = "generation_config.json";

/// The control tokens of a Whisper model. A prompt is `previous hint… start language transcribe`. The hint is optional,
/// and models that know only English have neither of the last two.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WhisperTokens {
    pub previous: TokenId,
    pub start: TokenId,
    /// By their codes, such as `en`. Empty if the model knows only English.
    pub languages: BTreeMap<String, TokenId>,
    pub transcribe: TokenId,
    /// Ends a transcript. All lower tokens are text.
    pub end: TokenId,
    /// What the model predicts after `start` if nobody speaks.
    pub silence: TokenId,
    /// The timestamp of 0 s. Each higher token is 20 ms later.
    pub zero: TokenId,
    /// Tokens that are never sampled, such as symbols for music.
    pub suppressed: Vec<TokenId>,
}

#[derive(Deserialize)]
struct Generation {
    /// Older folders lack it. In every vocabulary, it precedes the token for silence.
    prev_sot_token_id: Option<TokenId>,
    decoder_start_token_id: TokenId,
    #[serde(default)]
    lang_to_id: BTreeMap<String, TokenId>,
    #[serde(default)]
    task_to_id: BTreeMap<String, TokenId>,
    no_timestamps_token_id: TokenId,
    #[serde(default)]
    suppress_tokens: Vec<TokenId>,
}

impl WhisperTokens {
    pub(super) fn from_folder(folder: &Path, end: TokenId) -> Result<Self, Error> {
        let value = read_json_file(folder, GENERATION_CONFIG_FILE)?.ok_or(Error::Missing {
            name: GENERATION_CONFIG_FILE,
        })?;
        let file: Generation = serde_json::from_value(value).map_err(|error| Error::Malformed {
            name: GENERATION_CONFIG_FILE.to_owned(),
            reason: error.to_string(),
        })?;
        let code = |(name, token): (String, TokenId)| {
            (name.trim_matches(['<', '|', '>']).to_owned(), token)
        };
        Ok(Self {
            previous: file
                .prev_sot_token_id
                .unwrap_or(file.no_timestamps_token_id.saturating_sub(2)),
            start: file.decoder_start_token_id,
            languages: file.lang_to_id.into_iter().map(code).collect(),
            transcribe: file.task_to_id.get("transcribe").copied().unwrap_or(end),
            end,
            silence: file.no_timestamps_token_id.saturating_sub(1),
            zero: file.no_timestamps_token_id.saturating_add(1),
            suppressed: file.suppress_tokens,
        })
    }

    /// The highest of these tokens.
    pub fn max_token(&self) -> TokenId {
        let single = [
            self.previous,
            self.start,
            self.transcribe,
            self.end,
            self.zero,
        ];
        let all = self
            .languages
            .values()
            .chain(&self.suppressed)
            .chain(&single);
        all.copied().max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_folder_gets_the_token_for_hints() {
        let folder = tempfile::tempdir().unwrap();
        let text = r#"{"decoder_start_token_id": 50258, "no_timestamps_token_id": 50363}"#;
        std::fs::write(folder.path().join(GENERATION_CONFIG_FILE), text).unwrap();
        assert_eq!(
            WhisperTokens::from_folder(folder.path(), 50257)
                .unwrap()
                .previous,
            50361
        );
    }
}
