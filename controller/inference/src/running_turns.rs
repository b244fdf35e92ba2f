//! The turns that run on this controller, for `izar requests list`, and what happened to them, for
//! `izar explain`.
//!
//! All of this is soft state. A turn writes its progress to its own entry, mostly to atomics, so
//! turns and listings do not wait for each other.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU32};
use std::sync::{Arc, Mutex, MutexGuard};

use izar_admin_types::trace::{RequestTrace, RoutingDecision, TraceEventKind};
use izar_admin_types::{RunningTurnView, TurnStage};
use izar_common::clock::wall_ms;
use izar_common::draft::DraftTokenCounts;
use izar_common::id::{ApiKeyId, DeploymentId, NodeId, TurnId, WorkerId};

use crate::trace::{self, RecentTraces, RequestTraceBuilder};

/// The properties of a turn that do not change while it runs.
#[derive(Debug, Clone)]
pub struct RunningTurnDetails {
    pub turn: TurnId,
    pub key: ApiKeyId,
    pub deployment: DeploymentId,
    pub stream: bool,
    pub prompt_tokens: u32,
    pub started_ms: u64,
}

/// The progress and the trace of one running turn.
#[derive(Debug)]
pub struct RunningTurnEntry {
    details: RunningTurnDetails,
    stage: AtomicU8,
    answer_tokens: AtomicU32,
    moves: AtomicU32,
    placement: Mutex<Option<(NodeId, WorkerId)>>,
    trace_builder: Mutex<RequestTraceBuilder>,
}

/// Why a lock of this file cannot be poisoned.
const LOCK_NOT_POISONED: &str = "no code panics while it holds this lock";

impl RunningTurnEntry {
    pub fn set_stage(&self, stage: TurnStage) {
        self.stage.store(stage as u8, Relaxed);
    }

    /// Records which worker the tokens of a choice come from. `why` is the scheduler's decision about a new job;
    /// without one, an agent's copy of an earlier answer is read.
    pub fn record_placement(
        &self,
        choice: u32,
        agent: &NodeId,
        worker: &WorkerId,
        why: Option<&RoutingDecision>,
    ) {
        let agent = agent.clone();
        let worker = worker.clone();
        *self.placement.lock().expect(LOCK_NOT_POISONED) = Some((agent.clone(), worker.clone()));
        self.set_stage(TurnStage::Waiting);
        self.record_event(match why {
            Some(why) => TraceEventKind::Placed {
                choice,
                agent,
                worker,
                why: Box::new(why.clone()),
            },
            None => TraceEventKind::Attached {
                choice,
                agent,
                worker,
            },
        });
    }

    /// Notes that a choice has lost its worker and moves to another one.
    pub fn record_worker_loss(&self, choice: u32, worker: &WorkerId, reason: &str) {
        self.moves.fetch_add(1, Relaxed);
        self.record_event(TraceEventKind::Lost {
            choice,
            worker: worker.clone(),
            reason: trace::shorten_reason(reason),
        });
    }

    /// Notes what was left out of the request.
    pub fn set_omissions(&self, entries: Vec<String>) {
        self.trace_builder
            .lock()
            .expect(LOCK_NOT_POISONED)
            .omissions = entries;
    }

    /// Counts the draft tokens of speculative decoding.
    pub fn add_draft_tokens(&self, drafted: DraftTokenCounts) {
        self.trace_builder
            .lock()
            .expect(LOCK_NOT_POISONED)
            .draft_tokens += drafted;
    }

    /// Keeps an event for `izar explain`.
    pub fn record_event(&self, event: TraceEventKind) {
        let at_ms = wall_ms().saturating_sub(self.details.started_ms);
        self.trace_builder
            .lock()
            .expect(LOCK_NOT_POISONED)
            .push(at_ms, event);
    }

    fn to_trace(&self, running: bool) -> RequestTrace {
        let RunningTurnDetails {
            turn,
            key,
            deployment,
            started_ms,
            ..
        } = self.details.clone();
        let events = self.trace_builder.lock().expect(LOCK_NOT_POISONED);
        events.to_trace(turn, key, deployment.to_string(), started_ms, running)
    }

    /// Notes how many tokens of the answer have arrived.
    pub fn set_answer_tokens(&self, tokens: u32) {
        self.answer_tokens.store(tokens, Relaxed);
    }

    fn to_view(&self) -> RunningTurnView {
        let (agent, worker) = self
            .placement
            .lock()
            .expect(LOCK_NOT_POISONED)
            .clone()
            .unzip();
        let stages = [
            TurnStage::Opening,
            TurnStage::Waiting,
            TurnStage::Answering,
            TurnStage::Closing,
            TurnStage::Queued,
        ];
        let RunningTurnDetails {
            turn,
            key,
            deployment,
            stream,
            prompt_tokens,
            started_ms,
        } = self.details.clone();
        RunningTurnView {
            turn,
            key,
            deployment,
            stream,
            agent,
            worker,
            state: stages[usize::from(self.stage.load(Relaxed))],
            prompt_tokens,
            tokens: self.answer_tokens.load(Relaxed),
            moves: self.moves.load(Relaxed),
            started_ms,
        }
    }
}

/// All running turns, and those that have ended recently. `limits.turns` limits the former.
#[derive(Debug, Clone, Default)]
pub struct RunningTurnRegistry(Arc<TurnRegistryShared>);

#[derive(Debug, Default)]
struct TurnRegistryShared {
    running: Mutex<HashMap<TurnId, Arc<RunningTurnEntry>>>,
    ended: RecentTraces,
}

impl TurnRegistryShared {
    fn running(&self) -> MutexGuard<'_, HashMap<TurnId, Arc<RunningTurnEntry>>> {
        self.running.lock().expect(LOCK_NOT_POISONED)
    }
}

