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

use crate::connection::Connection;
use crate::names::{FilePath, Reference};
use crate::retry::{Transient, retry};
use crate::select::{is_for_engines, is_model_file};
use crate::settings::{Hub, Settings};

/// The most pages of a listing. Hugging Face puts 1,000 entries on each.
const PAGES: usize = 100;
/// ModelScope cuts a listing off at this length, and does not say so.
const MODELSCOPE_ENTRIES: usize = 3000;
/// The largest file that is read into memory. The largest tokenizers have half as much.
pub const SMALL_BYTES: u64 = 64 << 20;

/// A repository whose files have been listed.
pub struct Repository {
    connection: Connection,
    /// See [`Settings::retry_for`].
    pub retry_for: Duration,
    reference: Reference,
    /// On Hugging Face a commit, so that a push during the download does no harm.
    pub revision: String,
    /// The files that may belong to a model.
    pub entries: BTreeMap<FilePath, Entry>,
}

/// What a hub says about a file.
pub struct Entry {
    pub bytes: u64,
    pub sha256: Option<Hash>,
    /// The only hash that Hugging Face has for small files.
    git_id: Option<String>,
}

impl Repository {
    pub fn list(settings: &Settings, reference: &Reference) -> anyhow::Result<Self> {
        let mut repository = Self {
            connection: Connection::new(settings)?,
            retry_for: settings.retry_for,
            reference: reference.clone(),
            revision: settings.revision.clone(),
            entries: BTreeMap::new(),
        };
        match settings.hub {
            Hub::HuggingFace => repository.list_hugging_face(reference)?,
            Hub::ModelScope => repository.list_modelscope(reference)?,
        }
        Ok(repository)
    }

    /// Reads a file from `offset` on.
    pub fn open(&self, path: &FilePath, offset: u64) -> anyhow::Result<impl Read + use<>> {
        let Reference { owner, name, .. } = &self.reference;
        let url = match self.connection.hub {
            Hub::HuggingFace => {
                let mut segments: Vec<&str> = vec![owner, name, "resolve", &self.revision];
                segments.extend(path.as_str().split('/'));
                self.connection.url(&segments, &[])
            }
            Hub::ModelScope => self.connection.url(
                &["api", "v1", "models", owner, name, "repo"],
                &[("Revision", &self.revision), ("FilePath", path.as_str())],
            ),
        };
        self.connection.open(&url, offset, self.entries[path].bytes)
    }

    /// Downloads one of the entries into memory, and checks its hash.
    pub fn read(&self, path: &FilePath) -> anyhow::Result<Vec<u8>> {
        let entry = &self.entries[path];
        ensure!(
            entry.bytes <= SMALL_BYTES,
            "{path} has {} bytes; the limit is {SMALL_BYTES}",
            entry.bytes
        );
        let mut content = vec![0; entry.bytes as usize];
        retry(|| {
            Ok(self
                .open(path, 0)?
                .read_exact(&mut content)
                .map_err(Transient::broken)?)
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
        Reference { owner, name, .. }: &Reference,
    ) -> anyhow::Result<()> {
        let url = self.connection.url(
            &["api", "models", owner, name, "revision", &self.revision],
            &[],
        );
        let model = self.connection.page(&url)?.json;
        self.revision = model["sha"]
            .as_str()
            .context("the hub names no commit; check its address")?
            .to_owned();

        let segments = ["api", "models", owner, name, "tree", &self.revision];
        let mut url = self.connection.url(&segments, &[("recursive", "true")]);
        for _ in 0..PAGES {
            let page = self.connection.page(&url)?;
            let files = page
                .json
                .as_array()
                .context("the hub lists no files; check its address")?;
            for file in files.iter().filter(|file| file["type"] == "file") {
                let git_id = file["oid"].as_str().filter(|_| file["lfs"].is_null());
                self.add(&file["path"], &file["size"], &file["lfs"]["oid"], git_id)?;
            }
            match page.next {
                Some(query) => url.set_query(Some(&query)),
                None => return Ok(()),
            }
        }
        bail!(
            "the list of files has more than {PAGES} pages; download the model with the hub's client, and import it"
        )
    }

    fn list_modelscope(&mut self, Reference { owner, name, .. }: &Reference) -> anyhow::Result<()> {
        let url = self.connection.url(
            &["api", "v1", "models", owner, name, "repo", "files"],
            &[("Revision", &self.revision), ("Recursive", "True")],
        );
        let answer = self.connection.page(&url)?.json;
        let data = &answer["Data"];
        let files = data
            .get("Files")
            .unwrap_or(data)
            .as_array()
            .with_context(|| {
                format!(
                    "the hub lists no files, and says {:.200}; check the model's name and revision",
                    answer["Message"].to_string()
                )
            })?;
        ensure!(
            files.len() < MODELSCOPE_ENTRIES,
            "ModelScope lists only {MODELSCOPE_ENTRIES} of the files; download the model with the hub's client, and import it"
        );
        for file in files.iter().filter(|file| file["Type"] != "tree") {
            self.add(&file["Path"], &file["Size"], &file["Sha256"], None)?;
        }
        Ok(())
    }

    fn add(
        &mut self,
        path: &Value,
        bytes: &Value,
        sha256: &Value,
        git_id: Option<&str>,
    ) -> anyhow::Result<()> {
        let is_companion =
            |path: &str| is_for_engines(path) && FilePath::try_from(path.to_owned()).is_ok();
        let Some(path) = path
            .as_str()
            .filter(|path| is_model_file(path) || is_companion(path))
        else {
            return Ok(());
        };
        let path =
            FilePath::try_from(path.to_owned()).context("the hub's list of files is refused")?;
        let entry = Entry {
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
    hasher
        .finish()
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}
