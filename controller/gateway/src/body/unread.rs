//! A body that is too large for memory, which its handler reads piece by piece.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt;
use izar_common::id::TenantId;
use izar_config::limits::Limits;
use izar_inference::budget::Budget;
use izar_inference::error::Error;
use tokio::time::Instant;

use super::{STRIDE_BYTES, allowed, check_announced, cut_off};

/// The longest pause of a client. The lowest rate alone would let one that has sent much stall for an hour.
const SILENCE: Duration = Duration::from_secs(60);

/// The rest of a body, with the limits for its size and time.
pub struct Unread {
    /// Never locked: it only lets handlers hold a reference to their request across an await.
    body: Mutex<Body>,
    limits: Limits,
    budget: Arc<Budget>,
    tenant: TenantId,
    bytes: usize,
    /// Only the time spent waiting for the client counts against it.
    waited: Duration,
    /// What has arrived, but was not asked for yet.
    arrived: Bytes,
}

impl Unread {
    pub(crate) fn new(
        body: Body,
        limits: Limits,
        budget: Arc<Budget>,
        tenant: TenantId,
    ) -> Result<Self, Error> {
        check_announced(&body, &limits)?;
        Ok(Self {
            body: Mutex::new(body),
            limits,
            budget,
            tenant,
            bytes: 0,
            waited: Duration::ZERO,
            arrived: Bytes::new(),
        })
    }

    /// Returns up to `most` bytes, or `None` at the end.
    pub(crate) async fn next(&mut self, most: usize) -> Result<Option<Bytes>, Error> {
        while self.arrived.is_empty() {
            let left = allowed(self.bytes, &self.limits).saturating_sub(self.waited);
            let body = self.body.get_mut().expect("it is never locked");
            let began = Instant::now();
            let frame = tokio::time::timeout(left.min(SILENCE), body.frame()).await;
            self.waited += began.elapsed();
            let frame = frame.map_err(|_| Error::SlowBody {
                bytes: self.bytes,
                after_ms: self.waited.as_millis() as u64,
            })?;
            let Some(frame) = frame else { return Ok(None) };
            self.arrived = frame
                .map_err(|_| cut_off())?
                .into_data()
                .unwrap_or_default();

            let strides = self.bytes / STRIDE_BYTES;
            self.bytes += self.arrived.len();
            let limit = self.limits.body_bytes;
            if self.bytes > limit {
                return Err(Error::LargeBody { limit });
            }
            if self.bytes / STRIDE_BYTES > strides {
                self.budget.shares.bodies.pace(&self.tenant).await?;
            }
        }
        let length = most.min(self.arrived.len());
        Ok(Some(self.arrived.split_to(length)))
    }
}
