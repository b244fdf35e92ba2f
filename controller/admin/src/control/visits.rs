//! Records calls of `/admin/v1` that leave no act: those that are refused at the door, and whatever else
//! a key reads or fails to change. They are recorded like calls of the API, within the same limits.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::extract::MatchedPath;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, Uri};
use izar_common::id::{KeyId, TurnId};
use izar_common::key_text::redact;
use izar_gateway::front;
use izar_state::Key;
use izar_state::audit::Call;

use super::Control;

/// The console repeats its reads every few seconds. Equal ones are recorded once in this time.
const READS_INTERVAL: Duration = Duration::from_secs(60);
/// How many different reads are remembered. Beyond that, some are recorded more often.
const READS_LIMIT: usize = 4_096;

/// A call while it is being answered.
pub(super) struct Visit {
    pub address: IpAddr,
    turn: TurnId,
    method: Method,
    uri: Uri,
    route: Option<MatchedPath>,
    has_act: HasAct,
}

/// Set once the trail has an act of a call.
#[derive(Debug, Clone, Default)]
pub(super) struct HasAct(Arc<AtomicBool>);

/// The reads that were recorded lately.
#[derive(Default)]
pub(super) struct RecentReads(Mutex<Reads>);

#[derive(Default)]
struct Reads {
    since: Option<Instant>,
    seen: HashSet<(Option<KeyId>, IpAddr, String)>,
}

impl Visit {
    /// Also adds a [`HasAct`] to the request.
    pub fn begin(head: &mut Parts) -> Self {
        let ctx = front::context(&head.extensions);
        let has_act = HasAct::default();
        head.extensions.insert(has_act.clone());
        Self {
            address: front::client_address(&ctx).to_canonical(),
            turn: ctx.turn,
            method: head.method.clone(),
            uri: head.uri.clone(),
            route: head.extensions.get().cloned(),
            has_act,
        }
    }

    /// `key` may be a revoked one. A stranger is a caller without any role.
    pub fn end(self, control: &Control, key: Option<&Key>, is_stranger: bool, status: StatusCode) {
        let is_turned_away = is_stranger && !status.is_success() && self.route.is_some();
        if self.has_act.0.load(Relaxed) || !(key.is_some() || is_turned_away) {
            return;
        }
        // The path of a call that failed can hold anything.
        let path = match &self.route {
            _ if status.is_success() => self.uri.path(),
            Some(route) => route.as_str().trim_start_matches("/admin"),
            None => "/(unknown)",
        };
        let call = Call {
            turn: self.turn,
            address: self.address,
            project: key.map(|key| key.project.clone()),
            key: key.map(|key| key.id.clone()),
            request: format!("{:.10} /admin{:.200}", self.method.as_str(), redact(path)),
            status: status.as_u16(),
            code: None,
        };
        let is_read = self.method.is_safe() && status.is_success();
        if !is_read || control.recent_reads.is_new(&call, Instant::now()) {
            control
                .parts
                .audit
                .note(key.map(|key| key.tenant.clone()), call, Default::default());
        }
    }
}

impl HasAct {
    pub fn set(&self) {
        self.0.store(true, Relaxed);
    }
}

impl RecentReads {
    fn is_new(&self, call: &Call, now: Instant) -> bool {
        let mut reads = self.0.lock().expect("no panic while the reads are held");
        if reads
            .since
            .is_none_or(|since| now - since >= READS_INTERVAL)
            || reads.seen.len() >= READS_LIMIT
        {
            reads.since = Some(now);
            reads.seen.clear();
        }
        reads
            .seen
            .insert((call.key.clone(), call.address, call.request.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_read_is_recorded_once_a_minute_for_each_address() {
        let from = |address: u32| Call {
            turn: TurnId(1),
            address: address.to_be_bytes().into(),
            project: None,
            key: None,
            request: "GET /admin/v1/overview".into(),
            status: 200,
            code: None,
        };
        let (reads, now) = (RecentReads::default(), Instant::now());
        assert!(reads.is_new(&from(0), now) && !reads.is_new(&from(0), now));

        let later = now + READS_INTERVAL;
        assert!((0..=READS_LIMIT as u32).all(|address| reads.is_new(&from(address), later)));
        assert_eq!(reads.0.lock().unwrap().seen.len(), 1);
    }
}
