//! Applies the log entries of format 0 that a member's rows do not contain yet.
//!
//! Commands about the configuration mean the same in both formats, so the state applies them. The rules
//! for turns have changed, and the old ones are here: a request must be recorded as it was answered.

use izar_common::clock::Hlc;
use izar_common::health::gpu::{GpuHealthHold, GpuRepairAction, GpuRepairOutcome};
use izar_common::id::{ApiKeyId, DeploymentId, GpuId, NodeId, TurnId};
use izar_state::audit::{self, AuditEvent};
use izar_state::cluster::last_backup::LastBackup;
use izar_state::command::{Command, ControllerIncarnation};
use izar_state::deployments::repairs::GpuRepairTarget;
use izar_state::turns::{TurnClosing, TurnOpening, TurnOutcome, TurnRecord};
use izar_state::{ApiKeyStatus, Standing};
use serde::{Deserialize, Serialize};

use izar_backup::format0::site::{Format0ProposalDedupState, Format0SiteState, Format0TurnEntry};
use izar_backup::format0::{decode, types};

/// The frame type of a batch.
const COMMAND_BATCH_FRAME_TYPE: u16 = 64;
/// The limits of format 0. They decide which commands took effect.
const FORMAT0_MAX_OPEN_TURNS: usize = 100_000;
const FORMAT0_MAX_CLOSED_TURNS: usize = 20_000;
const MAX_FAILURE_REASON_BYTES: usize = 512;
const MAX_DEDUP_WINDOW_BATCHES: usize = 4_096;
const READMIT_INCARNATION_GAP: u64 = 1_024;

#[derive(Serialize, Deserialize)]
struct Format0CommandBatch {
    origin: ControllerIncarnation,
    seq: u64,
    floor: u64,
    at: Hlc,
    commands: Vec<Format0Command>,
}

/// A command of format 0.
#[derive(Serialize, Deserialize)]
enum Format0Command {
    CreateKey(types::Format0ApiKey),
    RevokeKey(ApiKeyId),
    RegisterModel(types::Format0Manifest),
    Deploy(types::Format0Deployment),
    Undeploy(DeploymentId),
    SetPlan(u64, types::Format0PlacementPlan),
    OpenTurn(types::Format0TurnOpening),
    CloseTurn(TurnId, types::Format0TurnOutcome),
    CloseOrphans(NodeId, u64),
    CompactLog(u64),
    ResumeTurn(TurnId, ApiKeyId, ControllerIncarnation),
    PutTenant(types::Format0Tenant),
    PutProject(types::Format0Project),
    SetAlias(DeploymentId, Option<DeploymentId>),
    SetStanding(NodeId, Option<Standing>),
    HoldGpu(NodeId, GpuHealthHold, Option<u64>),
    ReleaseGpu(GpuId, String, bool),
    Readmit(NodeId),
    NoteBackup(LastBackup),
    OrderRemedy(NodeId, GpuRepairAction, Vec<GpuRepairTarget>),
    EndRemedy(u64, GpuRepairOutcome, String),
}

/// Applies the commands of one log entry, and collects their audit events.
struct RaftEntryReplayer<'a> {
    site: &'a mut Format0SiteState,
    index: u64,
    at: Hlc,
    proposer: ControllerIncarnation,
    events: Vec<AuditEvent>,
}

/// Applies the entry at `index`. Returns its time and its audit events.
pub fn apply(
    site: &mut Format0SiteState,
    index: u64,
    entry: &[u8],
) -> anyhow::Result<(Hlc, Vec<AuditEvent>)> {
    let batch: Format0CommandBatch = decode::<COMMAND_BATCH_FRAME_TYPE, _>(entry)?;
    let progress = site.proposers.entry(batch.origin.node.clone()).or_default();
    if !record_if_new(progress, &batch) {
        return Ok((batch.at, Vec::new()));
    }
    site.head.latest = site.head.latest.max(batch.at);

    let mut replayer = RaftEntryReplayer {
        site,
        index,
        at: batch.at,
        proposer: batch.origin,
        events: Vec::new(),
    };
    for command in batch.commands {
        replayer.apply_command(command)?;
    }
    Ok((batch.at, replayer.events))
}

