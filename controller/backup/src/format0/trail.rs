//! Converts the audit records of format 0, which were neither hashed nor signed.
//!
//! Records keep their order, times and values. Verifying needs a checkpoint at intervals, so each segment
//! after the first begins with one that signs the segment before. Those use up record numbers. The leader
//! signs the last segment when the cluster runs.

use std::collections::HashMap;

use anyhow::{Context, ensure};
use izar_common::clock::Hlc;
use izar_common::health::gpu::GpuRepairOutcome;
use izar_common::id::{ApiKeyId, NodeId, ProjectId, SiteId, TurnId};
use izar_common::seal::MasterKey;
use izar_common::seal::audit::AuditKey;
use izar_state::audit::{
    self, AuditCheckpoint, AuditEvent, AuditFrameBuffer, AuditRecord, AuditTrailProgress,
};
use izar_state::base::merkle;
use izar_state::deployments::repairs::OpenGpuRepair;
use izar_state::turns::{TurnClosing, TurnOpening, TurnOutcome};
use serde::Deserialize;
use serde_json::Value;

use super::types;

/// Records of a segment: as many as a busy leader signs at once, and about 7 MB.
pub const AUDIT_RECORDS_PER_CONVERTED_SEGMENT: u64 = 10_000;
/// Events that have the same JSON in both formats.
const FORMAT0_COMPATIBLE_AUDIT_EVENTS: [&str; 12] = [
    "turn_resumed",
    "key_revoked",
    "model_registered",
    "deployed",
    "undeployed",
    "alias_set",
    "standing_set",
    "cluster_rebuilt",
    "gpu_held",
    "gpu_released",
    "member_readmitted",
    "backup_kept",
];

/// Converts the old audit records, and holds the new trail as far as it is written.
pub struct Format0AuditTrailConverter {
    site: SiteId,
    key: AuditKey,
    progress: AuditTrailProgress,
    /// The number of the last old record.
    last_old_seq: u64,
    /// The project and key of each turn that may still end. In format 1, the record of a turn's end repeats them.
    turn_owners: HashMap<TurnId, (ProjectId, ApiKeyId)>,
    open_segment: AuditFrameBuffer,
    /// The number of the last complete segment.
    last_segment_number: u64,
    /// The caller takes them as they appear.
    pub complete_segments: Vec<ConvertedAuditSegment>,
}

/// A complete segment of the new trail.
pub struct ConvertedAuditSegment {
    pub number: u64,
    pub frames: AuditFrameBuffer,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Format0AuditRecord {
    site: SiteId,
    seq: u64,
    at: Hlc,
    what: Value,
}

/// The audit events whose JSON differs between the formats.
#[derive(Deserialize)]
#[serde(tag = "event", rename_all = "snake_case", deny_unknown_fields)]
enum Format0IncompatibleAuditEvent {
    TurnOpened {
        opening: types::Format0TurnOpening,
    },
    TurnClosed {
        turn: TurnId,
        outcome: types::Format0TurnOutcome,
    },
    KeyCreated {
        key: ApiKeyId,
        project: ProjectId,
    },
    TenantSet {
        tenant: types::Format0Tenant,
    },
    ProjectSet {
        project: types::Format0Project,
    },
    RemedyOrdered {
        remedy: OpenGpuRepair,
    },
    RemedyEnded {
        id: u64,
        agent: NodeId,
        outcome: GpuRepairOutcome,
        reason: String,
    },
}

impl Format0AuditTrailConverter {
    pub fn new(site: SiteId, key: &MasterKey) -> Self {
        Self {
            site,
            key: AuditKey::new(key),
            progress: AuditTrailProgress::default(),
            last_old_seq: 0,
            turn_owners: HashMap::new(),
            open_segment: AuditFrameBuffer::default(),
            last_segment_number: 0,
            complete_segments: Vec::new(),
        }
    }

    /// Converts the next old segment. Format 0 never expired records, so they begin at 1.
    pub fn convert_segment(&mut self, segment: &[u8]) -> anyhow::Result<()> {
        for frame in audit::frames(segment) {
            let seq = self.last_old_seq + 1;
            let unknown = || format!("audit record {seq} is not of format 0");
            let old: Format0AuditRecord =
                serde_json::from_slice(frame?.payload()).with_context(unknown)?;
            ensure!(
                old.seq == seq && old.site == self.site,
                "found audit record {} of site {} in the place of record {seq}",
                old.seq,
                old.site
            );
            let event = self.convert_event(old.what).with_context(unknown)?;
            self.push(old.at, event);
            self.last_old_seq = seq;
        }
        Ok(())
    }

