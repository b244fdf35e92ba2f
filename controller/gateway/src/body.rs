//! Reads the body of a request, with limits for its size and time, and parses it.

mod streaming;

use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use izar_common::id::TenantId;
use izar_config::limits::ApiLimits;
use izar_inference::error::Error;
use izar_inference::memory::{BODY_COPIES_IN_MEMORY, MemoryReservation, attach_reservation};
use izar_inference::offload::offload_if_large;
use izar_inference::pools::FairSharePool;
use serde::de::DeserializeOwned;
use serde_ignored::Path;
use tokio::time::Instant;

use crate::surrogate;
pub use streaming::StreamingRequestBody;

/// Initial capacity for a body of several chunks, whatever length its head announces.
const INITIAL_BODY_BUFFER_BYTES: usize = 16 << 10;
/// Once this much has arrived, the buffer grows to the whole length that the head announces.
const BODY_PREALLOCATION_THRESHOLD_BYTES: usize = 1 << 20;
/// The minimum transfer rate does not apply for this long. Most bodies arrive together with their heads.
const BODY_MIN_TRANSFER_RATE_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How much of a body is read before it is throttled again. Copying it into new pages takes about 0.2 ms.
const BODY_BYTES_BETWEEN_THROTTLES: usize = 128 << 10;

/// The pool that throttles a large body, and the tenant that sends it.
pub type BodyThrottlePool<'a> = Option<(&'a FairSharePool, &'a TenantId)>;

/// Reads a whole body. Its memory stays reserved for as long as any of its bytes are kept.
pub async fn read_all(
    body: &mut Body,
    limits: &ApiLimits,
    mut reservation: MemoryReservation,
    throttle: BodyThrottlePool<'_>,
) -> Result<Bytes, Error> {
    check_announced_length(body, limits)?;
    let bytes = collect_frames(body, limits, &mut reservation, throttle).await?;
    Ok(attach_reservation(bytes, reservation))
}

/// Refuses a body whose head already announces too many bytes, so that none of them is read.
fn check_announced_length(body: &Body, limits: &ApiLimits) -> Result<(), Error> {
    let limit = limits.body_bytes;
    if body.size_hint().lower() > limit as u64 {
        return Err(Error::BodyTooLarge { limit });
    }
    Ok(())
}

fn truncated_body_error() -> Error {
    Error::Invalid {
        field: None,
        message: "the connection closed before the end of the body".into(),
    }
}

/// How long a body may have taken when this many bytes have arrived.
fn time_allowed_for(bytes: usize, limits: &ApiLimits) -> Duration {
    let transfer_time = Duration::from_millis(bytes as u64 * 1000 / limits.body_bytes_per_s.max(1));
    limits
        .body_timeout()
        .min(BODY_MIN_TRANSFER_RATE_GRACE_PERIOD + transfer_time)
}

async fn collect_frames(
    body: &mut Body,
    limits: &ApiLimits,
    reservation: &mut MemoryReservation,
    throttle: BodyThrottlePool<'_>,
) -> Result<Bytes, Error> {
    let limit = limits.body_bytes;
    let mut first_chunk = Bytes::new();
    let mut buffer = BytesMut::new();
    let mut started_at = Instant::now();
    loop {
        let received_bytes = first_chunk.len() + buffer.len();
        let time_allowed = time_allowed_for(received_bytes, limits);
        let Ok(frame) = tokio::time::timeout_at(started_at + time_allowed, body.frame()).await
        else {
            return Err(Error::BodyTooSlow {
                bytes: received_bytes,
                after_ms: time_allowed.as_millis() as u64,
            });
        };
        let Some(frame) = frame else { break };
        let frame = frame.map_err(|_| truncated_body_error())?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        if received_bytes + data.len() > limit {
            return Err(Error::BodyTooLarge { limit });
        }
        reservation.grow(BODY_COPIES_IN_MEMORY * data.len())?;
        // Most bodies arrive in one chunk, which is used without copying it.
        if buffer.is_empty() && first_chunk.is_empty() {
            first_chunk = data;
            continue;
        }
        if buffer.is_empty() {
            buffer.reserve(INITIAL_BODY_BUFFER_BYTES);
            buffer.extend_from_slice(&std::mem::take(&mut first_chunk));
        }
        // Growing by doubling would leave as much memory again with the allocator. Pages take no memory until they are
        // written.
        if buffer.len() >= BODY_PREALLOCATION_THRESHOLD_BYTES {
            buffer.reserve(data.len() + body.size_hint().lower() as usize);
        }
        buffer.extend_from_slice(&data);

        if let Some((pool, tenant)) = throttle.filter(|_| {
            buffer.len() / BODY_BYTES_BETWEEN_THROTTLES
                > received_bytes / BODY_BYTES_BETWEEN_THROTTLES
        }) {
            let paused_at = Instant::now();
            pool.throttle(tenant).await?;
            // The pause does not count against the client.
            started_at += paused_at.elapsed();
        }
    }
    Ok(if buffer.is_empty() {
        first_chunk
    } else {
        buffer.freeze()
    })
}

