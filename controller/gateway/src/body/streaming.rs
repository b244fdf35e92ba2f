//! A request body that is too large for memory, which its handler reads chunk by chunk.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt;
use izar_common::id::TenantId;
use izar_config::limits::ApiLimits;
use izar_inference::budget::MemoryAndThreadBudget;
use izar_inference::error::Error;
use tokio::time::Instant;

use super::{
    BODY_BYTES_BETWEEN_THROTTLES, check_announced_length, time_allowed_for, truncated_body_error,
};

/// The longest pause of a client. The minimum transfer rate alone would let one that has sent much stall for an hour.
const BODY_READ_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The unread part of a request's body, with the limits for its size and time.
pub struct StreamingRequestBody {
    /// Never locked: it only lets handlers hold a reference to their request across an await.
    body: Mutex<Body>,
    limits: ApiLimits,
    budget: Arc<MemoryAndThreadBudget>,
    tenant: TenantId,
    received_bytes: usize,
    /// Only the time spent waiting for the client counts against it.
    time_waited: Duration,
    /// Bytes that have arrived, but that the handler has not read yet.
    buffered: Bytes,
}

impl StreamingRequestBody {
    pub(crate) fn new(
        body: Body,
        limits: ApiLimits,
        budget: Arc<MemoryAndThreadBudget>,
        tenant: TenantId,
    ) -> Result<Self, Error> {
        check_announced_length(&body, &limits)?;
        Ok(Self {
            body: Mutex::new(body),
            limits,
            budget,
            tenant,
            received_bytes: 0,
            time_waited: Duration::ZERO,
            buffered: Bytes::new(),
        })
    }

    /// Returns up to `max_bytes` bytes, or `None` at the end.
    pub(crate) async fn next_chunk(&mut self, max_bytes: usize) -> Result<Option<Bytes>, Error> {
        while self.buffered.is_empty() {
            let time_left = time_allowed_for(self.received_bytes, &self.limits)
                .saturating_sub(self.time_waited);
            let body = self.body.get_mut().expect("it is never locked");
            let started_at = Instant::now();
            let frame =
                tokio::time::timeout(time_left.min(BODY_READ_IDLE_TIMEOUT), body.frame()).await;
            self.time_waited += started_at.elapsed();
            let frame = frame.map_err(|_| Error::BodyTooSlow {
                bytes: self.received_bytes,
                after_ms: self.time_waited.as_millis() as u64,
            })?;
            let Some(frame) = frame else { return Ok(None) };
            self.buffered = frame
                .map_err(|_| truncated_body_error())?
                .into_data()
                .unwrap_or_default();

            let steps_before = self.received_bytes / BODY_BYTES_BETWEEN_THROTTLES;
            self.received_bytes += self.buffered.len();
            let limit = self.limits.body_bytes;
            if self.received_bytes > limit {
                return Err(Error::BodyTooLarge { limit });
            }
            if self.received_bytes / BODY_BYTES_BETWEEN_THROTTLES > steps_before {
                self.budget.pools.body_reads.throttle(&self.tenant).await?;
            }
        }
        let length = max_bytes.min(self.buffered.len());
        Ok(Some(self.buffered.split_to(length)))
    }
}
