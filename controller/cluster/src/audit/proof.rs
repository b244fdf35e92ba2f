//! Proves that one record is in a site's trail, without showing any other.

use std::ops::ControlFlow;

use anyhow::{Context, ensure};
use izar_common::id::Hash;
use izar_common::seal::audit::{AuditKey, Signature};
use izar_consensus::store::Reader;
use izar_state::audit::{Checkpoint, Event, Heading, Record};
use izar_state::merkle;
use serde::{Deserialize, Serialize};

use super::index::Indexes;
use super::search::{self, Entry, Query, Start};
use super::signers::Signer;

/// The output of `izar audit prove`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Proofs {
    pub public_key: Hash,
    pub proofs: Vec<Proof>,
    /// Present once the master key was replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endorsement: Option<Endorsement>,
}

/// Other keys that signed checkpoints, and the current key's signature of that list.
#[derive(Debug, Serialize, Deserialize)]
pub struct Endorsement {
    pub signers: Vec<Signer>,
    pub signature: Signature,
}

/// An inclusion proof (RFC 9162, section 2.1.3).
#[derive(Debug, Serialize, Deserialize)]
pub struct Proof {
    /// The record's JSON as a string, so that reformatting the proof does not change it.
    pub record: String,
    pub path: Vec<Hash>,
    pub checkpoint: Checkpoint,
}

impl Proofs {
    pub fn new(proofs: Vec<Proof>, key: &AuditKey, signers: Vec<Signer>) -> Self {
        let endorsement = (!signers.is_empty()).then(|| Endorsement {
            signature: key.sign(&Endorsement::message(&signers)),
            signers,
        });
        Self {
            public_key: key.public(),
            proofs,
            endorsement,
        }
    }

    /// Returns the records if all proofs hold, with this key or one that it endorses.
    pub fn verify(&self, public_key: Hash) -> anyhow::Result<Vec<Record>> {
        let others = match &self.endorsement {
            Some(Endorsement { signers, signature })
                if signature.signs(&Endorsement::message(signers), public_key) =>
            {
                &signers[..]
            }
            _ => &[],
        };
        self.proofs
            .iter()
            .map(|proof| proof.verify(public_key, others))
            .collect()
    }
}

impl Endorsement {
    fn message(signers: &[Signer]) -> String {
        format!("izar audit signers\n{}\n", serde_json::json!(signers))
    }
}

impl Proof {
    /// Proves a record with the first checkpoint that signs it. Blocks on the disk.
    pub fn new(disk: &Reader, indexes: &Indexes, entry: &Entry) -> anyhow::Result<Self> {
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
        Ok(Self {
            record: entry.record.get().to_owned(),
            path: checkpoint.before.path(&leaves, entry.seq - 1),
            checkpoint,
        })
    }

    /// Returns the record if the proof holds.
    pub fn verify(&self, public_key: Hash, others: &[Signer]) -> anyhow::Result<Record> {
        let signers = Signer::all(public_key, others);
        let record: Record = serde_json::from_str(&self.record).context("read a record")?;
        let (seq, leaf) = (record.seq, merkle::leaf(self.record.as_bytes()));
        ensure!(
            signers
                .iter()
                .any(|key| key.has_signed(&record.site, &self.checkpoint)),
            "the checkpoint of record {seq} was not signed with the key {public_key}"
        );
        ensure!(
            self.checkpoint
                .includes(leaf, seq.wrapping_sub(1), &self.path),
            "record {seq} is not what its checkpoint signs"
        );
        Ok(record)
    }
}
