//! The turns that run on this controller, for `izar requests list`, and what happened to them, for
//! `izar explain`.
//!
//! All of this is soft state. A turn writes its progress to its own entry, mostly to atomics, so
//! turns and listings do not wait for each other.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU32};
use std::sync::{Arc, Mutex, MutexGuard};

use izar_admin_types::trace::{Decision, EventKind, Trace};
use izar_admin_types::{Running, Stage};
use izar_common::clock::wall_ms;
use izar_common::draft::Drafted;
use izar_common::id::{DeploymentId, KeyId, NodeId, TurnId, WorkerId};

use crate::trace::{self, Events, Recent};

/// The properties of a turn that do not change while it runs.
#[derive(Debug, Clone)]
pub struct Details {
    pub turn: TurnId,
    pub key: KeyId,
    pub deployment: DeploymentId,
    pub stream: bool,
    pub prompt_tokens: u32,
    pub started_ms: u64,
}

/// A turn's entry in the list.
#[derive(Debug)]
pub struct Entry {
    details: Details,
    stage: AtomicU8,
    tokens: AtomicU32,
    moves: AtomicU32,
    place: Mutex<Option<(NodeId, WorkerId)>>,
    events: Mutex<Events>,
}

/// Why a lock of this file cannot be poisoned.
const NO_PANIC: &str = "no code panics while it holds this lock";

impl Entry {
    pub fn enter(&self, stage: Stage) {
        self.stage.store(stage as u8, Relaxed);
    }

    /// Notes where the tokens of a choice come from. `why` is the scheduler's decision about a new
    /// job; without one, an agent's copy of an earlier answer is read.
    pub fn placed(&self, choice: u32, agent: &NodeId, worker: &WorkerId, why: Option<&Decision>) {
        let (agent, worker) = (agent.clone(), worker.clone());
        *self.place.lock().expect(NO_PANIC) = Some((agent.clone(), worker.clone()));
        self.enter(Stage::Waiting);
        self.note(match why {
            Some(why) => EventKind::Placed {
                choice,
                agent,
                worker,
                why: Box::new(why.clone()),
            },
            None => EventKind::Attached {
                choice,
                agent,
                worker,
            },
        });
    }

    /// Notes that a choice has lost its worker and moves to another one.
    pub fn lost(&self, choice: u32, worker: &WorkerId, reason: &str) {
        self.moves.fetch_add(1, Relaxed);
        self.note(EventKind::Lost {
            choice,
            worker: worker.clone(),
            reason: trace::reason(reason),
        });
    }

    /// Notes what was left out of the request.
    pub fn omitted(&self, entries: Vec<String>) {
        self.events.lock().expect(NO_PANIC).omitted = entries;
    }

    /// Counts proposed tokens.
    pub fn drafted(&self, drafted: Drafted) {
        self.events.lock().expect(NO_PANIC).drafted += drafted;
    }

    /// Keeps an event for `izar explain`.
    pub fn note(&self, what: EventKind) {
        let at_ms = wall_ms().saturating_sub(self.details.started_ms);
        self.events.lock().expect(NO_PANIC).push(at_ms, what);
    }

    fn trace(&self, running: bool) -> Trace {
        let Details {
            turn,
            key,
            deployment,
            started_ms,
            ..
        } = self.details.clone();
        let events = self.events.lock().expect(NO_PANIC);
        events.trace(turn, key, deployment.to_string(), started_ms, running)
    }

    /// Notes how many tokens of the answer have arrived.
    pub fn tokens(&self, tokens: u32) {
        self.tokens.store(tokens, Relaxed);
    }

    fn snapshot(&self) -> Running {
        let (agent, worker) = self.place.lock().expect(NO_PANIC).clone().unzip();
        let stages = [
            Stage::Opening,
            Stage::Waiting,
            Stage::Answering,
            Stage::Closing,
            Stage::Queued,
        ];
        let Details {
            turn,
            key,
            deployment,
            stream,
            prompt_tokens,
            started_ms,
        } = self.details.clone();
        Running {
            turn,
            key,
            deployment,
            stream,
            agent,
            worker,
            state: stages[usize::from(self.stage.load(Relaxed))],
            prompt_tokens,
            tokens: self.tokens.load(Relaxed),
            moves: self.moves.load(Relaxed),
            started_ms,
        }
    }
}

/// All running turns, and those that have ended recently. `limits.turns` limits the former.
#[derive(Debug, Clone, Default)]
pub struct List(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    running: Mutex<HashMap<TurnId, Arc<Entry>>>,
    ended: Recent,
}

impl Inner {
    fn running(&self) -> MutexGuard<'_, HashMap<TurnId, Arc<Entry>>> {
        self.running.lock().expect(NO_PANIC)
    }
}

