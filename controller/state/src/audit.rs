//! The audit trail: who did what and when. It never contains a key. It contains prompts and answers only for projects
//! that opt in, and only encrypted.
//!
//! This subject has the trail's own commands and rows: checkpoints, legal holds, and the keys of full texts. Every
//! subject writes records, so the record format is in `base`, and is re-exported here for readers.

pub mod acts;
pub mod refusals;

use std::net::IpAddr;

use izar_common::id::{
    ApiKeyId, DeploymentId, Hash, LegalHoldId, NodeId, ProjectId, TenantId, TurnId,
};
use izar_common::wire::{Extensible, WireMessage, level};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use crate::AuditEvent;
use crate::access::tenants::MAX_PROJECTS;
pub use crate::base::head::AuditTrailProgress;
use crate::base::journal::ApplyJournal;
pub use crate::base::merkle::AuditCheckpoint;
use crate::base::merkle::MerkleFrontier;
use crate::base::names::SettingId;
use crate::base::rejection::{CommandRejection, check_capacity};
use crate::base::rows::{self, ReplicatedRow};
pub use crate::base::trail::{
    AuditFrameBuffer, AuditRecord, AuditRecordFrame, AuditRecordLeadingFields, AuditRecordLocation,
    AuditTrailPosition, Error, MAX_AUDIT_ENVELOPE_BYTES, MAX_AUDIT_RECORD_BYTES, compress_frames,
    decode, decompress_frames, encode, first_and_last_location, first_location, flattened_frames,
    for_each_record, frames,
};
use crate::erasures::ErasureRecord;
use crate::site_date::{AuditSegmentExpiryCommand, ReplicatedSiteClock};
use crate::turns::facts::RequestRoutingFacts;
use crate::turns::usage::UnreportedProviderUsage;
use crate::{ReplicatedConfig, ReplicatedState};

/// Legal holds per site.
const MAX_LEGAL_HOLDS: usize = 1_000;
/// An upper bound for the bytes of a call in a command.
const AUDITED_CALL_BYTES_ESTIMATE: usize = 600;
/// An upper bound for the bytes of a call's request facts.
const AUDITED_REQUEST_FACTS_BYTES: usize = 400;

/// A command about the audit trail.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum AuditCommand {
    /// Has no effect if another checkpoint came first. `tree` is what the checkpoint signs.
    Checkpoint {
        checkpoint: AuditCheckpoint,
        tree: MerkleFrontier,
    },
    /// `omitted` counts the calls that did not fit into the controller's queue.
    Calls {
        calls: Vec<AuditedApiCall>,
        omitted: u64,
    },
    Text(AuditedTextPart),
    AddTextKey(AuditTextEncryptionKey),
    Hold(LegalHold),
    Release(LegalHoldId),
    /// The records up to this position were forwarded to syslog.
    Forwarded(AuditTrailPosition),
    NoteModelKey {
        agent: NodeId,
        revision: Hash,
    },
    /// Like `Calls`, with what is known about each.
    DescribedCalls {
        calls: Vec<(AuditedApiCall, Extensible<RequestRoutingFacts>)>,
        omitted: u64,
    },
    NoteEstimate(Extensible<UnreportedProviderUsage>),
    Refusals(Extensible<refusals::RefusalCounts>),
    NoteTruncation(Extensible<TruncatedProviderPrompt>),
}

/// A turn whose provider has read only a part of its prompt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TruncatedProviderPrompt {
    pub turn: TurnId,
    pub project: ProjectId,
    pub key: ApiKeyId,
    pub model: DeploymentId,
    /// What the prompt's text probably has.
    pub estimated_tokens: u32,
    /// What the provider says that it has read.
    pub reported_tokens: u32,
}

/// A call of the API that opened no turn: it was refused, or needed no model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditedApiCall {
    /// The request's id, which contains the time of its arrival.
    pub turn: TurnId,
    pub address: IpAddr,
    /// Unknown if the call had no valid key.
    pub project: Option<ProjectId>,
    pub key: Option<ApiKeyId>,
    /// The method and the path.
    pub request: String,
    pub status: u16,
    /// The error's code.
    pub code: Option<String>,
}

/// A part of a request's body or of its answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditedTextPart {
    pub turn: TurnId,
    pub project: ProjectId,
    pub is_answer: bool,
    /// Counts the parts from 0.
    pub part: u32,
    /// The id of the [`AuditTextEncryptionKey`].
    pub sealed_with: Hash,
    /// In Base64.
    pub sealed: String,
}

/// Encrypts a project's texts in the trail. Records never change, so destroying this key is how they are
/// erased. It must never appear in a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditTextEncryptionKey {
    /// At least half of the id is random.
    pub id: Hash,
    pub tenant: TenantId,
    pub project: ProjectId,
    pub created_ms: u64,
    /// The key, sealed like the tenant's conversations.
    pub sealed: Vec<u8>,
}

