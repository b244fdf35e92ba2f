//! Reads the body of a request, with limits for its size and time, and parses it.

mod unread;

use std::time::Duration;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Body as _;
use izar_common::id::TenantId;
use izar_config::limits::Limits;
use izar_inference::aside::at_length;
use izar_inference::error::Error;
use izar_inference::memory::{BODY_COPIES, Charge, charged};
use izar_inference::shares::Pool;
use serde::de::DeserializeOwned;
use serde_ignored::Path;
use tokio::time::Instant;

use crate::surrogate;
pub use unread::Unread;

/// Initial capacity for a body of several pieces, whatever length its head announces.
const FIRST_BYTES: usize = 16 << 10;
/// After this much, a body gets room for all that its head announces.
const TRUSTED_BYTES: usize = 1 << 20;
/// For this long, the lowest transfer rate does not apply. Most bodies arrive together with their
/// heads.
const FIRST: Duration = Duration::from_secs(5);
/// How much of a body is read without a pause. Copying it into new pages takes about 0.2 ms.
const STRIDE_BYTES: usize = 128 << 10;

/// The pool that paces a large body, and the tenant that sends it.
pub type Pace<'a> = Option<(&'a Pool, &'a TenantId)>;

/// Reads a whole body. Its memory stays charged for as long as any of its bytes are kept.
pub async fn read(
    body: &mut Body,
    limits: &Limits,
    mut charge: Charge,
    pace: Pace<'_>,
) -> Result<Bytes, Error> {
    check_announced(body, limits)?;
    let bytes = collect(body, limits, &mut charge, pace).await?;
    Ok(charged(bytes, charge))
}

/// If the head already announces too many bytes, none of them is read.
fn check_announced(body: &Body, limits: &Limits) -> Result<(), Error> {
    let limit = limits.body_bytes;
    if body.size_hint().lower() > limit as u64 {
        return Err(Error::LargeBody { limit });
    }
    Ok(())
}

fn cut_off() -> Error {
    Error::Invalid {
        field: None,
        message: "the connection closed before the end of the body".into(),
    }
}

/// How long a body may have taken when this many bytes have arrived.
fn allowed(bytes: usize, limits: &Limits) -> Duration {
    let rate = Duration::from_millis(bytes as u64 * 1000 / limits.body_bytes_per_s.max(1));
    limits.body().min(FIRST + rate)
}

async fn collect(
    body: &mut Body,
    limits: &Limits,
    charge: &mut Charge,
    pace: Pace<'_>,
) -> Result<Bytes, Error> {
    let limit = limits.body_bytes;
    let (mut first, mut all) = (Bytes::new(), BytesMut::new());
    let mut began = Instant::now();
    loop {
        let bytes = first.len() + all.len();
        let allowed = allowed(bytes, limits);
        let Ok(frame) = tokio::time::timeout_at(began + allowed, body.frame()).await else {
            return Err(Error::SlowBody {
                bytes,
                after_ms: allowed.as_millis() as u64,
            });
        };
        let Some(frame) = frame else { break };
        let frame = frame.map_err(|_| cut_off())?;
        let Ok(data) = frame.into_data() else {
            continue;
        };
        if bytes + data.len() > limit {
            return Err(Error::LargeBody { limit });
        }
        charge.grow(BODY_COPIES * data.len())?;
        // Most bodies arrive in one piece, which is used without copying it.
        if all.is_empty() && first.is_empty() {
            first = data;
            continue;
        }
        if all.is_empty() {
            all.reserve(FIRST_BYTES);
            all.extend_from_slice(&std::mem::take(&mut first));
        }
        // Doubling would leave as much again with the allocator. Pages take no memory until they are written.
        if all.len() >= TRUSTED_BYTES {
            all.reserve(data.len() + body.size_hint().lower() as usize);
        }
        all.extend_from_slice(&data);

        if let Some((pool, tenant)) =
            pace.filter(|_| all.len() / STRIDE_BYTES > bytes / STRIDE_BYTES)
        {
            let paused = Instant::now();
            pool.pace(tenant).await?;
            // The pause does not count against the client.
            began += paused.elapsed();
        }
    }
    Ok(if all.is_empty() { first } else { all.freeze() })
}

/// Parses a body in one pass. An error names the field.
pub fn parse<T: DeserializeOwned + Send>(body: &[u8]) -> Result<T, Error> {
    at_length(body.len(), || {
        parse_with(body, |json| serde_path_to_error::deserialize(json))
    })
}

