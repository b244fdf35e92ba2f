//! Writes times for the dialects that want them as text.

/// Unix seconds as in `2026-12-24T18:00:00Z`.
pub fn rfc3339(seconds: u64) -> String {
    let time = i64::try_from(seconds)
        .ok()
        .and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
    time.unwrap_or_default().to_string()
}