/// Keeps records from expiring, and full texts from being erased.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LegalHold {
    pub name: LegalHoldId,
    pub reason: String,
    /// Older records may still expire. In Unix milliseconds.
    pub since_ms: u64,
}

impl LegalHold {
    /// Whether this hold is for the same case as `old`, and keeps at least its records.
    pub fn extends(&self, old: &Self) -> bool {
        self.reason == old.reason && self.since_ms <= old.since_ms
    }
}

impl AuditCommand {
    /// The feature level that knows it.
    pub(crate) fn level(&self) -> u16 {
        match self {
            Self::Checkpoint { .. }
            | Self::Calls { .. }
            | Self::Text(..)
            | Self::AddTextKey(..)
            | Self::Hold(..)
            | Self::Release(..)
            | Self::Forwarded(..)
            | Self::NoteModelKey { .. }
            | Self::DescribedCalls { .. }
            | Self::NoteEstimate(_)
            | Self::Refusals(..)
            | Self::NoteTruncation(_) => level::FEATURE_LEVEL_5,
        }
    }

    /// See `Command::estimated_bytes`.
    pub fn estimated_bytes(&self) -> usize {
        match self {
            Self::Checkpoint { .. } => 2 * 64 * size_of::<Hash>(),
            Self::Calls { calls, .. } => calls.len() * AUDITED_CALL_BYTES_ESTIMATE,
            Self::DescribedCalls { calls, .. } => {
                calls.len() * (AUDITED_CALL_BYTES_ESTIMATE + AUDITED_REQUEST_FACTS_BYTES)
            }
            Self::NoteEstimate(_) | Self::NoteTruncation(_) => AUDITED_CALL_BYTES_ESTIMATE,
            Self::Refusals(refusal_counts) => {
                refusal_counts.0.counts.len() * refusals::MAX_ENCODED_REFUSAL_COUNT_BYTES
            }
            Self::Text(text) => text.sealed.len(),
            Self::AddTextKey(key) => key.sealed.len(),
            Self::Hold(hold) => hold.reason.len(),
            Self::Release(_) | Self::Forwarded(_) | Self::NoteModelKey { .. } => 0,
        }
    }
}

impl ReplicatedConfig {
    /// The earliest time that a legal hold keeps.
    pub(crate) fn held_since_ms(&self) -> Option<u64> {
        self.legal_holds.values().map(|hold| hold.since_ms).min()
    }

    /// What the audit trail shows before and after an administrator's command.
    pub(crate) fn describe_audit_command(&self, command: &AuditCommand) -> Value {
        match command {
            AuditCommand::Hold(LegalHold { name, .. }) | AuditCommand::Release(name) => {
                json!(self.legal_holds.get(name))
            }
            AuditCommand::Checkpoint { .. }
            | AuditCommand::Calls { .. }
            | AuditCommand::DescribedCalls { .. }
            | AuditCommand::NoteEstimate(_)
            | AuditCommand::NoteTruncation(_)
            | AuditCommand::Refusals(..)
            | AuditCommand::Text(..)
            | AuditCommand::AddTextKey(..)
            | AuditCommand::Forwarded(..)
            | AuditCommand::NoteModelKey { .. } => Value::Null,
        }
    }
}

impl ReplicatedState {
    /// The last of these segments that has expired at `date`, together with all before it.
    pub fn last_expired_segment(
        &self,
        segments: &[AuditSegmentExpiryCommand],
        date: &ReplicatedSiteClock,
    ) -> Option<AuditSegmentExpiryCommand> {
        self.last_expired_unheld_segment(segments, date, self.config.held_since_ms())
    }

    /// The time before which a record has passed its retention, and no legal hold keeps it. In Unix milliseconds.
    pub fn audit_expiry_cutoff_ms(&self, retention_ms: u64) -> u64 {
        // After a correction of the date, a record's time may be from before it or after it.
        let now_ms = self
            .date()
            .map_or(0, |date| date.ms.min(date.to_unix_ms(date.ms)));
        let held_since_ms = self.config.held_since_ms().unwrap_or(u64::MAX);
        now_ms.saturating_sub(retention_ms).min(held_since_ms)
    }