/// Like [`parse`], and calls `unread` with the path of every field that `T` does not have.
pub fn parse_noting<T: DeserializeOwned>(
    body: &[u8],
    mut unread: &mut dyn FnMut(Path<'_>),
) -> Result<T, Error> {
    parse_with(body, |json| {
        serde_path_to_error::deserialize(serde_ignored::Deserializer::new(json, &mut unread))
    })
}

type Json<'a> = serde_json::Deserializer<serde_json::de::SliceRead<'a>>;
type Mistake = serde_path_to_error::Error<serde_json::Error>;

fn parse_with<T>(
    body: &[u8],
    read: impl FnOnce(&mut Json<'_>) -> Result<T, Mistake>,
) -> Result<T, Error> {
    // serde would accept an array and assign its elements to the fields of `T` in order.
    if body.trim_ascii_start().first() == Some(&b'[') {
        return Err(not_json(
            "the body is not the expected object: it is an array",
        ));
    }
    let mut json = serde_json::Deserializer::from_slice(body);
    let value = read(&mut json).map_err(|mistake| explain(body, mistake))?;
    json.end()
        .map_err(|_| not_json("the body has more text after its JSON object"))?;
    Ok(value)
}

/// Says where the mistake in a body is.
fn explain(body: &[u8], error: Mistake) -> Error {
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
            not_json(&format!("the body is not the expected object: {cause}"))
        }
        _ => match surrogate::find(body, &cause) {
            Some(half) if path != "." => Error::invalid(&path, format!("`{path}`: {half}")),
            Some(half) => not_json(&format!("the body is not valid JSON: {half}")),
            None => not_json(&format!("the body is not valid JSON: {cause}")),
        },
    }
}

fn not_json(message: &str) -> Error {
    Error::Invalid {
        field: None,
        message: message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use izar_inference::memory;
    use izar_inference::shares::Shares;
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
        let error = parse::<Sheet>(body.as_bytes()).unwrap_err();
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
            parse::<Sheet>(br#"{"rows":[{"height":7}]}"#).unwrap().rows[0].height,
            7
        );
    }

    #[tokio::test]
    async fn a_body_over_the_limit_is_refused() {
        let limits = Limits {
            body_bytes: 10,
            ..Limits::default()
        };
        let pieces = |n: usize| {
            let pieces = (0..n).map(|_| Ok::<_, std::io::Error>(Bytes::from_static(b"abc")));
            Body::from_stream(futures_util::stream::iter(pieces))
        };
        let memory = || memory::of(45);
        assert_eq!(
            read(&mut pieces(3), &limits, memory(), None).await.unwrap(),
            "abcabcabc"
        );
        assert_eq!(
            read(&mut pieces(4), &limits, memory::plenty(), None)
                .await
                .unwrap_err(),
            Error::LargeBody { limit: 10 }
        );
        assert_eq!(
            read(&mut Body::empty(), &limits, memory(), None)
                .await
                .unwrap(),
            ""
        );
        let charge = memory();
        let (more, yet_more) = (charge.another(), charge.another());
        let held = read(&mut pieces(3), &limits, charge, None).await.unwrap();
        let slice = held.slice(3..4);
        drop(held);
        assert_eq!(
            read(&mut pieces(1), &limits, more, None).await.unwrap_err(),
            Error::MemoryShare,
            "a part of the first body is still in memory"
        );
        drop(slice);
        assert_eq!(
            read(&mut pieces(1), &limits, yet_more, None).await.unwrap(),
            "abc"
        );
    }

    #[tokio::test]
    async fn a_body_that_never_arrives_is_refused() {
        let never = futures_util::stream::pending::<Result<Bytes, std::io::Error>>();
        let limits = Limits {
            body_ms: 10,
            ..Limits::default()
        };
        let refused = read(
            &mut Body::from_stream(never),
            &limits,
            memory::plenty(),
            None,
        )
        .await;
        assert_eq!(
            refused.unwrap_err(),
            Error::SlowBody {
                bytes: 0,
                after_ms: 10
            }
        );
    }

    #[tokio::test]
    async fn a_large_body_waits_only_for_its_own_tenant() {
        let (pool, limits) = (Shares::new(2).bodies, Limits::default());
        let (busy, other) = (name("busy"), name("other"));
        let send = async |tenant, kib| {
            let pieces = (0..kib).map(|_| Ok::<_, std::io::Error>(vec![0; 1024]));
            let mut body = Body::from_stream(futures_util::stream::iter(pieces));
            let read = read(&mut body, &limits, memory::plenty(), Some((&pool, tenant)));
            read.await.unwrap().len() >> 10
        };
        let place = pool.enter(&busy).await.unwrap();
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
        let limits = Limits {
            body_ms: 30_000,
            body_bytes_per_s: 1000,
            ..Limits::default()
        };
        let allowed = |bytes| allowed(bytes, &limits).as_millis();
        assert_eq!(
            [0, 500, 10_000, 1_000_000].map(allowed),
            [5000, 5500, 15_000, 30_000]
        );
    }
}
