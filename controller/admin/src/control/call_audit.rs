//! Records calls of `/admin/v1` that leave no act in the audit trail: those that fail authentication, and whatever else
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
use izar_common::id::{ApiKeyId, TurnId};
use izar_common::secret_scan::redact;
use izar_gateway::middleware;
use izar_state::ApiKey;
use izar_state::audit::AuditedApiCall;

use super::ControlApi;

/// The console repeats its reads every few seconds. Equal ones are recorded once in this time.
const AUDITED_READ_DEDUP_WINDOW: Duration = Duration::from_secs(60);
/// How many different reads are remembered. Beyond that, some are recorded more often.
const MAX_REMEMBERED_AUDITED_READS: usize = 4_096;

/// A call of `/admin/v1` while it is being handled.
pub(super) struct InFlightAdminCall {
    pub address: IpAddr,
    turn: TurnId,
    method: Method,
    uri: Uri,
    route: Option<MatchedPath>,
    act_recorded: AdminCallAuditedFlag,
}

/// Set once the audit trail has an act of a call, so that the call is not recorded a second time.
#[derive(Debug, Clone, Default)]
pub(super) struct AdminCallAuditedFlag(Arc<AtomicBool>);

/// The reads that were recorded lately, so that equal ones are recorded only once.
#[derive(Default)]
pub(super) struct AuditedReadDeduplicator(Mutex<AuditedReadDedupState>);

#[derive(Default)]
struct AuditedReadDedupState {
    since: Option<Instant>,
    recorded: HashSet<AuditedReadDedupKey>,
}

/// What two reads must share to count as equal.
#[derive(PartialEq, Eq, Hash)]
struct AuditedReadDedupKey {
    key: Option<ApiKeyId>,
    address: IpAddr,
    /// The method and the path.
    request: String,
}

impl InFlightAdminCall {
    /// Also adds an [`AdminCallAuditedFlag`] to the request.
    pub fn begin(head: &mut Parts) -> Self {
        let ctx = middleware::request_context(&head.extensions);
        let act_recorded = AdminCallAuditedFlag::default();
        head.extensions.insert(act_recorded.clone());
        Self {
            address: middleware::client_address(&ctx).to_canonical(),
            turn: ctx.turn_id,
            method: head.method.clone(),
            uri: head.uri.clone(),
            route: head.extensions.get().cloned(),
            act_recorded,
        }
    }

    /// Records the call, unless it has left an act. `key` may be a revoked one.
    pub fn end(
        self,
        control: &ControlApi,
        key: Option<&ApiKey>,
        has_no_role: bool,
        status: StatusCode,
    ) {
        let is_refused = has_no_role && !status.is_success() && self.route.is_some();
        if self.act_recorded.0.load(Relaxed) || !(key.is_some() || is_refused) {
            return;
        }
        // The path of a call that failed can hold anything.
        let path = match &self.route {
            _ if status.is_success() => self.uri.path(),
            Some(route) => route.as_str().trim_start_matches("/admin"),
            None => "/(unknown)",
        };
        let call = AuditedApiCall {
            turn: self.turn,
            address: self.address,
            project: key.map(|key| key.project.clone()),
            key: key.map(|key| key.id.clone()),
            request: format!("{:.10} /admin{:.200}", self.method.as_str(), redact(path)),
            status: status.as_u16(),
            code: None,
        };
        let is_read = self.method.is_safe() && status.is_success();
        if !is_read || control.recent_reads.insert_if_new(&call, Instant::now()) {
            control.deps.audit.queue_call(
                key.map(|key| key.tenant.clone()),
                call,
                Default::default(),
            );
        }
    }
}

impl AdminCallAuditedFlag {
    pub fn set(&self) {
        self.0.store(true, Relaxed);
    }
}

impl AuditedReadDeduplicator {
    fn insert_if_new(&self, call: &AuditedApiCall, now: Instant) -> bool {
        let mut reads = self.0.lock().expect("no panic while the reads are held");
        if reads
            .since
            .is_none_or(|since| now - since >= AUDITED_READ_DEDUP_WINDOW)
            || reads.recorded.len() >= MAX_REMEMBERED_AUDITED_READS
        {
            reads.since = Some(now);
            reads.recorded.clear();
        }
        reads.recorded.insert(AuditedReadDedupKey {
            key: call.key.clone(),
            address: call.address,
            request: call.request.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_read_is_recorded_once_a_minute_for_each_address() {
        let from = |address: u32| AuditedApiCall {
            turn: TurnId(1),
            address: address.to_be_bytes().into(),
            project: None,
            key: None,
            request: "GET /admin/v1/overview".into(),
            status: 200,
            code: None,
        };
        let reads = AuditedReadDeduplicator::default();
        let now = Instant::now();
        assert!(reads.insert_if_new(&from(0), now) && !reads.insert_if_new(&from(0), now));

        let later = now + AUDITED_READ_DEDUP_WINDOW;
        assert!(
            (0..=MAX_REMEMBERED_AUDITED_READS as u32)
                .all(|address| reads.insert_if_new(&from(address), later))
        );
        assert_eq!(reads.0.lock().unwrap().recorded.len(), 1);
    }
}