/// Parses a body in one pass. An error names the field.
pub fn parse_json<T: DeserializeOwned + Send>(body: &[u8]) -> Result<T, Error> {
    offload_if_large(body.len(), || {
        parse_json_with(body, |json| serde_path_to_error::deserialize(json))
    })
}

/// Like [`parse_json`], and calls `on_unknown_field` with the path of every field that `T` does not have.
pub fn parse_json_noting_unknown<T: DeserializeOwned>(
    body: &[u8],
    mut on_unknown_field: &mut dyn FnMut(Path<'_>),
) -> Result<T, Error> {
    parse_json_with(body, |json| {
        serde_path_to_error::deserialize(serde_ignored::Deserializer::new(
            json,
            &mut on_unknown_field,
        ))
    })
}

type JsonDeserializer<'a> = serde_json::Deserializer<serde_json::de::SliceRead<'a>>;
type JsonErrorWithPath = serde_path_to_error::Error<serde_json::Error>;

fn parse_json_with<T>(
    body: &[u8],
    deserialize: impl FnOnce(&mut JsonDeserializer<'_>) -> Result<T, JsonErrorWithPath>,
) -> Result<T, Error> {
    // serde would accept an array and assign its elements to the fields of `T` in order.
    if body.trim_ascii_start().first() == Some(&b'[') {
        return Err(invalid_body_error(
            "the body is not the expected object: it is an array",
        ));
    }
    let mut json = serde_json::Deserializer::from_slice(body);
    let value = deserialize(&mut json).map_err(|error| explain_json_error(body, error))?;
    json.end()
        .map_err(|_| invalid_body_error("the body has more text after its JSON object"))?;
    Ok(value)
}

/// Converts a parser's error into one that tells the client where the mistake in its body is.
fn explain_json_error(body: &[u8], error: JsonErrorWithPath) -> Error {
    let path = error.path().to_string();
    let cause = error.into_inner();
    match cause.classify() {
        serde_json::error::Category::Data if path != "." => {
            let cause = cause
                .to_string()
                .replace("expected f64", "expected a number");
            Error::invalid(&path, format!("`{path}`: {cause}"))
        }
        serde_json::error::Category::Data => {
            invalid_body_error(&format!("the body is not the expected object: {cause}"))
        }
        _ => match surrogate::find_lone(body, &cause) {
            Some(half) if path != "." => Error::invalid(&path, format!("`{path}`: {half}")),
            Some(half) => invalid_body_error(&format!("the body is not valid JSON: {half}")),
            None => invalid_body_error(&format!("the body is not valid JSON: {cause}")),
        },
    }
}

fn invalid_body_error(message: &str) -> Error {
    Error::Invalid {
        field: None,
        message: message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use izar_inference::memory;
    use izar_inference::pools::ResourcePools;
    use izar_state::fixture::name;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize)]
    struct Sheet {
        rows: Vec<Row>,
    }
    #[derive(Debug, Deserialize)]
    struct Row {
        height: u8,
    }

    fn check(body: &str, field: Option<&str>, words: &str) {
        let error = parse_json::<Sheet>(body.as_bytes()).unwrap_err();
        assert_eq!(error.field(), field, "{error}");
        assert!(error.to_string().contains(words), "{error}");
    }

    #[test]
    fn an_error_names_the_path_of_the_mistake() {
        check(
            r#"{"rows":[{"height":1},{"height":"x"}]}"#,
            Some("rows[1].height"),
            "invalid type",
        );
        check(
            r#"{"rows":[{"height":300}]}"#,
            Some("rows[0].height"),
            "300",
        );
        check(r#"{"rows":[{"height":1}"#, None, "not valid JSON");
        check("", None, "not valid JSON");
        check("[]", None, "not the expected object");
        check(r#"{"rows":[]} tail"#, None, "more text");
        assert_eq!(
            parse_json::<Sheet>(br#"{"rows":[{"height":7}]}"#)
                .unwrap()
                .rows[0]
                .height,
            7
        );
    }

    #[tokio::test]
    async fn a_body_over_the_limit_is_refused() {
        let limits = ApiLimits {
            body_bytes: 10,
            ..ApiLimits::default()
        };
        let pieces = |n: usize| {
            let pieces = (0..n).map(|_| Ok::<_, std::io::Error>(Bytes::from_static(b"abc")));
            Body::from_stream(futures_util::stream::iter(pieces))
        };
        let memory = || memory::test_reservation(30);
        assert_eq!(
            read_all(&mut pieces(3), &limits, memory(), None)
                .await
                .unwrap(),
            "abcabcabc"
        );
        assert_eq!(
            read_all(
                &mut pieces(4),
                &limits,
                memory::large_test_reservation(),
                None
            )
            .await
            .unwrap_err(),
            Error::BodyTooLarge { limit: 10 }
        );
        assert_eq!(
            read_all(&mut Body::empty(), &limits, memory(), None)
                .await
                .unwrap(),
            ""
        );
        let reservation = memory();
        let more = reservation.new_for_same_key();
        let yet_more = reservation.new_for_same_key();
        let held = read_all(&mut pieces(3), &limits, reservation, None)
            .await
            .unwrap();
        let slice = held.slice(3..4);
        drop(held);
        assert_eq!(
            read_all(&mut pieces(1), &limits, more, None)
                .await
                .unwrap_err(),
            Error::MemoryShareExhausted,
            "a part of the first body is still in memory"
        );
        drop(slice);
        assert_eq!(
            read_all(&mut pieces(1), &limits, yet_more, None)
                .await
                .unwrap(),
            "abc"
        );
    }

    #[tokio::test]
    async fn a_body_that_never_arrives_is_refused() {
        let never = futures_util::stream::pending::<Result<Bytes, std::io::Error>>();
        let limits = ApiLimits {
            body_ms: 10,
            ..ApiLimits::default()
        };
        let refused = read_all(
            &mut Body::from_stream(never),
            &limits,
            memory::large_test_reservation(),
            None,
        )
        .await;
        assert_eq!(
            refused.unwrap_err(),
            Error::BodyTooSlow {
                bytes: 0,
                after_ms: 10
            }
        );
    }

    #[tokio::test]
    async fn a_large_body_waits_only_for_its_own_tenant() {
        let pool = ResourcePools::new(2).body_reads;
        let limits = ApiLimits::default();
        let busy = name("busy");
        let other = name("other");
        let send = async |tenant, kib| {
            let pieces = (0..kib).map(|_| Ok::<_, std::io::Error>(vec![0; 1024]));
            let mut body = Body::from_stream(futures_util::stream::iter(pieces));
            let read = read_all(
                &mut body,
                &limits,
                memory::large_test_reservation(),
                Some((&pool, tenant)),
            );
            read.await.unwrap().len() >> 10
        };
        let place = pool.acquire(&busy).await.unwrap();
        let mut waiting = std::pin::pin!(send(&busy, 129));
        tokio::select! {
            _ = &mut waiting => panic!("the body was read without a place"),
            read = async { (send(&busy, 127).await, send(&other, 1000).await) } => assert_eq!(read, (127, 1000)),
        }
        drop(place);
        assert_eq!(waiting.await, 129);
    }

    #[test]
    fn the_time_for_a_body_depends_on_how_much_has_arrived() {
        let limits = ApiLimits {
            body_ms: 30_000,
            body_bytes_per_s: 1000,
            ..ApiLimits::default()
        };
        let allowed = |bytes| time_allowed_for(bytes, &limits).as_millis();
        assert_eq!(
            [0, 500, 10_000, 1_000_000].map(allowed),
            [5000, 5500, 15_000, 30_000]
        );
    }
}
