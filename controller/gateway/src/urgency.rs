//! How urgent a request is: its class and deadline, from its headers or else from its project.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use izar_common::chat::Class;
use izar_inference::error::Error;
use izar_inference::request_context::Urgency;
use izar_state::access::tenants::DEADLINE_LIMIT_MS;
use tokio::time::Instant;

/// The time for the whole answer, in milliseconds, counted from the arrival of the request's head.
const DEADLINE: HeaderName = HeaderName::from_static("x-izar-deadline-ms");
/// `urgent`, `interactive` or `batch`. It cannot be more urgent than the project's class.
const CLASS: HeaderName = HeaderName::from_static("x-izar-class");

/// Reads a request's urgency from its headers. `class` and `deadline_ms` (0: none) are the
/// project's, `at` is when the request arrived.
pub fn read(
    headers: &HeaderMap,
    class: Class,
    deadline_ms: u32,
    at: Instant,
) -> Result<Urgency, Error> {
    let deadline_ms = match headers.get(DEADLINE) {
        None => u64::from(deadline_ms),
        Some(value) => {
            let ms = value
                .to_str()
                .ok()
                .and_then(|text| text.trim().parse::<u64>().ok());
            ms.filter(|ms| (1..=u64::from(DEADLINE_LIMIT_MS)).contains(ms))
                .ok_or_else(|| {
                    let message = format!(
                        "X-Izar-Deadline-Ms: `{}` is not a number of milliseconds from 1 to \
                         {DEADLINE_LIMIT_MS}",
                        shortened(value)
                    );
                    Error::invalid("X-Izar-Deadline-Ms", message)
                })?
        }
    };
    let requested = match headers.get(CLASS) {
        None => class,
        Some(value) => {
            let parsed = shortened(value).trim().parse::<Class>();
            parsed
                .map_err(|error| Error::invalid("X-Izar-Class", format!("X-Izar-Class: {error}")))?
        }
    };
    // More urgent classes come first.
    if requested < class {
        return Err(Error::ClassNotAllowed {
            requested,
            allowed: class,
        });
    }
    let deadline = (deadline_ms > 0).then(|| at + Duration::from_millis(deadline_ms));
    Ok(Urgency {
        class: requested,
        deadline,
    })
}

/// The beginning of a header's value, for error messages.
fn shortened(value: &HeaderValue) -> String {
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
        class: Class,
        deadline_ms: u32,
    ) -> Result<(Class, u64), Error> {
        let headers = pairs
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()));
        let at = Instant::now();
        let urgency = read(&headers.collect(), class, deadline_ms, at)?;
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
            check(&[], Class::Interactive, 0),
            Ok((Class::Interactive, 0))
        );
        assert_eq!(check(&[], Class::Batch, 700), Ok((Class::Batch, 700)));
    }

    #[test]
    fn a_request_may_be_less_urgent_than_its_project_but_not_more() {
        let class = |header, allowed| check(&[("x-izar-class", header)], allowed, 0);
        assert_eq!(class("batch", Class::Interactive), Ok((Class::Batch, 0)));
        assert_eq!(
            class("interactive", Class::Urgent),
            Ok((Class::Interactive, 0))
        );
        assert_eq!(class("urgent", Class::Urgent), Ok((Class::Urgent, 0)));
        let refused = class("urgent", Class::Interactive).unwrap_err();
        assert_eq!(refused.row().status, 403);
        assert!(refused.to_string().contains("interactive"), "{refused}");
        let unknown = class("Fast", Class::Urgent).unwrap_err();
        assert_eq!(
            (unknown.row().status, unknown.field()),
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
            read(&HeaderMap::new(), class, deadline_ms, Instant::now())
                .unwrap()
                .is_over_after(second)
        };
        assert!(
            over(Class::Interactive, 900)
                && !over(Class::Interactive, 60_000)
                && !over(Class::Batch, 0)
        );
        assert!(over(Class::Urgent, 0));
    }

    #[test]
    fn a_deadline_is_a_positive_whole_number_of_milliseconds() {
        let deadline = |header| check(&[("x-izar-deadline-ms", header)], Class::Interactive, 5000);
        assert_eq!(deadline("1"), Ok((Class::Interactive, 1)));
        assert_eq!(deadline(" 250 "), Ok((Class::Interactive, 250)));
        assert_eq!(
            deadline("86400000"),
            Ok((Class::Interactive, u64::from(DEADLINE_LIMIT_MS)))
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
                (error.row().status, error.field()),
                (400, Some("X-Izar-Deadline-Ms")),
                "{bad}"
            );
            assert!(error.to_string().contains("1 to 86400000"), "{error}");
        }
    }
}
