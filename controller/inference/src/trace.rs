//! What happened to each request on this controller, for `izar explain`: while it runs, and for
//! some time afterwards.
//!
//! This is soft state of limited size, and contains no text of prompts or answers. Whatever must be
//! provable later is in the replicated record.

use std::collections::VecDeque;
use std::sync::Mutex;

use izar_admin_types::trace::{MAX_REQUEST_TRACE_EVENTS, RequestTrace, TraceEvent, TraceEventKind};
use izar_common::draft::DraftTokenCounts;
use izar_common::id::{ApiKeyId, TurnId};

/// How many finished or refused requests can still be explained: half a minute under full load,
/// days in a quiet office. The oldest is dropped first.
pub const MAX_RECENT_TRACES: usize = 10_000;

/// How much of a reason is kept, in bytes. Our own reasons are single sentences.
const MAX_TRACE_REASON_BYTES: usize = 400;

/// Collects the trace events of a running request.
#[derive(Debug, Default)]
pub struct RequestTraceBuilder {
    events: Vec<TraceEvent>,
    dropped_events: u32,
    pub omissions: Vec<String>,
    pub draft_tokens: DraftTokenCounts,
}

impl RequestTraceBuilder {
    pub fn push(&mut self, at_ms: u64, kind: TraceEventKind) {
        // The end is always kept, because it matters most.
        if self.events.len() < MAX_REQUEST_TRACE_EVENTS
            || matches!(
                kind,
                TraceEventKind::Ended { .. } | TraceEventKind::Refused { .. }
            )
        {
            self.events.push(TraceEvent { at_ms, what: kind });
        } else {
            self.dropped_events += 1;
        }
    }

    pub fn to_trace(
        &self,
        turn: TurnId,
        key: ApiKeyId,
        model: String,
        started_ms: u64,
        running: bool,
    ) -> RequestTrace {
        RequestTrace {
            turn,
            key,
            model,
            started_ms,
            running,
            events: self.events.clone(),
            more: self.dropped_events,
            omitted: self.omissions.clone(),
            drafted: self.draft_tokens.non_zero(),
        }
    }
}

/// Redacts and shortens a reason so that it can be kept.
pub fn shorten_reason(text: &str) -> String {
    // Redacts four times as much as is kept, so that a secret which begins in the kept part is seen whole.
    let text = izar_common::secret_scan::redact(
        &text[..text.floor_char_boundary(4 * MAX_TRACE_REASON_BYTES)],
    );
    // A character has at most 4 bytes.
    text.chars().take(MAX_TRACE_REASON_BYTES / 4).collect()
}

/// The traces of requests that have ended recently.
#[derive(Debug, Default)]
pub struct RecentTraces(Mutex<VecDeque<RequestTrace>>);

impl RecentTraces {
    pub fn push(&self, trace: RequestTrace) {
        let mut ended = self
            .0
            .lock()
            .expect("no code panics while it holds this lock");
        if ended.len() == MAX_RECENT_TRACES {
            ended.pop_front();
        }
        ended.push_back(trace);
    }

    /// Finds a request. If it ran here more than once, returns the latest run.
    pub fn find(&self, turn: TurnId) -> Option<RequestTrace> {
        let ended = self
            .0
            .lock()
            .expect("no code panics while it holds this lock");
        ended.iter().rev().find(|trace| trace.turn == turn).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trace(turn: u128) -> RequestTrace {
        RequestTraceBuilder::default().to_trace(
            TurnId(turn),
            "k".parse().unwrap(),
            "m".into(),
            5,
            false,
        )
    }

    #[test]
    fn the_oldest_trace_is_dropped_and_the_latest_run_of_a_request_is_found() {
        let ended = RecentTraces::default();
        (0..=MAX_RECENT_TRACES as u128).for_each(|turn| ended.push(trace(turn)));
        assert!(ended.find(TurnId(0)).is_none() && ended.find(TurnId(1)).is_some());
        ended.push(RequestTrace {
            started_ms: 9,
            ..trace(7)
        });
        assert_eq!(ended.find(TurnId(7)).unwrap().started_ms, 9);
    }

    #[test]
    fn the_number_of_events_is_limited_but_the_end_is_always_kept() {
        let mut events = RequestTraceBuilder::default();
        (0..100).for_each(|at_ms| events.push(at_ms, TraceEventKind::FirstToken));
        events.push(
            100,
            TraceEventKind::Ended {
                outcome: "finished".into(),
                tokens: 3,
            },
        );
        let trace = events.to_trace(TurnId(1), "k".parse().unwrap(), "m".into(), 0, false);
        assert_eq!(
            (trace.events.len(), trace.more),
            (MAX_REQUEST_TRACE_EVENTS + 1, 36)
        );
        assert!(matches!(
            trace.events.last().unwrap().what,
            TraceEventKind::Ended { tokens: 3, .. }
        ));
    }

    #[test]
    fn an_event_is_flat_json() {
        let event = TraceEvent {
            at_ms: 4,
            what: TraceEventKind::Lost {
                choice: 0,
                worker: "m.0".parse().unwrap(),
                reason: "x".into(),
            },
        };
        let json = serde_json::to_value(&event).unwrap();
        assert_eq!(
            json,
            serde_json::json!({"at_ms": 4, "what": "lost", "choice": 0, "worker": "m.0", "reason": "x"})
        );
        assert_eq!(serde_json::from_value::<TraceEvent>(json).unwrap(), event);
    }
}
