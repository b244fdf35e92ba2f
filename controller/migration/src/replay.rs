//! Applies the log entries of format 0 that a member's rows do not contain yet.
//!
//! Commands about the configuration mean the same in both formats, so the state applies them. The rules
//! for turns have changed, and the old ones are here: a request must be recorded as it was answered.

use izar_common::clock::Hlc;
use izar_common::health::gpu::{Action, Hold, RepairOutcome};
use izar_common::id::{DeploymentId, GpuId, KeyId, NodeId, TurnId};
use izar_state::audit::{self, Event};
use izar_state::cluster::last_backup::LastBackup;
use izar_state::command::{Command as New, Origin};
use izar_state::deployments::repairs::Target;
use izar_state::turns::{Closing, Opening, Outcome, Turn};
use izar_state::{KeyStatus, Standing};
use serde::{Deserialize, Serialize};

use izar_backup::format0::site::{Seen, Site};
use izar_backup::format0::{decode, types};

/// The frame type of a batch.
const BATCH: u16 = 64;
/// The limits of format 0. They decide which commands took effect.
const OPEN_TURNS: usize = 100_000;
const CLOSED_TURNS: usize = 20_000;
const REASON_BYTES: usize = 512;
const UNSETTLED_BATCHES: usize = 4_096;
const UNSEEN_STARTS: u64 = 1_024;

#[derive(Serialize, Deserialize)]
struct Batch {
    origin: Origin,
    seq: u64,
    floor: u64,
    at: Hlc,
    commands: Vec<Old>,
}

/// A command of format 0.
#[derive(Serialize, Deserialize)]
enum Old {
    CreateKey(types::Key),
    RevokeKey(KeyId),
    RegisterModel(types::Manifest),
    Deploy(types::Deployment),
    Undeploy(DeploymentId),
    SetPlan(u64, types::Plan),
    OpenTurn(types::Opening),
    CloseTurn(TurnId, types::Outcome),
    CloseOrphans(NodeId, u64),
    CompactLog(u64),
    ResumeTurn(TurnId, KeyId, Origin),
    PutTenant(types::Tenant),
    PutProject(types::Project),
    SetAlias(DeploymentId, Option<DeploymentId>),
    SetStanding(NodeId, Option<Standing>),
    HoldGpu(NodeId, Hold, Option<u64>),
    ReleaseGpu(GpuId, String, bool),
    Readmit(NodeId),
    NoteBackup(LastBackup),
    OrderRemedy(NodeId, Action, Vec<Target>),
    EndRemedy(u64, RepairOutcome, String),
}

/// One entry while it is applied.
struct Step<'a> {
    site: &'a mut Site,
    index: u64,
    at: Hlc,
    proposer: Origin,
    events: Vec<Event>,
}

/// Applies the entry at `index`. Returns its time and its audit events.
pub fn apply(site: &mut Site, index: u64, entry: &[u8]) -> anyhow::Result<(Hlc, Vec<Event>)> {
    let batch: Batch = decode::<BATCH, _>(entry)?;
    let seen = site.proposers.entry(batch.origin.node.clone()).or_default();
    if !admit(seen, &batch) {
        return Ok((batch.at, Vec::new()));
    }
    site.head.latest = site.head.latest.max(batch.at);

    let mut step = Step {
        site,
        index,
        at: batch.at,
        proposer: batch.origin,
        events: Vec::new(),
    };
    for command in batch.commands {
        step.run(command)?;
    }
    Ok((batch.at, step.events))
}

