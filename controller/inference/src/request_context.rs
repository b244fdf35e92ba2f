//! What is known of a request apart from its content, whether a client sent it or Izar itself.

use std::net::IpAddr;
use std::time::Duration;

use izar_common::chat::PriorityClass;
use izar_common::clock::wall_ms;
use izar_common::id::TurnId;
use izar_scheduler::queue::URGENT_CLASS_ANSWER_TIMEOUT;
use tokio::time::Instant;

use crate::end_user::EndUserNameHash;

/// Where a request comes from, and how urgent it is.
#[derive(Debug, Clone, Copy)]
pub struct RequestContext {
    /// The request's id. It becomes the id of its turn, if the request opens one.
    pub turn_id: TurnId,
    /// When it arrived.
    pub arrived_at: Instant,
    /// The client, or the proxy in front of it. `None` for an internal request.
    pub address: Option<IpAddr>,
    pub metric_labels: RequestMetricLabels,
    pub urgency: RequestUrgency,
    /// Whether the client accepts an answer from the answer cache.
    pub may_use_cache: bool,
    /// Whether a quota that is used up may shorten the answer. Otherwise the request fails, and can be sent again.
    pub accepts_short_answer: bool,
    /// The end user: from the configured header or, once the body is parsed, from its field.
    pub user: Option<EndUserNameHash>,
}

/// The labels of an HTTP route in metrics. They never contain text from a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestMetricLabels {
    pub dialect: &'static str,
    pub route: &'static str,
}

/// How urgent a request is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RequestUrgency {
    pub class: PriorityClass,
    /// When the client needs the whole answer.
    pub deadline: Option<Instant>,
}

impl RequestContext {
    /// A request that no client waits for. The audit trail shows `route` as the endpoint that started it.
    pub fn internal(route: &'static str) -> Self {
        Self {
            turn_id: TurnId::random(wall_ms()),
            arrived_at: Instant::now(),
            address: None,
            metric_labels: RequestMetricLabels {
                dialect: "none",
                route,
            },
            urgency: RequestUrgency {
                class: PriorityClass::Batch,
                deadline: None,
            },
            may_use_cache: false,
            accepts_short_answer: false,
            user: None,
        }
    }

    /// Takes the user that a body names, unless a header has named one. A header wins, because a proxy may have vouched
    /// for it.
    pub fn or_user(self, user: Option<EndUserNameHash>) -> Self {
        Self {
            user: self.user.or(user),
            ..self
        }
    }

    /// Another turn on behalf of the same request.
    pub fn next_turn(&self) -> Self {
        Self {
            turn_id: TurnId::random(wall_ms()),
            arrived_at: Instant::now(),
            ..*self
        }
    }
}

impl RequestUrgency {
    /// Whether a client that waits this long before it retries would get its answer too late.
    pub fn is_too_late_after(&self, wait: Duration) -> bool {
        let misses_deadline = self
            .deadline
            .is_some_and(|deadline| Instant::now() + wait >= deadline);
        misses_deadline
            || (self.class == PriorityClass::Urgent && wait >= URGENT_CLASS_ANSWER_TIMEOUT)
    }
}
