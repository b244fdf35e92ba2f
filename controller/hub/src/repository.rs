//! One revision of a repository: its list of files and their addresses, in each hub's protocol.
//!
//! Sources: the requests of huggingface_hub 2.8 and of modelscope 1.40.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use izar_common::blob;
use izar_common::id::Hash;
use ring::digest;
use serde_json::Value;

use crate::connection::HubClient;
use crate::names::{HubModelRef, ModelFilePath};
use crate::retry::{TransientError, retry};
use crate::select::{is_for_external_engines, is_model_file};
use crate::settings::{HubProtocol, HubSettings};

/// The most pages of a listing. Hugging Face puts 1,000 entries on each.
const MAX_LISTING_PAGES: usize = 100;
/// ModelScope cuts a listing off at this length, and does not say so.
const MAX_MODELSCOPE_LISTED_FILES: usize = 3000;
/// The largest file that is read into memory. The largest tokenizers have half as much.
pub const MAX_IN_MEMORY_FILE_BYTES: u64 = 64 << 20;

/// A repository whose files have been listed.
pub struct HubRepository {
    hub_client: HubClient,
    /// See [`HubSettings::retry_timeout`].
    pub retry_timeout: Duration,
    reference: HubModelRef,
    /// On Hugging Face a commit, so that a push during the download does no harm.
    pub revision: String,
    /// The files that may belong to a model.
    pub entries: BTreeMap<ModelFilePath, RepositoryFileEntry>,
}

/// A file's size and hashes, as a hub lists them.
pub struct RepositoryFileEntry {
    pub bytes: u64,
    pub sha256: Option<Hash>,
    /// The only hash that Hugging Face has for small files.
    git_id: Option<String>,
}

impl HubRepository {
    pub fn list(settings: &HubSettings, reference: &HubModelRef) -> anyhow::Result<Self> {
        let mut repository = Self {
            hub_client: HubClient::new(settings)?,
            retry_timeout: settings.retry_timeout,
            reference: reference.clone(),
            revision: reference.revision().to_owned(),
            entries: BTreeMap::new(),
        };
        match settings.hub {
            HubProtocol::HuggingFace => repository.list_hugging_face(reference)?,
            HubProtocol::ModelScope => repository.list_modelscope(reference)?,
        }
        Ok(repository)
    }

    /// Reads a file from `offset` on.
    pub fn open(&self, path: &ModelFilePath, offset: u64) -> anyhow::Result<impl Read + use<>> {
        let HubModelRef { owner, name, .. } = &self.reference;
        let url = match self.hub_client.hub {
            HubProtocol::HuggingFace => {
                let mut segments: Vec<&str> = vec![owner, name, "resolve", &self.revision];
                segments.extend(path.as_str().split('/'));
                self.hub_client.url(&segments, &[])
            }
            HubProtocol::ModelScope => self.hub_client.url(
                &["api", "v1", "models", owner, name, "repo"],
                &[("Revision", &self.revision), ("FilePath", path.as_str())],
            ),
        };
        self.hub_client
            .open_range(&url, offset, self.entries[path].bytes)
    }

    /// Downloads one of the entries into memory, and checks its hash.
    pub fn read(&self, path: &ModelFilePath) -> anyhow::Result<Vec<u8>> {
        let entry = &self.entries[path];
        ensure!(
            entry.bytes <= MAX_IN_MEMORY_FILE_BYTES,
            "{path} has {} bytes; the limit is {MAX_IN_MEMORY_FILE_BYTES}",
            entry.bytes
        );
        let mut content = vec![0; entry.bytes as usize];
        retry(|| {
            Ok(self
                .open(path, 0)?
                .read_exact(&mut content)
                .map_err(TransientError::from_read_error)?)
        })
        .with_context(|| format!("download {path}"))?;
        let is_intact = match (entry.sha256, &entry.git_id) {
            (Some(expected), _) => expected == blob::hash(&content),
            (None, Some(expected)) => *expected == git_id(&content),
            (None, None) => true,
        };
        ensure!(
            is_intact,
            "{path} does not have the hash that the hub lists; try again, or another mirror"
        );
        Ok(content)
    }