/// Keeps a turn on the list until it is dropped.
#[derive(Debug)]
pub struct Listed {
    entry: Arc<Entry>,
    list: List,
}

impl std::ops::Deref for Listed {
    type Target = Entry;
    fn deref(&self) -> &Entry {
        &self.entry
    }
}

impl List {
    /// Adds a turn to the list.
    pub fn begin(&self, details: Details) -> Listed {
        let turn = details.turn;
        let entry = Arc::new(Entry {
            details,
            stage: AtomicU8::new(Stage::Opening as u8),
            tokens: AtomicU32::new(0),
            moves: AtomicU32::new(0),
            place: Mutex::new(None),
            events: Mutex::default(),
        });
        self.0.running().insert(turn, entry.clone());
        Listed {
            entry,
            list: self.clone(),
        }
    }

    /// Creates an entry that is not on the list, for a request that only reads the answer of a
    /// listed turn.
    pub fn unlisted(details: Details) -> Listed {
        List::default().begin(details)
    }

    /// Keeps the reason why a request was refused before it became a turn.
    pub fn refused(
        &self,
        turn: TurnId,
        key: &KeyId,
        model: &str,
        at_ms: u64,
        code: &str,
        reason: &str,
    ) {
        let mut events = Events::default();
        events.push(
            at_ms,
            EventKind::Refused {
                code: code.to_owned(),
                reason: trace::reason(reason),
            },
        );
        let started_ms = wall_ms().saturating_sub(at_ms);
        self.0
            .ended
            .push(events.trace(turn, key.clone(), trace::reason(model), started_ms, false));
    }

    /// Returns what happened to a request on this controller.
    pub fn explain(&self, turn: TurnId) -> Option<Trace> {
        let running = self.0.running().get(&turn).cloned();
        running
            .map(|entry| entry.trace(true))
            .or_else(|| self.0.ended.find(turn))
    }

    /// Returns the running turns, oldest first.
    pub fn snapshot(&self) -> Vec<Running> {
        let entries: Vec<_> = self.0.running().values().cloned().collect();
        let mut running: Vec<_> = entries.iter().map(|entry| entry.snapshot()).collect();
        running.sort_by_key(|running| (running.started_ms, running.turn));
        running
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        if self.is_current() {
            self.list.0.running().remove(&self.entry.details.turn);
        }
        self.list.0.ended.push(self.entry.trace(false));
    }
}

impl Listed {
    /// Whether this is still the turn's entry. It is not if a later request has resumed the turn on
    /// this controller.
    pub fn is_current(&self) -> bool {
        let running = self.list.0.running();
        running
            .get(&self.entry.details.turn)
            .is_some_and(|entry| Arc::ptr_eq(entry, &self.entry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn details(turn: u128, started_ms: u64) -> Details {
        Details {
            turn: TurnId(turn),
            key: KeyId::new("k").unwrap(),
            deployment: DeploymentId::new("m").unwrap(),
            stream: true,
            prompt_tokens: 3,
            started_ms,
        }
    }

    #[test]
    fn a_turn_is_listed_while_it_runs_and_explained_afterwards() {
        let list = List::default();
        let late = list.begin(details(1, 20));
        let early = list.begin(details(2, 10));
        early.placed(
            0,
            &NodeId::new("a1").unwrap(),
            &WorkerId::new("m.0").unwrap(),
            None,
        );
        early.enter(Stage::Answering);
        early.tokens(5);
        let running = list.snapshot();
        assert_eq!(running.iter().map(|r| r.turn.0).collect::<Vec<_>>(), [2, 1]);
        assert_eq!((running[0].state, running[0].tokens), (Stage::Answering, 5));
        assert_eq!(running[0].worker.as_ref().unwrap().as_str(), "m.0");
        assert_eq!(
            (running[1].state, &running[1].agent),
            (Stage::Opening, &None)
        );
        let resumed = list.begin(details(1, 20));
        assert!(resumed.is_current() && !late.is_current());
        drop(late);
        assert_eq!(list.snapshot().len(), 2, "the resumed turn stays");
        early.lost(0, &WorkerId::new("m.0").unwrap(), "it died");
        assert_eq!(list.snapshot()[0].moves, 1);
        assert!(list.explain(TurnId(2)).unwrap().running);
        drop((resumed, early));
        assert!(list.snapshot().is_empty());
        let trace = list.explain(TurnId(2)).unwrap();
        assert!(
            !trace.running && matches!(trace.events[1].what, EventKind::Lost { .. }),
            "{trace:?}"
        );
        assert!(list.explain(TurnId(3)).is_none());
        list.refused(
            TurnId(3),
            &KeyId::new("k").unwrap(),
            "gpt",
            4,
            "replicas_full",
            "all are full",
        );
        assert!(matches!(
            list.explain(TurnId(3)).unwrap().events[0].what,
            EventKind::Refused { .. }
        ));
    }
}