    /// Checks that all records that the old state counts were read.
    pub fn check_record_count(&self, expected: u64) -> anyhow::Result<()> {
        ensure!(
            self.last_old_seq == expected,
            "the audit trail ends at record {}, but the state counts {expected}",
            self.last_old_seq
        );
        Ok(())
    }

    pub fn push(&mut self, at: Hlc, event: AuditEvent) {
        let AuditTrailProgress {
            written, signed, ..
        } = &mut self.progress;
        if written.size - signed.size == AUDIT_RECORDS_PER_CONVERTED_SEGMENT {
            let before = std::mem::replace(signed, written.clone());
            let checkpoint = AuditCheckpoint::new(&self.site, before, written, &self.key);
            self.end_segment();
            self.write_record(at, AuditEvent::Checkpoint(checkpoint));
        }
        self.write_record(at, event);
    }

    /// Completes the last segment, and returns what the state keeps about the trail.
    pub fn finish(&mut self) -> AuditTrailProgress {
        self.end_segment();
        self.progress.clone()
    }

    fn end_segment(&mut self) {
        self.last_segment_number += 1;
        self.complete_segments.push(ConvertedAuditSegment {
            number: self.last_segment_number,
            frames: std::mem::take(&mut self.open_segment),
        });
    }

    fn write_record(&mut self, at: Hlc, what: AuditEvent) {
        let frame = self.open_segment.push(&AuditRecord {
            site: self.site.clone(),
            seq: self.progress.written.size + 1,
            at,
            what,
        });
        self.progress
            .written
            .push(merkle::leaf_hash(frame.payload()));
    }

    fn convert_event(&mut self, old: Value) -> anyhow::Result<AuditEvent> {
        if FORMAT0_COMPATIBLE_AUDIT_EVENTS
            .iter()
            .any(|name| old["event"] == *name)
        {
            let event = AuditEvent::deserialize(&old)?;
            ensure!(serde_json::to_value(&event)? == old, "it has other fields");
            return Ok(event);
        }
        Ok(match Format0IncompatibleAuditEvent::deserialize(old)? {
            Format0IncompatibleAuditEvent::TurnOpened { opening } => {
                let opening = TurnOpening::from(opening);
                let owner = (opening.project.clone(), opening.key.clone());
                self.turn_owners.insert(opening.turn, owner);
                AuditEvent::TurnOpened { opening }
            }
            Format0IncompatibleAuditEvent::TurnClosed { turn, outcome } => {
                self.convert_turn_closed(turn, outcome.into())?
            }
            Format0IncompatibleAuditEvent::KeyCreated { key, project } => AuditEvent::KeyCreated {
                key,
                project,
                policy: Default::default(),
            },
            Format0IncompatibleAuditEvent::TenantSet { tenant } => AuditEvent::TenantSet {
                tenant: tenant.into(),
            },
            Format0IncompatibleAuditEvent::ProjectSet { project } => AuditEvent::ProjectSet {
                project: project.into(),
            },
            Format0IncompatibleAuditEvent::RemedyOrdered { remedy } => {
                AuditEvent::RepairOrdered { repair: remedy }
            }
            Format0IncompatibleAuditEvent::RemedyEnded {
                id,
                agent,
                outcome,
                reason,
            } => AuditEvent::RepairEnded {
                id,
                agent,
                outcome,
                reason,
            },
        })
    }

    fn convert_turn_closed(
        &mut self,
        turn: TurnId,
        outcome: TurnOutcome,
    ) -> anyhow::Result<AuditEvent> {
        let owner = match outcome {
            TurnOutcome::Finished { .. } => self.turn_owners.remove(&turn),
            // It may be resumed, and end again.
            _ => self.turn_owners.get(&turn).cloned(),
        };
        let (project, key) = owner.with_context(|| format!("{turn} ends, but is not open"))?;
        Ok(AuditEvent::TurnClosed(TurnClosing {
            turn,
            project,
            key,
            status: outcome.status(),
            outcome,
        }))
    }
}
