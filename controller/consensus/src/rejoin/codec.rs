//! How a copy of the state becomes bytes, and back.
//!
//! This crate decides when a copy is safe to give and to take. The bytes are those of a backup, so the
//! functions come from `izar-backup`, which is above this crate.

use std::sync::Arc;

use izar_common::blob;
use izar_common::id::{ClusterId, NodeId, SiteId};
use izar_common::seal::MasterKey;
use izar_common::tasks::spawn_blocking;
use izar_disk::{Cut, Reader, Segments, Snapshot};
use izar_state::State;
use izar_state::base::text::Text;

use crate::pieces::{Given, Giving};
use crate::raft::{Options, Raft};
use crate::texts::Pinned;

/// The format of the copies that members send to each other. All functions block.
#[derive(Clone, Copy)]
pub struct Codec {
    /// Writes a copy, with the tokenizers from the store.
    pub write: Write,
    /// Claims a data directory, and fills it with a copy's bulk rows, texts and audit segments. Returns
    /// the rest, which the caller writes together with the log.
    pub install: Install,
    /// Passes on each text of a copy.
    pub read_texts: ReadTexts,
}

type Write =
    fn(Frozen, &ClusterId, &Arc<MasterKey>, &blob::Store, &mut Giving) -> anyhow::Result<()>;
type Install = fn(Given, &MasterKey, &Options) -> anyhow::Result<(State, Segments)>;
type ReadTexts =
    fn(Given, &MasterKey, &mut dyn FnMut(Text) -> anyhow::Result<()>) -> anyhow::Result<()>;

/// What a running member had on disk at one index. It stays readable while the member goes on.
pub struct Frozen {
    pub site: SiteId,
    pub node: NodeId,
    pub cut: Cut,
    pub snapshot: Snapshot,
    pub texts: Pinned,
}

impl Frozen {
    /// Freezes what is on disk now.
    pub async fn of(raft: &Raft, disk: Reader) -> anyhow::Result<Self> {
        let texts = raft.texts().pin();
        let (cut, snapshot) = spawn_blocking(move || disk.trail_and_snapshot())
            .await
            .expect("reading does not panic")?;
        Ok(Self {
            site: raft.state().read(|state| state.site().clone()),
            node: raft.origin().node.clone(),
            cut,
            snapshot,
            texts,
        })
    }
}
