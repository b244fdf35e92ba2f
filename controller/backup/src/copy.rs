//! The copy of the state that one member sends to another that lost its data, or some texts. It is a
//! full backup without weights, whose sealed audit segments are only listed.
//!
//! `izar_consensus::rejoin` decides when a copy is sent, and what the receiver may do with it.

use std::sync::Arc;

use anyhow::ensure;
use izar_common::blob;
use izar_common::id::ClusterId;
use izar_common::seal::MasterKey;
use izar_consensus::pieces::{Given, Giving};
use izar_consensus::raft::{Options, rebuild};
use izar_consensus::rejoin::{Codec, Frozen};
use izar_disk::Segments;
use izar_state::State;
use izar_state::base::text::Text;

use crate::archive::{Item, Reader};
use crate::chain::{self, Chain};
use crate::restore::receive;
use crate::take::Taking;

/// Writes and reads copies as backups.
pub const CODEC: Codec = Codec {
    write,
    install,
    read_texts,
};

fn write(
    frozen: Frozen,
    cluster: &ClusterId,
    key: &Arc<MasterKey>,
    files: &blob::Store,
    out: &mut Giving,
) -> anyhow::Result<()> {
    let taking = Taking::new(frozen, cluster, key, false).with_trail_listed();
    taking.write(files, out).map(drop)
}

fn install(input: Given, key: &MasterKey, options: &Options) -> anyhow::Result<(State, Segments)> {
    let chain = Chain::open(input, key, &chain::alone)?;
    let reader = &chain.newest;
    reader.header.belongs_to(&options.cluster, &options.site)?;
    ensure!(
        !reader.is_converted(),
        "the other controllers have format 0; migrate them first (docs/migration.md)"
    );
    rebuild::claim_to_join(options)?;
    // It has only tokenizers. A member with `models_dir` fetches them again.
    let loaded = receive(chain, options, &options.data_dir.join("blobs"))?;
    Ok((loaded.state, loaded.segments))
}

fn read_texts(
    input: Given,
    key: &MasterKey,
    each: &mut dyn FnMut(Text) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut reader = Reader::open(input, key)?;
    while let Some(item) = reader.item()? {
        if let Item::Text(text) = item {
            each(text)?;
        }
    }
    Ok(())
}
