//! What the replicated state keeps for the audit trail, and the commands that change it: checkpoints,
//! legal holds, and the keys of full texts.

use std::collections::BTreeMap;
use std::net::IpAddr;

use izar_common::id::{Hash, HoldId, KeyId, NodeId, ProjectId, TenantId, TurnId};
use izar_common::wire::{Wire, level};
use serde::{Deserialize, Serialize};

use crate::audit::{Event, Position, Record};
use crate::erasures::Erasure;
use crate::merkle::{self, Checkpoint, Tree};
use crate::partner::{Life, Subject};
use crate::rejection::Rejection;
use crate::rows::{self, Replicated};
use crate::tenants::PROJECT_LIMIT;
use crate::{State, Step, check_room};

/// Legal holds of a site.
const HOLD_LIMIT: usize = 1_000;
/// An upper bound for the bytes of a call in a command.
const CALL_BYTES: usize = 600;

/// How far the trail is written, signed and sent to syslog.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub written: Tree,
    pub signed: Tree,
    pub forwarded: Position,
    /// For the copy of each life of the other site, the last record that a checkpoint in it signs.
    pub copies: BTreeMap<Life, u64>,
}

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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegalHold {
    pub name: HoldId,
    pub reason: String,
    /// Older records may still expire. In Unix milliseconds.
    pub since_ms: u64,
}

impl Order {
    /// See `Command::weight`.
    pub fn weight(&self) -> usize {
        match self {
            Self::Checkpoint { .. } => 2 * 64 * size_of::<Hash>(),
            Self::Calls { calls, .. } => calls.len() * CALL_BYTES,
            Self::Text(text) => text.sealed.len(),
            Self::AddTextKey(key) => key.sealed.len(),
            Self::Hold(hold) => hold.reason.len(),
            Self::Release(_) | Self::Forwarded(_) | Self::NoteModelKey { .. } => 0,
        }
    }
}

impl State {
    /// Number of the last audit record.
    pub fn audit_seq(&self) -> u64 {
        self.head.audit.written.size
    }

    pub fn audit_progress(&self) -> &Progress {
        &self.head.audit
    }

    /// Writes an event into the audit trail.
    pub(crate) fn audit(&mut self, step: &mut Step, event: Event) {
        let frame = step.applied.audit.push(&Record {
            site: self.head.site.clone(),
            seq: self.audit_seq() + 1,
            at: step.at,
            what: event,
        });
        self.head.audit.written.push(merkle::leaf(frame.payload()));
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
                for call in calls {
                    self.audit(step, Event::Called(call));
                }
                if omitted > 0 {
                    self.audit(step, Event::CallsOmitted { count: omitted });
                }
            }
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
