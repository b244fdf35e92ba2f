//! How urgent a request is: its class and deadline, from its headers or else from its project.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use izar_common::chat::PriorityClass;
use izar_inference::error::Error;
use izar_inference::request_context::RequestUrgency;
use izar_state::access::tenants::MAX_REQUEST_DEADLINE_MS;
use tokio::time::Instant;

/// The time for the whole answer, in milliseconds, counted from the arrival of the request's head.
const DEADLINE_HEADER: HeaderName = HeaderName::from_static("x-izar-deadline-ms");
/// `urgent`, `interactive` or `batch`. It cannot be more urgent than the project's class.
const PRIORITY_CLASS_HEADER: HeaderName = HeaderName::from_static("x-izar-class");

/// Reads a request's urgency from its headers. `project_class` and `deadline_ms` (0: none) are the project's defaults.
pub fn from_headers(
    headers: &HeaderMap,
    project_class: PriorityClass,
    deadline_ms: u32,
    arrived_at: Instant,
) -> Result<RequestUrgency, Error> {
    let deadline_ms = match headers.get(DEADLINE_HEADER) {
        None => u64::from(deadline_ms),
        Some(value) => {
            let ms = value
                .to_str()
                .ok()
                .and_then(|text| text.trim().parse::<u64>().ok());
            ms.filter(|ms| (1..=u64::from(MAX_REQUEST_DEADLINE_MS)).contains(ms))
                .ok_or_else(|| {
                    let message = format!(
                        "X-Izar-Deadline-Ms: `{}` is not a number of milliseconds from 1 to \
                         {MAX_REQUEST_DEADLINE_MS}",
                        value_excerpt(value)
                    );
                    Error::invalid("X-Izar-Deadline-Ms", message)
                })?
        }
    };
    let requested = match headers.get(PRIORITY_CLASS_HEADER) {
        None => project_class,
        Some(value) => {
            let parsed = value_excerpt(value).trim().parse::<PriorityClass>();
            parsed
                .map_err(|error| Error::invalid("X-Izar-Class", format!("X-Izar-Class: {error}")))?
        }
    };
    // More urgent classes come first.
    if requested < project_class {
        return Err(Error::ClassNotAllowed {
            requested,
            allowed: project_class,
        });
    }
    let deadline = (deadline_ms > 0).then(|| arrived_at + Duration::from_millis(deadline_ms));
    Ok(RequestUrgency {
        class: requested,
        deadline,
    })
}

/// The beginning of a header's value, for error messages.
fn value_excerpt(value: &HeaderValue) -> String {
    String::from_utf8_lossy(value.as_bytes())
        .chars()
        .take(50)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(
        pairs: &[(&'static str, &str)],
        class: PriorityClass,
        deadline_ms: u32,
    ) -> Result<(PriorityClass, u64), Error> {
        let headers = pairs
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
        let at = Instant::now();
        let urgency = from_headers(&headers.collect(), class, deadline_ms, at)?;
        Ok((
            urgency.class,
            urgency
                .deadline
                .map_or(0, |deadline| (deadline - at).as_millis() as u64),
        ))
    }

    #[test]
    fn a_request_without_headers_has_its_projects_class_and_deadline() {
        assert_eq!(
            check(&[], PriorityClass::Interactive, 0),
            Ok((PriorityClass::Interactive, 0))
        );
        assert_eq!(
            check(&[], PriorityClass::Batch, 700),
            Ok((PriorityClass::Batch, 700))
        );
    }

    #[test]
    fn a_request_may_be_less_urgent_than_its_project_but_not_more() {
        let class = |header, allowed| check(&[("x-izar-class", header)], allowed, 0);
        assert_eq!(
            class("batch", PriorityClass::Interactive),
            Ok((PriorityClass::Batch, 0))
        );
        assert_eq!(
            class("interactive", PriorityClass::Urgent),
            Ok((PriorityClass::Interactive, 0))
        );
        assert_eq!(
            class("urgent", PriorityClass::Urgent),
            Ok((PriorityClass::Urgent, 0))
        );
        let refused = class("urgent", PriorityClass::Interactive).unwrap_err();
        assert_eq!(refused.http_spec().status, 403);
        assert!(refused.to_string().contains("interactive"), "{refused}");
        let unknown = class("Fast", PriorityClass::Urgent).unwrap_err();
        assert_eq!(
            (unknown.http_spec().status, unknown.field()),
            (400, Some("X-Izar-Class"))
        );
        assert!(
            unknown.to_string().contains("urgent, interactive, batch"),
            "{unknown}"
        );
    }

    #[test]
    fn a_retry_after_the_deadline_is_too_late() {
        let second = Duration::from_secs(1);
        let over = |class, deadline_ms| {
            from_headers(&HeaderMap::new(), class, deadline_ms, Instant::now())
                .unwrap()
                .is_too_late_after(second)
        };
        assert!(
            over(PriorityClass::Interactive, 900)
                && !over(PriorityClass::Interactive, 60_000)
                && !over(PriorityClass::Batch, 0)
        );
        assert!(over(PriorityClass::Urgent, 0));
    }

    #[test]
    fn a_deadline_is_a_positive_whole_number_of_milliseconds() {
        let deadline = |header| {
            check(
                &[("x-izar-deadline-ms", header)],
                PriorityClass::Interactive,
                5000,
            )
        };
        assert_eq!(deadline("1"), Ok((PriorityClass::Interactive, 1)));
        assert_eq!(deadline(" 250 "), Ok((PriorityClass::Interactive, 250)));
        assert_eq!(
            deadline("86400000"),
            Ok((
                PriorityClass::Interactive,
                u64::from(MAX_REQUEST_DEADLINE_MS)
            ))
        );
        for bad in [
            "0",
            "-5",
            "",
            "soon",
            "1.5",
            "86400001",
            "1e3",
            "99999999999999999999",
        ] {
            let error = deadline(bad).unwrap_err();
            assert_eq!(
                (error.http_spec().status, error.field()),
                (400, Some("X-Izar-Deadline-Ms")),
                "{bad}"
            );
            assert!(error.to_string().contains("1 to 86400000"), "{error}");
        }
    }
}
