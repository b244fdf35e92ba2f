//! Rewrites a request's path to the canonical one, whichever of DeepSeek's base URLs the client uses. Pure.
//!
//! DeepSeek serves its routes with and without `/v1`, and again below `/beta` and `/anthropic`. Izar has no
//! features that need a beta, so all of them are the routes below `/v1`, also in metrics and the audit trail.

use axum::http::Uri;

const DEEPSEEK_BASE_PATHS: [&str; 2] = ["/beta", "/anthropic"];

/// The first path segments of routes that clients also call without `/v1`.
const UNVERSIONED_ROUTE_SEGMENTS: [&str; 8] = [
    "chat",
    "completions",
    "embeddings",
    "files",
    "messages",
    "models",
    "responses",
    "user",
];

/// Replaces the path of a request with its canonical path, if it has one.
pub fn canonicalize(uri: &mut Uri) {
    if let Some(path) = canonical_path(uri.path()) {
        let query = uri.query().map(|query| format!("?{query}"));
        let canonical = (path + &query.unwrap_or_default()).parse();
        // Parsing fails only if the path has become too long.
        *uri = canonical.unwrap_or_else(|_| uri.clone());
    }
}

fn canonical_path(path: &str) -> Option<String> {
    let below_base = DEEPSEEK_BASE_PATHS
        .iter()
        .find_map(|base| path.strip_prefix(base));
    // Some clients append `/beta` to whatever address they are given.
    let below_base = below_base.or_else(|| path.strip_prefix("/v1/beta"));
    let rest = below_base.map_or(path, |rest| rest.strip_prefix("/v1").unwrap_or(rest));
    let first_segment = rest.strip_prefix('/')?.split('/').next()?;
    UNVERSIONED_ROUTE_SEGMENTS
        .contains(&first_segment)
        .then(|| format!("/v1{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_base_address_leads_to_the_usual_route() {
        let renamed = |path: &str| {
            let mut uri = path.parse().unwrap();
            canonicalize(&mut uri);
            uri.to_string()
        };
        for base in [
            "",
            "/v1",
            "/beta",
            "/beta/v1",
            "/v1/beta",
            "/anthropic",
            "/anthropic/v1",
        ] {
            for route in [
                "/chat/completions",
                "/models/a/b?c=d",
                "/messages/count_tokens",
            ] {
                assert_eq!(renamed(&format!("{base}{route}")), format!("/v1{route}"));
            }
        }
        for other in [
            "/",
            "/beta",
            "/betamodels",
            "/beta/admin/v1/keys",
            "/api/chat",
            "/modelsx",
            "/metrics",
        ] {
            assert_eq!(renamed(other), other);
        }
    }
}
