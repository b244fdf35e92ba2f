//! The audit trail: who did what and when. It never contains a key, and prompts and answers only
//! encrypted, for projects that ask for that.
//!
//! This subject has the trail's own commands and rows: checkpoints, legal holds, and the keys of full
//! texts. Every subject writes records, so their frames are in `base`, and exported here for readers.

pub mod acts;
pub mod refusals;

use std::net::IpAddr;

use izar_common::id::{Hash, HoldId, KeyId, NodeId, ProjectId, TenantId, TurnId};
use izar_common::wire::{Tagged, Wire, level};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use crate::Event;
use crate::access::tenants::PROJECT_LIMIT;
use crate::ageing::{Date, TrailExpiry};
pub use crate::base::head::Progress;
use crate::base::journal::Step;
pub use crate::base::merkle::Checkpoint;
use crate::base::merkle::Tree;
use crate::base::names::Subject;
use crate::base::rejection::{Rejection, check_room};
use crate::base::rows::{self, Replicated};
pub use crate::base::trail::{
    ENVELOPE_BYTES, Error, Frame, Frames, Heading, Place, Position, RECORD_LIMIT, Record, decode,
    encode, ends, first, frames, pack, records, unpack,
};
use crate::erasures::Erasure;
use crate::turns::facts::RequestFacts;
use crate::turns::usage::Estimate;
use crate::{Config, State};

/// Legal holds of a site.
const HOLD_LIMIT: usize = 1_000;
/// An upper bound for the bytes of a call in a command.
const CALL_BYTES: usize = 600;
/// The same for its facts.
const FACTS_BYTES: usize = 400;

/// A command about the audit trail.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Order {
    /// Has no effect if another checkpoint came first. `tree` is what it signs.
    Checkpoint {
        checkpoint: Checkpoint,
        tree: Tree,
    },
    /// `omitted` counts the calls that did not fit into the controller's queue.
    Calls {
        calls: Vec<Call>,
        omitted: u64,
    },
    Text(Text),
    AddTextKey(TextKey),
    Hold(LegalHold),
    Release(HoldId),
    /// Syslog has the records up to here.
    Forwarded(Position),
    NoteModelKey {
        agent: NodeId,
        revision: Hash,
    },
    /// Like `Calls`, with what is known about each.
    DescribedCalls {
        calls: Vec<(Call, Tagged<RequestFacts>)>,
        omitted: u64,
    },
    NoteEstimate(Tagged<Estimate>),
    Refusals(Tagged<refusals::Refusals>),
}

/// A call of the API that opened no turn: it was refused, or needed no model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// The request's id, which contains the time of its arrival.
    pub turn: TurnId,
    pub address: IpAddr,
    /// Unknown if it had no valid key.
    pub project: Option<ProjectId>,
    pub key: Option<KeyId>,
    /// The method and the path.
    pub request: String,
    pub status: u16,
    /// The error's code.
    pub code: Option<String>,
}

/// A part of a request's body or of its answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Text {
    pub turn: TurnId,
    pub project: ProjectId,
    pub is_answer: bool,
    /// Counts the parts from 0.
    pub part: u32,
    /// The id of the [`TextKey`].
    pub sealed_with: Hash,
    /// In Base64.
    pub sealed: String,
}

/// Encrypts a project's texts in the trail. Records never change, so destroying this key is how they are
/// erased. It must never appear in a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TextKey {
    /// At least half of it is random.
    pub id: Hash,
    pub tenant: TenantId,
    pub project: ProjectId,
    pub created_ms: u64,
    /// The key, sealed like the tenant's conversations.
    pub sealed: Vec<u8>,
}

/// Keeps records from expiring, and full texts from being erased.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "state.audit_orders.LegalHold")]
pub struct LegalHold {
    pub name: HoldId,
    pub reason: String,
    /// Older records may still expire. In Unix milliseconds.
    pub since_ms: u64,
}

impl Order {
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
            | Self::NoteModelKey { .. } => level::FIRST,
            Self::DescribedCalls { .. } | Self::NoteEstimate(_) | Self::Refusals(..) => {
                level::FOURTH
            }
        }
    }

    /// See `Command::weight`.
    pub fn weight(&self) -> usize {
        match self {
            Self::Checkpoint { .. } => 2 * 64 * size_of::<Hash>(),
            Self::Calls { calls, .. } => calls.len() * CALL_BYTES,
            Self::DescribedCalls { calls, .. } => calls.len() * (CALL_BYTES + FACTS_BYTES),
            Self::NoteEstimate(_) => CALL_BYTES,
            Self::Refusals(counted) => counted.0.counts.len() * refusals::COUNT_BYTES,
            Self::Text(text) => text.sealed.len(),
            Self::AddTextKey(key) => key.sealed.len(),
            Self::Hold(hold) => hold.reason.len(),
            Self::Release(_) | Self::Forwarded(_) | Self::NoteModelKey { .. } => 0,
        }
    }
}

impl Config {
    /// The earliest time that a legal hold keeps.
    pub(crate) fn held_since_ms(&self) -> Option<u64> {
        self.holds.values().map(|hold| hold.since_ms).min()
    }

    /// What the audit trail shows before and after an administrator's command.
    pub(crate) fn describe_audit_order(&self, order: &Order) -> Value {
        match order {
            Order::Hold(LegalHold { name, .. }) | Order::Release(name) => {
                json!(self.holds.get(name))
            }
            Order::Checkpoint { .. }
            | Order::Calls { .. }
            | Order::DescribedCalls { .. }
            | Order::NoteEstimate(_)
            | Order::Refusals(..)
            | Order::Text(..)
            | Order::AddTextKey(..)
            | Order::Forwarded(..)
            | Order::NoteModelKey { .. } => Value::Null,
        }
    }
}