impl RaftEntryReplayer<'_> {
    fn apply_command(&mut self, command: Format0Command) -> anyhow::Result<()> {
        match command {
            Format0Command::OpenTurn(opening) => self.open_turn(opening.into()),
            Format0Command::CloseTurn(id, outcome) => {
                let known = self.site.turns.by_id.get(&id);
                if known.is_some_and(|entry| entry.turn.opening.origin == self.proposer) {
                    self.close_turn(id, outcome.into());
                }
            }
            Format0Command::CloseOrphans(node, before) => self.close_orphans(&node, before),
            Format0Command::ResumeTurn(id, key, origin) => self.resume_turn(id, &key, origin),
            Format0Command::Readmit(node) => {
                let progress = self.site.proposers.entry(node.clone()).or_default();
                reset_progress(progress, progress.incarnation + READMIT_INCARNATION_GAP);
                self.events.push(AuditEvent::MemberReadmitted { node });
            }
            Format0Command::CompactLog(_) => {}
            Format0Command::CreateKey(key) => {
                if let Some(project) = self.site.config.config_rows().projects.get(&key.project) {
                    self.apply_config_command(Command::CreateKey(
                        key.convert(project.tenant.clone()),
                    ))?;
                }
            }
            Format0Command::RevokeKey(id) => self.apply_config_command(Command::RevokeKey(id))?,
            Format0Command::RegisterModel(manifest) => {
                self.apply_config_command(Command::RegisterModel(manifest.into()))?
            }
            Format0Command::Deploy(deployment) => {
                self.apply_config_command(Command::Deploy(deployment.into()))?
            }
            Format0Command::Undeploy(id) => self.apply_config_command(Command::Undeploy(id))?,
            Format0Command::SetPlan(based_on, plan) => {
                self.apply_config_command(Command::SetPlan {
                    based_on,
                    plan: plan.into(),
                })?
            }
            Format0Command::PutTenant(tenant) => {
                self.apply_config_command(Command::PutTenant(tenant.into()))?
            }
            Format0Command::PutProject(project) => {
                self.apply_config_command(Command::PutProject(project.into()))?
            }
            Format0Command::SetAlias(alias, deployment) => {
                self.apply_config_command(Command::SetAlias { alias, deployment })?
            }
            Format0Command::SetStanding(agent, cordon_state) => {
                self.apply_config_command(Command::SetStanding {
                    agent,
                    standing: cordon_state,
                })?
            }
            Format0Command::HoldGpu(agent, hold, fell_ms) => {
                self.apply_config_command(Command::HoldGpu {
                    agent,
                    hold,
                    fell_ms,
                })?
            }
            Format0Command::ReleaseGpu(gpu, reason, operator) => {
                self.apply_config_command(Command::ReleaseGpu {
                    gpu,
                    reason,
                    operator,
                })?
            }
            Format0Command::NoteBackup(backup) => {
                self.apply_config_command(Command::NoteBackup(backup))?
            }
            Format0Command::OrderRemedy(agent, action, gpus) => {
                self.apply_config_command(Command::OrderRepair {
                    agent,
                    action,
                    gpus,
                })?
            }
            Format0Command::EndRemedy(id, outcome, reason) => {
                self.apply_config_command(Command::EndRepair {
                    id,
                    outcome,
                    reason,
                })?
            }
        }
        Ok(())
    }

    fn apply_config_command(&mut self, command: Command) -> anyhow::Result<()> {
        let config = &mut self.site.config;
        let frames = config.replay(self.index, self.at, &self.proposer, &command);
        for record in audit::decode(frames.bytes())? {
            self.events.push(record.what);
        }
        Ok(())
    }

    fn open_turn(&mut self, opening: TurnOpening) {
        let turns = &mut self.site.turns;
        let key = self.site.config.config_rows().keys.get(&opening.key);
        let is_allowed =
            key.is_some_and(|key| key.status == ApiKeyStatus::Active || opening.provisional);
        let is_repeated = turns.by_id.contains_key(&opening.turn)
            || opening
                .idempotency
                .is_some_and(|idempotency| turns.idempotency_keys.contains(&idempotency.key_hash));
        if !is_allowed
            || is_repeated
            || turns.by_id.len() - turns.closed.len() >= FORMAT0_MAX_OPEN_TURNS
        {
            return;
        }

        let turn = TurnRecord {
            opening: opening.clone(),
            opened: self.at,
            closed: None,
        };
        turns.insert(turn, 0);
        self.site.head.turn_seq += 1;
        self.events.push(AuditEvent::TurnOpened { opening });
    }

    /// Closes a turn if it is open.
    fn close_turn(&mut self, id: TurnId, mut outcome: TurnOutcome) {
        let turns = &mut self.site.turns;
        let Some(Format0TurnEntry {
            turn,
            close_order: close_order @ 0,
        }) = turns.by_id.get_mut(&id)
        else {
            return;
        };
        if let TurnOutcome::Failed { reason, .. } = &mut outcome {
            reason.truncate(reason.floor_char_boundary(MAX_FAILURE_REASON_BYTES));
        }
        self.site.head.turn_seq += 1;
        *close_order = self.site.head.turn_seq;
        turn.closed = Some((self.at, outcome.clone()));
        turns.closed.insert(*close_order, id);
        self.events.push(AuditEvent::TurnClosed(TurnClosing {
            turn: id,
            project: turn.opening.project.clone(),
            key: turn.opening.key.clone(),
            status: outcome.status(),
            outcome,
        }));

        if turns.closed.len() > FORMAT0_MAX_CLOSED_TURNS
            && let Some((_, oldest)) = turns.closed.pop_first()
            && let Some(forgotten) = turns.by_id.remove(&oldest)
            && let Some(idempotency) = forgotten.turn.opening.idempotency
        {
            turns.idempotency_keys.remove(&idempotency.key_hash);
        }
    }

    fn close_orphans(&mut self, node: &NodeId, before: u64) {
        let turns = self.site.turns.by_id.values();
        let orphans: Vec<_> = turns
            .map(|entry| &entry.turn.opening)
            .filter(|opening| opening.origin.node == *node && opening.origin.incarnation < before)
            .map(|opening| opening.turn)
            .collect();
        for id in orphans {
            self.close_turn(id, TurnOutcome::Abandoned);
        }
    }

    fn resume_turn(&mut self, id: TurnId, key: &ApiKeyId, origin: ControllerIncarnation) {
        let turns = &mut self.site.turns;
        let Some(Format0TurnEntry { turn, close_order }) = turns.by_id.get_mut(&id) else {
            return;
        };
        if turn.opening.key != *key || turn.is_finished() {
            return;
        }
        turns.closed.remove(&std::mem::take(close_order));
        turn.closed = None;
        turn.opening.origin = origin.clone();
        self.site.head.turn_seq += 1;
        self.events.push(AuditEvent::TurnResumed {
            turn: id,
            node: origin.node,
        });
    }
}

/// Records that a batch was applied. Returns false if it is a duplicate, or comes from an earlier start of its
/// proposer.
fn record_if_new(progress: &mut Format0ProposalDedupState, batch: &Format0CommandBatch) -> bool {
    if batch.origin.incarnation < progress.incarnation {
        return false;
    }
    if batch.origin.incarnation > progress.incarnation {
        reset_progress(progress, batch.origin.incarnation);
    }
    if batch.floor > progress.floor {
        progress.floor = batch.floor;
        progress.applied = progress.applied.split_off(&batch.floor);
    }
    let is_new = batch.seq >= progress.floor && progress.applied.insert(batch.seq);
    if progress.applied.len() > MAX_DEDUP_WINDOW_BATCHES
        && let Some(oldest) = progress.applied.pop_first()
    {
        progress.floor = oldest + 1;
    }
    is_new
}

fn reset_progress(progress: &mut Format0ProposalDedupState, incarnation: u64) {
    *progress = Format0ProposalDedupState {
        incarnation,
        ..Format0ProposalDedupState::default()
    };
}
