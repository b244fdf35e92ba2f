//! Takes a backup of a running member. A thread reads it from disk and seals it, and a task sends it
//! to the receiver.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use izar_admin_types::storage::Sent;
use izar_common::blob;
use izar_common::clock::wall_ms;
use izar_common::id::ClusterId;
use izar_common::seal::MasterKey;
use izar_common::wire::level;
use izar_consensus::pieces::{Giving, give};
use izar_consensus::rejoin::Frozen;
use izar_disk::{Cut, Reader, Snapshot};
use tokio::sync::mpsc;

use super::archive::Summary;
use super::contents::{Contents, Maker, Tenants};
use super::inventory::Inventory;
use super::{FORMAT, Header};
use izar_consensus::raft::Raft;
use izar_consensus::texts::Pinned;

/// A backup that is being made.
pub struct Taking {
    maker: Maker,
    key: Arc<MasterKey>,
    cut: Cut,
    texts: Pinned,
    snapshot: Snapshot,
    chaining: Option<Chaining>,
    tenants: Tenants,
    /// Whether to include the weights of models.
    models: bool,
    /// Whether sealed audit segments are only listed.
    trail_listed: bool,
}

/// What a backup needs to become a part of a chain.
pub struct Chaining {
    /// Where the inventories are.
    pub data_dir: PathBuf,
    /// The nonces of backups to inherit from, separated by commas. `None` asks for a full one.
    pub bases: Option<String>,
}

impl Taking {
    /// Prepares a backup of what a running member has on disk now.
    pub async fn of(
        raft: &Raft,
        disk: Reader,
        cluster: &ClusterId,
        key: &Arc<MasterKey>,
        models: bool,
    ) -> anyhow::Result<Self> {
        Ok(Self::new(
            Frozen::of(raft, disk).await?,
            cluster,
            key,
            models,
        ))
    }

    pub(crate) fn new(
        frozen: Frozen,
        cluster: &ClusterId,
        key: &Arc<MasterKey>,
        models: bool,
    ) -> Self {
        let Frozen {
            site,
            node,
            cut,
            snapshot,
            texts,
        } = frozen;
        let maker = Maker {
            cluster: cluster.clone(),
            site,
            node,
            now_ms: wall_ms(),
            nonce: rand::random(),
        };
        Self {
            maker,
            key: key.clone(),
            cut,
            texts,
            snapshot,
            chaining: None,
            tenants: Tenants::All,
            models,
            trail_listed: false,
        }
    }

    /// Lists the sealed audit segments instead of including them: they are stored or fetched
    /// separately.
    pub fn with_trail_listed(self) -> Self {
        Self {
            trail_listed: true,
            ..self
        }
    }

    /// Includes only the texts of these tenants, read through a pin that is older than the state on disk.
    pub fn of_tenants(self, tenants: Tenants, texts: Pinned) -> Self {
        Self {
            tenants,
            texts,
            ..self
        }
    }

    /// Writes format 2, unless the site can still roll back to a version that does not read it.
    pub fn with_chaining(self, chaining: Option<Chaining>) -> Self {
        Self { chaining, ..self }
    }

    /// Starts the thread. A backup is complete only if it ends with an empty piece. `done` is
    /// called before that, or dropped after an error.
    pub fn start(
        self,
        files: blob::Store,
        done: impl FnOnce(Header, Sent) + Send + 'static,
    ) -> mpsc::Receiver<io::Result<Bytes>> {
        give(move |out| {
            let (header, sent) = self.write(&files, out)?;
            done(header, sent);
            Ok(())
        })
    }

    pub(crate) fn write(
        self,
        files: &blob::Store,
        out: &mut Giving,
    ) -> anyhow::Result<(Header, Sent)> {
        let Self {
            maker,
            key,
            cut,
            texts,
            snapshot,
            chaining,
            tenants,
            models,
            trail_listed,
        } = self;
        let contents = Contents::of_snapshot(cut, snapshot)?
            .with_texts(texts, tenants)
            .with_files_of(models, files);
        let contents = if trail_listed {
            contents.with_trail_listed()
        } else {
            contents
        };
        let header = contents.header(&maker, &key);
        let (header, summary, sent) = match chaining {
            Some(chaining) if contents.state().level() >= level::SECOND => {
                chaining.write(&contents, header, &key, out)?
            }
            _ => {
                let (_, summary, sent) = contents.write(&header, &key, out)?;
                (header, summary, sent)
            }
        };
        let (applied, rows, bytes) = (
            header.applied,
            summary.rows,
            summary.audit_bytes + summary.file_bytes,
        );
        log::info!(applied, rows, bytes, models = header.models; "sent a backup");
        Ok((header, sent))
    }
}

impl Chaining {
    /// Writes an incremental backup if the base allows it, and otherwise a full one.
    pub(super) fn write(
        &self,
        contents: &Contents,
        header: Header,
        key: &MasterKey,
        out: impl Write,
    ) -> anyhow::Result<(Header, Summary, Sent)> {
        let state = contents.state();
        let config = state.config_snapshot();
        let bytes = config
            .tenants
            .keys()
            .map(|tenant| state.context_bytes(tenant))
            .sum();
        let mut inventory = Inventory::new(
            Header {
                format: FORMAT,
                ..header
            },
            bytes,
        );
        let keys = state.master_keys();
        inventory.key_round = keys.is_changing().then_some(keys.round);
        let continued = self.bases.iter().try_for_each(|bases| {
            inventory.continue_from(Inventory::load(&self.data_dir, bases, key)?)
        });

        let counted = Counted { out, bytes: 0 };
        let (counted, summary, mut sent) = contents.write_chained(&mut inventory, key, counted)?;
        inventory.chain_bytes += counted.bytes;
        sent.full_because = continued.err().map(|why| why.to_string());
        if let Err(error) = inventory.save(&self.data_dir, key) {
            log::warn!(error = format!("{error:#}"); "cannot store a backup's inventory; the next backup will be a full one");
        }
        Ok((inventory.header, summary, sent))
    }
}

/// A writer that counts its bytes.
struct Counted<W> {
    out: W,
    bytes: u64,
}

impl<W: Write> Write for Counted<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