impl State {
    /// The last of these segments that has expired at `date`, together with all before it.
    pub fn expired_trail(&self, segments: &[TrailExpiry], date: &Date) -> Option<TrailExpiry> {
        self.expired_unheld(segments, date, self.config.held_since_ms())
    }

    pub(crate) fn run_audit_order(
        &mut self,
        step: &mut Step,
        order: &Order,
    ) -> Result<(), Rejection> {
        match order.clone() {
            Order::Checkpoint { checkpoint, tree } => {
                if checkpoint.before == self.head.audit.signed && tree.size > checkpoint.before.size
                {
                    self.head.audit.signed = tree;
                    self.audit(step, Event::Checkpoint(checkpoint));
                }
            }
            Order::Calls { calls, omitted } => {
                let calls = calls.into_iter().map(|call| (call, Tagged::default()));
                self.record_calls(step, calls.collect(), omitted);
            }
            Order::DescribedCalls { calls, omitted } => self.record_calls(step, calls, omitted),
            Order::NoteEstimate(estimate) => self.audit(step, Event::UsageEstimated(estimate.0)),
            Order::Refusals(Tagged(counted)) => self.audit(step, Event::RefusalsCounted(counted)),
            Order::Text(text) if self.is_erased(&text) => {}
            Order::Text(text) => self.audit(step, Event::Text(text)),
            Order::AddTextKey(key) => {
                let keys = &mut self.config.text_keys;
                // Each controller of both sites may add one for a project at the same moment.
                check_room(keys.len(), 10 * PROJECT_LIMIT, "keys for audit texts")?;
                step.save(&key);
                keys.insert(key.id, key);
            }
            Order::Hold(hold) => {
                check_room(self.config.holds.len(), HOLD_LIMIT, "legal holds")?;
                step.save(&hold);
                self.config.holds.insert(hold.name.clone(), hold);
            }
            Order::Release(name) => {
                let removed = self.config.holds.remove(&name);
                step.delete(&removed.ok_or(Rejection::UnknownHold(name))?);
            }
            Order::Forwarded(position) => {
                self.head.audit.forwarded = self.head.audit.forwarded.max(position);
            }
            Order::NoteModelKey { agent, revision } => {
                self.audit(step, Event::ModelKeySent { agent, revision });
            }
        }
        Ok(())
    }

    fn record_calls(
        &mut self,
        step: &mut Step,
        calls: Vec<(Call, Tagged<RequestFacts>)>,
        omitted: u64,
    ) {
        for (call, Tagged(facts)) in calls {
            self.note_call(step, call.key.as_ref(), call.status, step.at);
            let facts = facts.into();
            self.audit(step, Event::Called { call, facts });
        }
        if omitted > 0 {
            self.audit(step, Event::CallsOmitted { count: omitted });
        }
    }

    /// Whether the text belongs to a turn that was running when its project was erased.
    fn is_erased(&self, text: &Text) -> bool {
        if self.level() >= level::THIRD {
            return self.is_interrupted(&text.project, text.turn);
        }
        let project = self.config.projects.get(&text.project);
        let erasure =
            project.and_then(|project| self.project_erasure(&project.tenant, &project.id));
        erasure.is_some_and(|erasure| text.turn.ms() < erasure.at_ms)
    }

    /// Refuses to erase a project whose full texts are under a legal hold.
    pub fn check_unheld(&self, project: &ProjectId) -> Result<(), Rejection> {
        let mut keys = self.config.text_keys.values();
        match self.config.holds.keys().next() {
            Some(hold) if keys.any(|key| key.project == *project) => Err(Rejection::Held {
                project: project.clone(),
                hold: hold.clone(),
            }),
            _ => Ok(()),
        }
    }

    /// Destroys the keys that the erasure of a whole project or tenant covers.
    pub(crate) fn destroy_text_keys(&mut self, step: &mut Step, erasure: &Erasure) {
        let is_covered = |_: &Hash, key: &mut TextKey| {
            erasure.reaches(&key.tenant, &key.project)
                && (erasure.is_wipe() || key.created_ms <= erasure.at_ms)
        };
        let covered: Vec<_> = self.config.text_keys.extract_if(.., is_covered).collect();
        for (id, key) in covered {
            step.delete(&key);
            self.decide(step, Subject::TextKey(id));
            let project = key.project;
            self.audit(step, Event::TextKeyDestroyed { id, project });
        }
    }
}

impl Wire for LegalHold {
    const TYPE: u16 = rows::FIRST_TYPE + 32;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for LegalHold {
    fn id(&self) -> impl AsRef<[u8]> {
        self.name.as_str()
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.config.holds.values().for_each(visit);
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.holds.insert(self.name.clone(), self);
        Ok(())
    }
}

impl Wire for TextKey {
    const TYPE: u16 = rows::FIRST_TYPE + 33;
    const LIMIT: usize = rows::LIMIT;
}

impl Replicated for TextKey {
    fn id(&self) -> impl AsRef<[u8]> {
        self.id.0
    }

    fn each(state: &State, visit: &mut dyn FnMut(&Self)) {
        state.config.text_keys.values().for_each(visit);
    }

    fn load(self, state: &mut State) -> Result<(), rows::Error> {
        state.config.text_keys.insert(self.id, self);
        Ok(())
    }
}
