//! Converts the audit records of format 0, which were neither hashed nor signed.
//!
//! Records keep their order, times and values. Verifying needs a checkpoint at intervals, so each segment
//! after the first begins with one that signs the segment before. Those use up record numbers. The leader
//! signs the last segment when the cluster runs.

use std::collections::HashMap;

use anyhow::{Context, ensure};
use izar_common::clock::Hlc;
use izar_common::health::gpu::RepairOutcome;
use izar_common::id::{KeyId, NodeId, ProjectId, SiteId, TurnId};
use izar_common::seal::MasterKey;
use izar_common::seal::audit::AuditKey;
use izar_state::audit::{self, Checkpoint, Event, Frames, Progress, Record};
use izar_state::base::merkle;
use izar_state::deployments::repairs::OpenRepair;
use izar_state::turns::{Closing, Opening, Outcome};
use serde::Deserialize;
use serde_json::Value;

use super::types;

/// Records of a segment: as many as a busy leader signs at once, and about 7 MB.
pub const SEGMENT_RECORDS: u64 = 10_000;
/// Events that have the same JSON in both formats.
const UNCHANGED: [&str; 12] = [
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

/// The new trail, as far as it is written.
pub struct Trail {
    site: SiteId,
    key: AuditKey,
    progress: Progress,
    /// The number of the last old record.
    last_read: u64,
    /// The owners of turns that may still end. The record of an end now repeats them.
    owners: HashMap<TurnId, (ProjectId, KeyId)>,
    open: Frames,
    /// The number of the last complete segment.
    segments: u64,
    /// Complete segments with their numbers. The caller takes them as they appear.
    pub complete: Vec<(u64, Frames)>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OldRecord {
    site: SiteId,
    seq: u64,
    at: Hlc,
    what: Value,
}

#[derive(Deserialize)]
#[serde(tag = "event", rename_all = "snake_case", deny_unknown_fields)]
enum Changed {
    TurnOpened {
        opening: types::Opening,
    },
    TurnClosed {
        turn: TurnId,
        outcome: types::Outcome,
    },
    KeyCreated {
        key: KeyId,
        project: ProjectId,
    },
    TenantSet {
        tenant: types::Tenant,
    },
    ProjectSet {
        project: types::Project,
    },
    RemedyOrdered {
        remedy: OpenRepair,
    },
    RemedyEnded {
        id: u64,
        agent: NodeId,
        outcome: RepairOutcome,
        reason: String,
    },
}

impl Trail {
    pub fn new(site: SiteId, key: &MasterKey) -> Self {
        Self {
            site,
            key: AuditKey::new(key),
            progress: Progress::default(),
            last_read: 0,
            owners: HashMap::new(),
            open: Frames::default(),
            segments: 0,
            complete: Vec::new(),
        }
    }

    /// Converts the next old segment. Format 0 never expired records, so they begin at 1.
    pub fn read(&mut self, segment: &[u8]) -> anyhow::Result<()> {
        for frame in audit::frames(segment) {
            let seq = self.last_read + 1;
            let unknown = || format!("audit record {seq} is not of format 0");
            let old: OldRecord = serde_json::from_slice(frame?.payload()).with_context(unknown)?;
            ensure!(
                old.seq == seq && old.site == self.site,
                "found audit record {} of site {} in the place of record {seq}",
                old.seq,
                old.site
            );
            let event = self.convert(old.what).with_context(unknown)?;
            self.push(old.at, event);
            self.last_read = seq;
        }
        Ok(())
    }

    /// Checks that all records that the old state counts were read.
    pub fn check_count(&self, counted: u64) -> anyhow::Result<()> {
        ensure!(
            self.last_read == counted,
            "the audit trail ends at record {}, but the state counts {counted}",
            self.last_read
        );
        Ok(())
    }

    pub fn push(&mut self, at: Hlc, event: Event) {
        let Progress {
            written, signed, ..
        } = &mut self.progress;
        if written.size - signed.size == SEGMENT_RECORDS {
            let before = std::mem::replace(signed, written.clone());
            let checkpoint = Checkpoint::new(&self.site, before, written, &self.key);
            self.end_segment();
            self.write(at, Event::Checkpoint(checkpoint));
        }
        self.write(at, event);
    }

    /// Completes the last segment, and returns what the state keeps about the trail.
    pub fn finish(&mut self) -> Progress {
        self.end_segment();
        self.progress.clone()
    }

    fn end_segment(&mut self) {
        self.segments += 1;
        self.complete
            .push((self.segments, std::mem::take(&mut self.open)));
    }

    fn write(&mut self, at: Hlc, what: Event) {
        let frame = self.open.push(&Record {
            site: self.site.clone(),
            seq: self.progress.written.size + 1,
            at,
            what,
        });
        self.progress.written.push(merkle::leaf(frame.payload()));
    }

    fn convert(&mut self, old: Value) -> anyhow::Result<Event> {
        if UNCHANGED.iter().any(|name| old["event"] == *name) {
            let event = Event::deserialize(&old)?;
            ensure!(serde_json::to_value(&event)? == old, "it has other fields");
            return Ok(event);
        }
        Ok(match Changed::deserialize(old)? {
            Changed::TurnOpened { opening } => {
                let opening = Opening::from(opening);
                let owner = (opening.project.clone(), opening.key.clone());
                self.owners.insert(opening.turn, owner);
                Event::TurnOpened { opening }
            }
            Changed::TurnClosed { turn, outcome } => self.closing(turn, outcome.into())?,
            Changed::KeyCreated { key, project } => Event::KeyCreated {
                key,
                project,
                policy: Default::default(),
            },
            Changed::TenantSet { tenant } => Event::TenantSet {
                tenant: tenant.into(),
            },
            Changed::ProjectSet { project } => Event::ProjectSet {
                project: project.into(),
            },
            Changed::RemedyOrdered { remedy } => Event::RepairOrdered { repair: remedy },
            Changed::RemedyEnded {
                id,
                agent,
                outcome,
                reason,
            } => Event::RepairEnded {
                id,
                agent,
                outcome,
                reason,
            },
        })
    }

    fn closing(&mut self, turn: TurnId, outcome: Outcome) -> anyhow::Result<Event> {
        let owner = match outcome {
            Outcome::Finished { .. } => self.owners.remove(&turn),
            // It may be resumed, and end again.
            _ => self.owners.get(&turn).cloned(),
        };
        let (project, key) = owner.with_context(|| format!("{turn} ends, but is not open"))?;
        Ok(Event::TurnClosed(Closing {
            turn,
            project,
            key,
            status: outcome.status(),
            outcome,
        }))
    }
}
