//! Proofs that records are in a trail, and how an auditor verifies them without a cluster.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use izar_common::id::{Hash, SiteId};
use izar_common::seal::audit::{AuditKey, Signature};
use izar_state::audit::{Checkpoint, Record};
use izar_state::base::merkle;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The output of `izar audit prove`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "cluster.audit.proof.Proofs")]
pub struct Proofs {
    pub public_key: Hash,
    pub proofs: Vec<Proof>,
    /// Present once the master key was replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endorsement: Option<Endorsement>,
}

/// Other keys that signed checkpoints, and the current key's signature of that list.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "cluster.audit.proof.Endorsement")]
pub struct Endorsement {
    pub signers: Vec<Signer>,
    pub signature: Signature,
}

/// An inclusion proof (RFC 9162, section 2.1.3).
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "cluster.audit.proof.Proof")]
pub struct Proof {
    /// The record's JSON as a string, so that reformatting the proof does not change it.
    pub record: String,
    pub path: Vec<Hash>,
    pub checkpoint: Checkpoint,
}

/// A key that may have signed checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "cluster.audit.signers.Signer")]
pub struct Signer {
    pub public_key: Hash,
    /// A replaced key signs nothing after these records. A site only knows the number in its own trail.
    pub until: BTreeMap<SiteId, u64>,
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

impl Signer {
    /// The trusted key, followed by those that it vouches for.
    pub fn all(public_key: Hash, others: &[Self]) -> Vec<Self> {
        let until = BTreeMap::new();
        [&[Self { public_key, until }][..], others].concat()
    }

    pub fn has_signed(&self, site: &SiteId, checkpoint: &Checkpoint) -> bool {
        self.until
            .get(site)
            .is_none_or(|last| checkpoint.last <= *last)
            && checkpoint.is_signed(site, self.public_key)
    }
}