/// Keeps a turn in the registry until it is dropped.
#[derive(Debug)]
pub struct RunningTurnHandle {
    entry: Arc<RunningTurnEntry>,
    registry: RunningTurnRegistry,
}

impl std::ops::Deref for RunningTurnHandle {
    type Target = RunningTurnEntry;
    fn deref(&self) -> &RunningTurnEntry {
        &self.entry
    }
}

impl RunningTurnRegistry {
    /// Adds a turn to the registry.
    pub fn register(&self, details: RunningTurnDetails) -> RunningTurnHandle {
        let turn = details.turn;
        let entry = Arc::new(RunningTurnEntry {
            details,
            stage: AtomicU8::new(TurnStage::Opening as u8),
            answer_tokens: AtomicU32::new(0),
            moves: AtomicU32::new(0),
            placement: Mutex::new(None),
            trace_builder: Mutex::default(),
        });
        self.0.running().insert(turn, entry.clone());
        RunningTurnHandle {
            entry,
            registry: self.clone(),
        }
    }

    /// Creates an entry that is not in the registry, for a request that only reads the answer of a registered turn.
    pub fn unregistered(details: RunningTurnDetails) -> RunningTurnHandle {
        RunningTurnRegistry::default().register(details)
    }

    /// Keeps the reason why a request was refused before it became a turn.
    pub fn record_refusal(
        &self,
        turn: TurnId,
        key: &ApiKeyId,
        model: &str,
        at_ms: u64,
        code: &str,
        reason: &str,
    ) {
        let mut trace_builder = RequestTraceBuilder::default();
        trace_builder.push(
            at_ms,
            TraceEventKind::Refused {
                code: code.to_owned(),
                reason: trace::shorten_reason(reason),
            },
        );
        let started_ms = wall_ms().saturating_sub(at_ms);
        self.0.ended.push(trace_builder.to_trace(
            turn,
            key.clone(),
            trace::shorten_reason(model),
            started_ms,
            false,
        ));
    }

    /// Returns what happened to a request on this controller.
    pub fn explain(&self, turn: TurnId) -> Option<RequestTrace> {
        let running = self.0.running().get(&turn).cloned();
        running
            .map(|entry| entry.to_trace(true))
            .or_else(|| self.0.ended.find(turn))
    }

    /// Returns the running turns, oldest first.
    pub fn snapshot(&self) -> Vec<RunningTurnView> {
        let entries: Vec<_> = self.0.running().values().cloned().collect();
        let mut running: Vec<_> = entries.iter().map(|entry| entry.to_view()).collect();
        running.sort_by_key(|running| (running.started_ms, running.turn));
        running
    }
}

impl Drop for RunningTurnHandle {
    fn drop(&mut self) {
        if self.is_current() {
            self.registry.0.running().remove(&self.entry.details.turn);
        }
        self.registry.0.ended.push(self.entry.to_trace(false));
    }
}

impl RunningTurnHandle {
    /// Whether this is still the turn's entry. It is not if a later request has resumed the turn on
    /// this controller.
    pub fn is_current(&self) -> bool {
        let running = self.registry.0.running();
        running
            .get(&self.entry.details.turn)
            .is_some_and(|entry| Arc::ptr_eq(entry, &self.entry))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn details(turn: u128, started_ms: u64) -> RunningTurnDetails {
        RunningTurnDetails {
            turn: TurnId(turn),
            key: ApiKeyId::new("k").unwrap(),
            deployment: DeploymentId::new("m").unwrap(),
            stream: true,
            prompt_tokens: 3,
            started_ms,
        }
    }

    #[test]
    fn a_turn_is_listed_while_it_runs_and_explained_afterwards() {
        let list = RunningTurnRegistry::default();
        let late = list.register(details(1, 20));
        let early = list.register(details(2, 10));
        early.record_placement(
            0,
            &NodeId::new("a1").unwrap(),
            &WorkerId::new("m.0").unwrap(),
            None,
        );
        early.set_stage(TurnStage::Answering);
        early.set_answer_tokens(5);
        let running = list.snapshot();
        assert_eq!(running.iter().map(|r| r.turn.0).collect::<Vec<_>>(), [2, 1]);
        assert_eq!(
            (running[0].state, running[0].tokens),
            (TurnStage::Answering, 5)
        );
        assert_eq!(running[0].worker.as_ref().unwrap().as_str(), "m.0");
        assert_eq!(
            (running[1].state, &running[1].agent),
            (TurnStage::Opening, &None)
        );
        let resumed = list.register(details(1, 20));
        assert!(resumed.is_current() && !late.is_current());
        drop(late);
        assert_eq!(list.snapshot().len(), 2, "the resumed turn stays");
        early.record_worker_loss(0, &WorkerId::new("m.0").unwrap(), "it died");
        assert_eq!(list.snapshot()[0].moves, 1);
        assert!(list.explain(TurnId(2)).unwrap().running);
        drop((resumed, early));
        assert!(list.snapshot().is_empty());
        let trace = list.explain(TurnId(2)).unwrap();
        assert!(
            !trace.running && matches!(trace.events[1].what, TraceEventKind::Lost { .. }),
            "{trace:?}"
        );
        assert!(list.explain(TurnId(3)).is_none());
        list.record_refusal(
            TurnId(3),
            &ApiKeyId::new("k").unwrap(),
            "gpt",
            4,
            "replicas_full",
            "all are full",
        );
        assert!(matches!(
            list.explain(TurnId(3)).unwrap().events[0].what,
            TraceEventKind::Refused { .. }
        ));
    }
}