    pub(crate) fn apply_audit_command(
        &mut self,
        journal: &mut ApplyJournal,
        command: &AuditCommand,
    ) -> Result<(), CommandRejection> {
        match command.clone() {
            AuditCommand::Checkpoint { checkpoint, tree } => {
                if checkpoint.before == self.head.audit.signed && tree.size > checkpoint.before.size
                {
                    self.head.audit.signed = tree;
                    self.audit(journal, AuditEvent::Checkpoint(checkpoint));
                }
            }
            AuditCommand::Calls { calls, omitted } => {
                let calls = calls.into_iter().map(|call| (call, Extensible::default()));
                self.record_calls(journal, calls.collect(), omitted);
            }
            AuditCommand::DescribedCalls { calls, omitted } => {
                self.record_calls(journal, calls, omitted)
            }
            AuditCommand::NoteEstimate(estimate) => {
                self.audit(journal, AuditEvent::UsageEstimated(estimate.0))
            }
            AuditCommand::NoteTruncation(Extensible(prompt)) => {
                self.audit(journal, AuditEvent::PromptTruncated(prompt))
            }
            AuditCommand::Refusals(Extensible(refusal_counts)) => {
                self.audit(journal, AuditEvent::RefusalsCounted(refusal_counts))
            }
            AuditCommand::Text(text) if self.is_audited_text_erased(&text) => {}
            AuditCommand::Text(text) => self.audit(journal, AuditEvent::Text(text)),
            AuditCommand::AddTextKey(key) => {
                let keys = &mut self.config.text_keys;
                // Each controller of both sites may add one for a project at the same moment.
                check_capacity(keys.len(), 10 * MAX_PROJECTS, "keys for audit texts")?;
                journal.save(&key);
                keys.insert(key.id, key);
            }
            AuditCommand::Hold(hold) => {
                check_capacity(
                    self.config.legal_holds.len(),
                    MAX_LEGAL_HOLDS,
                    "legal holds",
                )?;
                journal.save(&hold);
                self.config.legal_holds.insert(hold.name.clone(), hold);
            }
            AuditCommand::Release(name) => {
                let removed = self.config.legal_holds.remove(&name);
                journal.delete(&removed.ok_or(CommandRejection::UnknownHold(name))?);
            }
            AuditCommand::Forwarded(position) => {
                self.head.audit.forwarded = self.head.audit.forwarded.max(position);
            }
            AuditCommand::NoteModelKey { agent, revision } => {
                self.audit(journal, AuditEvent::ModelKeySent { agent, revision });
            }
        }
        Ok(())
    }

    fn record_calls(
        &mut self,
        journal: &mut ApplyJournal,
        calls: Vec<(AuditedApiCall, Extensible<RequestRoutingFacts>)>,
        omitted: u64,
    ) {
        for (call, Extensible(facts)) in calls {
            self.record_call_key_use(journal, call.key.as_ref(), call.status, journal.proposed_at);
            let facts = facts.into();
            self.audit(journal, AuditEvent::Called { call, facts });
        }
        if omitted > 0 {
            self.audit(journal, AuditEvent::CallsOmitted { count: omitted });
        }
    }

    /// Whether the text belongs to a turn that was running when its project was erased.
    fn is_audited_text_erased(&self, text: &AuditedTextPart) -> bool {
        if self.level() >= level::FEATURE_LEVEL_3 {
            return self.was_interrupted_by_erasure(&text.project, text.turn);
        }
        let project = self.config.projects.get(&text.project);
        let erasure =
            project.and_then(|project| self.project_erasure(&project.tenant, &project.id));
        erasure.is_some_and(|erasure| text.turn.ms() < erasure.at_ms)
    }

    /// Refuses to erase a project whose full texts are under a legal hold.
    pub fn check_no_legal_hold(&self, project: &ProjectId) -> Result<(), CommandRejection> {
        let mut keys = self.config.text_keys.values();
        match self.config.legal_holds.keys().next() {
            Some(hold) if keys.any(|key| key.project == *project) => Err(CommandRejection::Held {
                project: project.clone(),
                hold: hold.clone(),
            }),
            _ => Ok(()),
        }
    }

    /// Destroys the keys that the erasure of a whole project or tenant covers.
    pub(crate) fn destroy_text_keys(
        &mut self,
        journal: &mut ApplyJournal,
        erasure: &ErasureRecord,
    ) {
        let is_covered = |_: &Hash, key: &mut AuditTextEncryptionKey| {
            erasure.applies_to(&key.tenant, &key.project)
                && (erasure.is_wipe() || key.created_ms <= erasure.at_ms)
        };
        let covered: Vec<_> = self.config.text_keys.extract_if(.., is_covered).collect();
        for (id, key) in covered {
            journal.delete(&key);
            self.record_setting_change(journal, SettingId::TextKey(id));
            let project = key.project;
            self.audit(journal, AuditEvent::TextKeyDestroyed { id, project });
        }
    }
}

impl WireMessage for LegalHold {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 32;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for LegalHold {
    fn id(&self) -> impl AsRef<[u8]> {
        self.name.as_str()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.config.legal_holds.values().for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.legal_holds.insert(self.name.clone(), self);
        Ok(())
    }
}

impl WireMessage for AuditTextEncryptionKey {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 33;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for AuditTextEncryptionKey {
    fn id(&self) -> impl AsRef<[u8]> {
        self.id.0
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.config.text_keys.values().for_each(visit);
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.config.text_keys.insert(self.id, self);
        Ok(())
    }
}