impl Step<'_> {
    fn run(&mut self, command: Old) -> anyhow::Result<()> {
        match command {
            Old::OpenTurn(opening) => self.open(opening.into()),
            Old::CloseTurn(id, outcome) => {
                let known = self.site.turns.by_id.get(&id);
                if known.is_some_and(|(turn, _)| turn.opening.origin == self.proposer) {
                    self.close(id, outcome.into());
                }
            }
            Old::CloseOrphans(node, before) => self.close_orphans(&node, before),
            Old::ResumeTurn(id, key, origin) => self.resume(id, &key, origin),
            Old::Readmit(node) => {
                let seen = self.site.proposers.entry(node.clone()).or_default();
                restart(seen, seen.incarnation + UNSEEN_STARTS);
                self.events.push(Event::MemberReadmitted { node });
            }
            Old::CompactLog(_) => {}
            Old::CreateKey(key) => {
                if let Some(project) = self.site.config.config_rows().projects.get(&key.project) {
                    self.configure(New::CreateKey(key.convert(project.tenant.clone())))?;
                }
            }
            Old::RevokeKey(id) => self.configure(New::RevokeKey(id))?,
            Old::RegisterModel(manifest) => self.configure(New::RegisterModel(manifest.into()))?,
            Old::Deploy(deployment) => self.configure(New::Deploy(deployment.into()))?,
            Old::Undeploy(id) => self.configure(New::Undeploy(id))?,
            Old::SetPlan(based_on, plan) => self.configure(New::SetPlan {
                based_on,
                plan: plan.into(),
            })?,
            Old::PutTenant(tenant) => self.configure(New::PutTenant(tenant.into()))?,
            Old::PutProject(project) => self.configure(New::PutProject(project.into()))?,
            Old::SetAlias(alias, deployment) => {
                self.configure(New::SetAlias { alias, deployment })?
            }
            Old::SetStanding(agent, standing) => {
                self.configure(New::SetStanding { agent, standing })?
            }
            Old::HoldGpu(agent, hold, fell_ms) => self.configure(New::HoldGpu {
                agent,
                hold,
                fell_ms,
            })?,
            Old::ReleaseGpu(gpu, reason, operator) => self.configure(New::ReleaseGpu {
                gpu,
                reason,
                operator,
            })?,
            Old::NoteBackup(backup) => self.configure(New::NoteBackup(backup))?,
            Old::OrderRemedy(agent, action, gpus) => self.configure(New::OrderRepair {
                agent,
                action,
                gpus,
            })?,
            Old::EndRemedy(id, outcome, reason) => self.configure(New::EndRepair {
                id,
                outcome,
                reason,
            })?,
        }
        Ok(())
    }

    fn configure(&mut self, command: New) -> anyhow::Result<()> {
        let config = &mut self.site.config;
        let frames = config.replay(self.index, self.at, &self.proposer, &command);
        for record in audit::decode(frames.bytes())? {
            self.events.push(record.what);
        }
        Ok(())
    }

    fn open(&mut self, opening: Opening) {
        let turns = &mut self.site.turns;
        let key = self.site.config.config_rows().keys.get(&opening.key);
        let is_allowed =
            key.is_some_and(|key| key.status == KeyStatus::Active || opening.provisional);
        let is_repeated = turns.by_id.contains_key(&opening.turn)
            || opening
                .once
                .is_some_and(|once| turns.names.contains(&once.name));
        if !is_allowed || is_repeated || turns.by_id.len() - turns.closed.len() >= OPEN_TURNS {
            return;
        }

        let turn = Turn {
            opening: opening.clone(),
            opened: self.at,
            closed: None,
        };
        turns.insert(turn, 0);
        self.site.head.turn_seq += 1;
        self.events.push(Event::TurnOpened { opening });
    }

    /// Closes a turn if it is open.
    fn close(&mut self, id: TurnId, mut outcome: Outcome) {
        let turns = &mut self.site.turns;
        let Some((turn, order @ 0)) = turns.by_id.get_mut(&id) else {
            return;
        };
        if let Outcome::Failed { reason, .. } = &mut outcome {
            reason.truncate(reason.floor_char_boundary(REASON_BYTES));
        }
        self.site.head.turn_seq += 1;
        *order = self.site.head.turn_seq;
        turn.closed = Some((self.at, outcome.clone()));
        turns.closed.insert(*order, id);
        self.events.push(Event::TurnClosed(Closing {
            turn: id,
            project: turn.opening.project.clone(),
            key: turn.opening.key.clone(),
            status: outcome.status(),
            outcome,
        }));

        if turns.closed.len() > CLOSED_TURNS
            && let Some((_, oldest)) = turns.closed.pop_first()
            && let Some((forgotten, _)) = turns.by_id.remove(&oldest)
            && let Some(once) = forgotten.opening.once
        {
            turns.names.remove(&once.name);
        }
    }

    fn close_orphans(&mut self, node: &NodeId, before: u64) {
        let turns = self.site.turns.by_id.values();
        let orphans: Vec<_> = turns
            .map(|(turn, _)| &turn.opening)
            .filter(|opening| opening.origin.node == *node && opening.origin.incarnation < before)
            .map(|opening| opening.turn)
            .collect();
        for id in orphans {
            self.close(id, Outcome::Abandoned);
        }
    }

    fn resume(&mut self, id: TurnId, key: &KeyId, origin: Origin) {
        let turns = &mut self.site.turns;
        let Some((turn, order)) = turns.by_id.get_mut(&id) else {
            return;
        };
        if turn.opening.key != *key || turn.is_finished() {
            return;
        }
        turns.closed.remove(&std::mem::take(order));
        turn.closed = None;
        turn.opening.origin = origin.clone();
        self.site.head.turn_seq += 1;
        self.events.push(Event::TurnResumed {
            turn: id,
            node: origin.node,
        });
    }
}

/// Records a batch. Returns false if it is a repetition, or comes from an earlier start.
fn admit(seen: &mut Seen, batch: &Batch) -> bool {
    if batch.origin.incarnation < seen.incarnation {
        return false;
    }
    if batch.origin.incarnation > seen.incarnation {
        restart(seen, batch.origin.incarnation);
    }
    if batch.floor > seen.floor {
        seen.floor = batch.floor;
        seen.applied = seen.applied.split_off(&batch.floor);
    }
    let is_new = batch.seq >= seen.floor && seen.applied.insert(batch.seq);
    if seen.applied.len() > UNSETTLED_BATCHES
        && let Some(oldest) = seen.applied.pop_first()
    {
        seen.floor = oldest + 1;
    }
    is_new
}

fn restart(seen: &mut Seen, incarnation: u64) {
    *seen = Seen {
        incarnation,
        ..Seen::default()
    };
}
