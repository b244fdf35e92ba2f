//! Proves that one record is in a site's trail, without showing any other.

use std::ops::ControlFlow;

use anyhow::{Context, ensure};
use izar_admin_types::audit::Entry;
use izar_admin_types::audit::proof::Proof;
use izar_consensus::store::Reader;
use izar_state::audit::{Event, Heading};
use izar_state::base::merkle;

use super::index::Indexes;
use super::search::{self, Query, Start};

/// Proves a record with the first checkpoint that signs it. Blocks on the disk.
pub fn prove(disk: &Reader, indexes: &Indexes, entry: &Entry) -> anyhow::Result<Proof> {
    let of_site = |event: Option<&str>| Query {
        site: Some(entry.site.clone()),
        event: event.map(str::to_owned),
        ..Query::default()
    };
    let (mut found, after) = (None, Start::After(entry.position));
    search::scan(
        disk,
        indexes,
        &of_site(Some("checkpoint")),
        after,
        |position, frame| {
            Ok(match frame.record()?.what {
                Event::Checkpoint(checkpoint) if checkpoint.last >= entry.seq => {
                    found = Some((position, checkpoint));
                    ControlFlow::Break(())
                }
                _ => ControlFlow::Continue(()),
            })
        },
    )?;
    let (position, checkpoint) = found.with_context(|| {
        format!(
            "no checkpoint of site {} signs record {} yet; try again in a minute",
            entry.site, entry.seq
        )
    })?;

    let (mut leaves, mut wanted) = (Vec::new(), checkpoint.last);
    search::scan(
        disk,
        indexes,
        &of_site(None),
        Start::Before(position),
        |_, frame| {
            if wanted == checkpoint.before.size {
                return Ok(ControlFlow::Break(()));
            }
            if Heading::of(frame.payload()).is_some_and(|heading| heading.seq == wanted) {
                leaves.push(merkle::leaf(frame.payload()));
                wanted -= 1;
            }
            Ok(ControlFlow::Continue(()))
        },
    )?;
    ensure!(
        wanted == checkpoint.before.size && wanted < entry.seq && checkpoint.before.is_whole(),
        "other records that the checkpoint of record {} signs have expired or are missing",
        entry.seq
    );
    leaves.reverse();
    Ok(Proof {
        record: entry.record.get().to_owned(),
        path: checkpoint.before.path(&leaves, entry.seq - 1),
        checkpoint,
    })
}