    fn list_hugging_face(
        &mut self,
        HubModelRef { owner, name, .. }: &HubModelRef,
    ) -> anyhow::Result<()> {
        let url = self.hub_client.url(
            &["api", "models", owner, name, "revision", &self.revision],
            &[],
        );
        let model = self.hub_client.get_page(&url)?.json;
        self.revision = model["sha"]
            .as_str()
            .context("the hub names no commit; check its address")?
            .to_owned();

        let segments = ["api", "models", owner, name, "tree", &self.revision];
        let mut url = self.hub_client.url(&segments, &[("recursive", "true")]);
        for _ in 0..MAX_LISTING_PAGES {
            let page = self.hub_client.get_page(&url)?;
            let files = page
                .json
                .as_array()
                .context("the hub lists no files; check its address")?;
            for file in files.iter().filter(|file| file["type"] == "file") {
                let git_id = file["oid"].as_str().filter(|_| file["lfs"].is_null());
                self.add_entry(&file["path"], &file["size"], &file["lfs"]["oid"], git_id)?;
            }
            match page.next_query {
                Some(query) => url.set_query(Some(&query)),
                None => return Ok(()),
            }
        }
        bail!(
            "the list of files has more than {MAX_LISTING_PAGES} pages; download the model with the hub's client, and import it"
        )
    }

    fn list_modelscope(
        &mut self,
        HubModelRef { owner, name, .. }: &HubModelRef,
    ) -> anyhow::Result<()> {
        let url = self.hub_client.url(
            &["api", "v1", "models", owner, name, "repo", "files"],
            &[("Revision", &self.revision), ("Recursive", "True")],
        );
        let response = self.hub_client.get_page(&url)?.json;
        let data = &response["Data"];
        let files = data
            .get("Files")
            .unwrap_or(data)
            .as_array()
            .with_context(|| {
                format!(
                    "the hub lists no files, and says {:.200}; check the model's name and revision",
                    response["Message"].to_string()
                )
            })?;
        ensure!(
            files.len() < MAX_MODELSCOPE_LISTED_FILES,
            "ModelScope lists only {MAX_MODELSCOPE_LISTED_FILES} of the files; download the model with the hub's client, and import it"
        );
        for file in files.iter().filter(|file| file["Type"] != "tree") {
            self.add_entry(&file["Path"], &file["Size"], &file["Sha256"], None)?;
        }
        Ok(())
    }

    fn add_entry(
        &mut self,
        path: &Value,
        bytes: &Value,
        sha256: &Value,
        git_id: Option<&str>,
    ) -> anyhow::Result<()> {
        let is_companion = |path: &str| {
            is_for_external_engines(path) && ModelFilePath::try_from(path.to_owned()).is_ok()
        };
        let Some(path) = path
            .as_str()
            .filter(|path| is_model_file(path) || is_companion(path))
        else {
            return Ok(());
        };
        let path = ModelFilePath::try_from(path.to_owned())
            .context("the hub's list of files is refused")?;
        let entry = RepositoryFileEntry {
            bytes: bytes
                .as_u64()
                .with_context(|| format!("the hub lists no size for {path}"))?,
            sha256: sha256.as_str().and_then(|hash| hash.parse().ok()),
            git_id: git_id.map(str::to_owned),
        };
        self.entries.insert(path, entry);
        Ok(())
    }
}

/// What `git hash-object` prints.
fn git_id(content: &[u8]) -> String {
    let mut hasher = digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY);
    hasher.update(format!("blob {}\0", content.len()).as_bytes());
    hasher.update(content);
    data_encoding::HEXLOWER.encode(hasher.finish().as_ref())
}
