//! What happened to each request on this controller, for `izar explain`: while it runs, and for
//! some time afterwards.
//!
//! This is soft state of limited size, and contains no text of prompts or answers. Whatever must be
//! provable later is in the replicated record.

use std::collections::VecDeque;
use std::sync::Mutex;

use izar_admin_types::trace::{EVENTS, Event, EventKind, Trace};
use izar_common::draft::Drafted;
use izar_common::id::{KeyId, TurnId};

/// How many finished or refused requests can still be explained: half a minute under full load,
/// days in a quiet office. The oldest is dropped first.
pub const ENDED: usize = 10_000;

/// How much of a reason is kept, in bytes. Our own reasons are single sentences.
const REASON_BYTES: usize = 400;

/// The events of a running request.
#[derive(Debug, Default)]
pub struct Events {
    list: Vec<Event>,
    more: u32,
    pub omitted: Vec<String>,
    pub drafted: Drafted,
}

impl Events {
    pub fn push(&mut self, at_ms: u64, what: EventKind) {
        // The end is always kept, because it matters most.
        if self.list.len() < EVENTS
            || matches!(what, EventKind::Ended { .. } | EventKind::Refused { .. })
        {
            self.list.push(Event { at_ms, what });
        } else {
            self.more += 1;
        }
    }

    pub fn trace(
        &self,
        turn: TurnId,
        key: KeyId,
        model: String,
        started_ms: u64,
        running: bool,
    ) -> Trace {
        Trace {
            turn,
            key,
            model,
            started_ms,
            running,
            events: self.list.clone(),
            more: self.more,
            omitted: self.omitted.clone(),
            drafted: self.drafted.any(),
        }
    }
}

/// Shortens a reason so that it can be kept.
pub fn reason(text: &str) -> String {
    // A secret that begins in the part that is kept ends within this one.
    let text = izar_common::key_text::redact(&text[..text.floor_char_boundary(4 * REASON_BYTES)]);
    // A character has at most 4 bytes.
    text.chars().take(REASON_BYTES / 4).collect()
}

/// The requests that have ended recently.
#[derive(Debug, Default)]
pub struct Recent(Mutex<VecDeque<Trace>>);

impl Recent {
    pub fn push(&self, trace: Trace) {
        let mut ended = self
            .0
            .lock()
            .expect("no code panics while it holds this lock");
        if ended.len() == ENDED {
            ended.pop_front();
        }
        ended.push_back(trace);
    }

    /// Finds a request. If it ran here more than once, returns the latest run.
    pub fn find(&self, turn: TurnId) -> Option<Trace> {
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

    fn trace(turn: u128) -> Trace {
        Events::default().trace(TurnId(turn), "k".parse().unwrap(), "m".into(), 5, false)
    }

    #[test]
    fn the_oldest_trace_is_dropped_and_the_latest_run_of_a_request_is_found() {
        let ended = Recent::default();
        (0..=ENDED as u128).for_each(|turn| ended.push(trace(turn)));
        assert!(ended.find(TurnId(0)).is_none() && ended.find(TurnId(1)).is_some());
        ended.push(Trace {
            started_ms: 9,
            ..trace(7)
        });
        assert_eq!(ended.find(TurnId(7)).unwrap().started_ms, 9);
    }

    #[test]
    fn the_number_of_events_is_limited_but_the_end_is_always_kept() {
        let mut events = Events::default();
        (0..100).for_each(|at_ms| events.push(at_ms, EventKind::FirstToken));
        events.push(
            100,
            EventKind::Ended {
                outcome: "finished".into(),
                tokens: 3,
            },
        );
        let trace = events.trace(TurnId(1), "k".parse().unwrap(), "m".into(), 0, false);
        assert_eq!((trace.events.len(), trace.more), (EVENTS + 1, 36));
        assert!(matches!(
            trace.events.last().unwrap().what,
            EventKind::Ended { tokens: 3, .. }
        ));
    }

    #[test]
    fn an_event_is_flat_json() {
        let event = Event {
            at_ms: 4,
            what: EventKind::Lost {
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
        assert_eq!(serde_json::from_value::<Event>(json).unwrap(), event);
    }
}
