//! Names of models and of their files, checked so that they are safe in URLs and below a folder. Pure.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use anyhow::ensure;
use izar_common::blob;
use izar_common::id::DeploymentId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::address::{HubAddress, is_address};
use crate::settings::{HubProtocol, HubSite};

/// The longest path in a repository. With a suffix, it still fits the 255 bytes of a file name.
const MAX_REPOSITORY_PATH_BYTES: usize = 240;

/// The longest name of a deployment, which leaves room for the numbers of its workers.
const MAX_CLUSTER_NAME_BYTES: usize = 96;

const EXPECTED_NAME_MESSAGE: &str =
    "expected OWNER/NAME, such as Qwen/Qwen3-8B or Qwen/Qwen3-8B-GGUF:Q8_0";

/// A model on a hub: `OWNER/NAME`, after `@` a revision, and after a colon a GGUF file or its quantization. It is also
/// parsed from the address of the model's page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubModelRef {
    pub(crate) owner: String,
    pub(crate) name: String,
    pub(crate) gguf_choice: Option<ModelFilePath>,
    site: Option<HubSite>,
    revision: Option<String>,
}

/// A relative path that cannot leave its folder.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String")]
pub struct ModelFilePath(String);

impl HubModelRef {
    /// Parses an argument that could also be a path. A mistyped file name should not be sent to a hub.
    pub fn parse_unless_file(text: &str) -> anyhow::Result<Self> {
        let reference: Self = text.parse()?;
        let is_file = reference.name.ends_with(".gguf") || reference.name.ends_with(".json");
        ensure!(!is_file || is_address(text), EXPECTED_NAME_MESSAGE);
        Ok(reference)
    }

    /// Chooses the hub, unless an address has done so.
    pub fn or_hub(mut self, hub: HubProtocol) -> Self {
        self.site = self.site.or(Some(hub.into()));
        self
    }

    /// Chooses a branch, tag or commit. Fails if the reference has another.
    pub fn with_revision(mut self, revision: Option<&str>) -> anyhow::Result<Self> {
        let Some(revision) = revision else {
            return Ok(self);
        };
        ensure!(
            !revision.contains(':') && ModelFilePath::try_from(revision.to_owned()).is_ok(),
            "{revision:?} is not a branch, tag or commit"
        );
        let chosen = self.revision.get_or_insert_with(|| revision.to_owned());
        ensure!(
            chosen.as_str() == revision,
            "the model is named with the revision {chosen}, but {revision} is asked for; leave out one"
        );
        Ok(self)
    }

    /// The repository's name, without its owner.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn site(&self) -> HubSite {
        self.site.unwrap_or(HubSite::HuggingFace)
    }

    /// Whether it chooses neither a GGUF file nor a revision other than the hub's default.
    pub fn is_whole_repository(&self) -> bool {
        self.gguf_choice.is_none() && self.chosen_revision().is_none()
    }

    /// The name under which a deployment pulls the model: `OWNER/NAME[/REVISION][/CHOICE]`. A cluster does not record
    /// where a model came from, so the name has to tell it from those of other owners, revisions and files.
    pub fn cluster_name(&self) -> String {
        let mut parts = vec![self.owner.as_str(), self.name.as_str()];
        parts.extend(self.chosen_revision());
        parts.extend(self.gguf_choice.as_ref().map(ModelFilePath::as_str));
        let readable = parts.join("/");
        if readable.len() <= MAX_CLUSTER_NAME_BYTES && DeploymentId::new(&readable).is_ok() {
            return readable;
        }
        let words = self.name.split(|c: char| !c.is_ascii_alphanumeric());
        let stem: String = words
            .filter(|word| !word.is_empty())
            .flat_map(|word| [word, "-"])
            .collect();
        let digits = blob::hash(readable.as_bytes()).to_string();
        format!("{stem:.80}{digits:.12}")
    }

    /// The branch, tag or commit to ask the hub for.
    pub(crate) fn revision(&self) -> &str {
        let default = self.site().protocol().default_revision();
        self.revision.as_deref().unwrap_or(default)
    }

    /// The revision, unless it is the hub's default.
    fn chosen_revision(&self) -> Option<&str> {
        let default = self.site().protocol().default_revision();
        self.revision
            .as_deref()
            .filter(|revision| *revision != default)
    }

    fn new(owner: &str, name: &str, choice: Option<String>) -> anyhow::Result<Self> {
        let is_word = |word: &str| {
            word.starts_with(|c| c != '.')
                && word
                    .chars()
                    .all(|c| c.is_alphanumeric() || "._-".contains(c))
        };
        ensure!(is_word(owner) && is_word(name), EXPECTED_NAME_MESSAGE);
        Ok(Self {
            owner: owner.to_owned(),
            name: name.to_owned(),
            gguf_choice: choice.map(ModelFilePath::try_from).transpose()?,
            site: None,
            revision: None,
        })
    }
}

impl FromStr for HubModelRef {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        if is_address(text) {
            let address = HubAddress::parse(text)?;
            let mut reference = Self::new(&address.owner, &address.name, address.gguf_choice)?;
            reference.site = Some(address.site);
            return reference.with_revision(address.revision.as_deref());
        }
        let (text, choice) = split_suffix(text, ':');
        let (repository, revision) = split_suffix(text, '@');
        let (owner, name) = repository.split_once('/').unwrap_or_default();
        Self::new(owner, name, choice.map(str::to_owned))?.with_revision(revision)
    }
}

fn split_suffix(text: &str, separator: char) -> (&str, Option<&str>) {
    match text.split_once(separator) {
        Some((front, suffix)) => (front, Some(suffix)),
        None => (text, None),
    }
}

impl fmt::Display for HubModelRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.owner, self.name)?;
        if let Some(revision) = self.chosen_revision() {
            write!(f, "@{revision}")?;
        }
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
mod tests;
