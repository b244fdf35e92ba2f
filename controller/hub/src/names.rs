//! Names of models and of their files, checked so that they are safe in URLs and below a folder. Pure.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use anyhow::ensure;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The longest path in a repository. With a suffix, it still fits the 255 bytes of a file name.
const MAX_REPOSITORY_PATH_BYTES: usize = 240;

/// `OWNER/NAME`, and after a colon a GGUF file or its quantization.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubModelRef {
    pub(crate) owner: String,
    pub(crate) name: String,
    pub(crate) gguf_choice: Option<ModelFilePath>,
}

/// A relative path that cannot leave its folder.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(rename = "hub.names.FilePath")]
pub struct ModelFilePath(String);

impl HubModelRef {
    /// Parses an argument that could also be a path. A mistyped file name should not be sent to a hub.
    pub fn parse_unless_file(text: &str) -> Option<Self> {
        let is_file = |name: &str| name.ends_with(".gguf") || name.ends_with(".json");
        text.parse::<Self>()
            .ok()
            .filter(|reference| !is_file(&reference.name))
    }

    /// The repository's name, without its owner.
    pub fn name(&self) -> &str {
        &self.name
    }
}

impl FromStr for HubModelRef {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (repository, choice) = match text.split_once(':') {
            Some((repository, choice)) => (repository, Some(choice.to_owned())),
            None => (text, None),
        };
        let (owner, name) = repository.split_once('/').unwrap_or_default();
        let is_word = |word: &str| {
            word.starts_with(|c| c != '.')
                && word
                    .chars()
                    .all(|c| c.is_alphanumeric() || "._-".contains(c))
        };
        ensure!(
            is_word(owner) && is_word(name),
            "expected OWNER/NAME, such as Qwen/Qwen3-8B or Qwen/Qwen3-8B-GGUF:Q8_0"
        );
        Ok(Self {
            owner: owner.to_owned(),
            name: name.to_owned(),
            gguf_choice: choice.map(ModelFilePath::try_from).transpose()?,
        })
    }
}

impl fmt::Display for HubModelRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.owner, self.name)?;
        self.gguf_choice
            .iter()
            .try_for_each(|choice| write!(f, ":{choice}"))
    }
}

impl ModelFilePath {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The file's name, without its folders.
    pub(crate) fn file_name(&self) -> Self {
        Self(self.0.rsplit('/').next().unwrap_or(&self.0).to_owned())
    }
}

impl TryFrom<String> for ModelFilePath {
    type Error = anyhow::Error;

    fn try_from(path: String) -> anyhow::Result<Self> {
        ensure!(
            path.len() <= MAX_REPOSITORY_PATH_BYTES,
            "a file's path has {} bytes; the limit is {MAX_REPOSITORY_PATH_BYTES}",
            path.len()
        );
        let escapes_folder = path.split('/').any(|part| matches!(part, "" | "." | ".."));
        ensure!(
            !escapes_folder && !path.contains(|c: char| c.is_control() || c == '\\'),
            "{path:?} is not the name of a file inside the model's folder"
        );
        Ok(Self(path))
    }
}

impl AsRef<Path> for ModelFilePath {
    fn as_ref(&self) -> &Path {
        self.0.as_ref()
    }
}

impl fmt::Display for ModelFilePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Component;

    use rand::prelude::*;

    use super::*;

    #[test]
    fn paths_and_addresses_are_not_references() {
        for text in [
            "qwen",
            "/m",
            "./m",
            "a/b/c",
            "a/b:",
            "a/b?c",
            "https://h/a/b",
        ] {
            assert!(text.parse::<HubModelRef>().is_err(), "{text}");
        }
    }

    #[test]
    fn no_accepted_name_leaves_its_folder() {
        let pieces = ["a", "模", "/", "/", ".", "..", ":", "\\", "\n", "%2e"];
        let mut rng = StdRng::seed_from_u64(1);
        let mut references = 0;
        for _ in 0..20_000 {
            let count = rng.random_range(0..8);
            let text: String = (0..count)
                .map(|_| *pieces.choose(&mut rng).unwrap())
                .collect();
            let mut parts = Path::new(&text).components();
            let stays = parts.all(|part| matches!(part, Component::Normal(_)));
            assert!(
                stays || ModelFilePath::try_from(text.clone()).is_err(),
                "{text}"
            );
            if let Ok(reference) = text.parse::<HubModelRef>() {
                assert!(stays && reference.to_string() == text, "{text}");
                references += 1;
            }
        }
        assert!(references > 20, "{references}");
    }
}
