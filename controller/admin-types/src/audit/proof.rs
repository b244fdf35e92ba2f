//! Proofs that records are in a trail, and how an auditor verifies them without a cluster.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use izar_common::id::{Hash, SiteId};
use izar_common::seal::audit::{AuditKey, AuditSignature};
use izar_state::audit::{AuditCheckpoint, AuditRecord};
use izar_state::base::merkle;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The output of `izar audit prove`.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AuditProofBundle {
    pub public_key: Hash,
    pub proofs: Vec<InclusionProof>,
    /// Present once the master key was replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endorsement: Option<EndorsedSignerList>,
}

/// Other keys that signed checkpoints, and the current key's signature of that list.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct EndorsedSignerList {
    pub signers: Vec<AuditCheckpointSignerKey>,
    pub signature: AuditSignature,
}

/// An inclusion proof (RFC 9162, section 2.1.3).
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct InclusionProof {
    /// The record's JSON as a string, so that reformatting the proof does not change it.
    pub record: String,
    pub path: Vec<Hash>,
    pub checkpoint: AuditCheckpoint,
}

/// A key that may have signed checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditCheckpointSignerKey {
    pub public_key: Hash,
    /// A replaced key signs nothing after these records. A site only knows the number in its own trail.
    pub until: BTreeMap<SiteId, u64>,
}

impl AuditProofBundle {
    pub fn new(
        proofs: Vec<InclusionProof>,
        key: &AuditKey,
        signers: Vec<AuditCheckpointSignerKey>,
    ) -> Self {
        let endorsement = (!signers.is_empty()).then(|| EndorsedSignerList {
            signature: key.sign(&EndorsedSignerList::signed_message(&signers)),
            signers,
        });
        Self {
            public_key: key.public_key(),
            proofs,
            endorsement,
        }
    }

    /// Returns the records if all proofs hold, with this key or one that it endorses.
    pub fn verify(&self, public_key: Hash) -> anyhow::Result<Vec<AuditRecord>> {
        let endorsed = match &self.endorsement {
            Some(EndorsedSignerList { signers, signature })
                if signature
                    .is_valid_for(&EndorsedSignerList::signed_message(signers), public_key) =>
            {
                &signers[..]
            }
            _ => &[],
        };
        self.proofs
            .iter()
            .map(|proof| proof.verify(public_key, endorsed))
            .collect()
    }
}

impl EndorsedSignerList {
    fn signed_message(signers: &[AuditCheckpointSignerKey]) -> String {
        format!("izar audit signers\n{}\n", serde_json::json!(signers))
    }
}

impl InclusionProof {
    /// Returns the record if the proof holds.
    pub fn verify(
        &self,
        public_key: Hash,
        endorsed: &[AuditCheckpointSignerKey],
    ) -> anyhow::Result<AuditRecord> {
        let signers = AuditCheckpointSignerKey::all(public_key, endorsed);
        let record: AuditRecord = serde_json::from_str(&self.record).context("read a record")?;
        let seq = record.seq;
        let leaf = merkle::leaf_hash(self.record.as_bytes());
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

impl AuditCheckpointSignerKey {
    /// The trusted key, followed by those that it vouches for.
    pub fn all(public_key: Hash, endorsed: &[Self]) -> Vec<Self> {
        let until = BTreeMap::new();
        [&[Self { public_key, until }][..], endorsed].concat()
    }

    pub fn has_signed(&self, site: &SiteId, checkpoint: &AuditCheckpoint) -> bool {
        self.until
            .get(site)
            .is_none_or(|last| checkpoint.last <= *last)
            && checkpoint.has_valid_signature(site, self.public_key)
    }
}
