//! The options that set scopes and quotas, the same for keys and projects.

use std::net::IpAddr;

use clap::Args;
use izar_admin_types::routes::RouteView;
use izar_admin_types::{DeploymentList, Policy, calendar};
use izar_client::admin::AdminClient;
use izar_common::clock::wall_ms;
use serde_json::{Value, json};

use crate::names::did_you_mean;
use crate::show;

const MINUTE_MS: u64 = 60_000;

#[derive(Debug, Args)]
#[group(id = "policy")]
#[command(next_help_heading = "Scopes and quotas")]
pub struct AccessPolicyArgs {
    /// Allowed operations, separated by commas (chat, completions, embeddings, models, usage,
    /// files, search, documents, audio, tuning), or `any`
    #[arg(long, value_name = "LIST", value_parser = parse_names)]
    operations: Option<Value>,
    /// Allowed models, aliases or routes, separated by commas, or `any`
    #[arg(long, value_name = "LIST", value_parser = parse_names)]
    models: Option<Value>,
    /// Allowed client addresses or networks, such as 192.0.2.0/24, separated by commas, or `any`
    #[arg(long, value_name = "LIST", value_parser = parse_networks)]
    networks: Option<Value>,
    /// When access ends: after 12h, 90d or 1y, as 2027-06-30 begins in UTC, at 2027-06-30T18:00:00+08:00, or `never`
    #[arg(long, value_name = "TIME", value_parser = parse_expiry)]
    expires: Option<Value>,
    /// Calls per day in the tenant's time zone, or `unlimited` [new key pairs: 100000]
    #[arg(long, value_name = "N", value_parser = parse_limit)]
    calls_per_day: Option<Value>,
    /// Prompt and answer tokens per day, or `unlimited`
    #[arg(long, value_name = "N", value_parser = parse_limit)]
    tokens_per_day: Option<Value>,
    /// Requests per second, or `unlimited` [new key pairs: 200]
    #[arg(long, value_name = "N", value_parser = parse_limit)]
    requests_per_second: Option<Value>,
    /// Requests that may arrive at once after a pause [default: the same as --requests-per-second]
    #[arg(long, value_name = "N")]
    burst: Option<u64>,
    /// Requests running at once on all controllers together, or `unlimited`
    #[arg(long, value_name = "N", value_parser = parse_limit)]
    concurrent_requests: Option<Value>,
}

impl AccessPolicyArgs {
    /// The fields that change, as the admin socket expects them.
    pub fn into_changes(self) -> Value {
        // There is no burst without a rate.
        let lifts_rate = self.requests_per_second == Some(Value::Null);
        let sets_burst = self.burst.is_some() || lifts_rate;
        let fields = [
            ("operations", self.operations),
            ("models", self.models),
            ("networks", self.networks),
            ("expires_ms", self.expires),
            ("calls_per_day", self.calls_per_day),
            ("tokens_per_day", self.tokens_per_day),
            ("requests_per_second", self.requests_per_second),
            ("burst", sets_burst.then(|| json!(self.burst))),
            ("concurrent_requests", self.concurrent_requests),
        ];
        fields
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
            .collect()
    }
}

/// Warns of scopes that allow nothing now. They are accepted: for example, a
/// model may be deployed later.
pub async fn warn_about_scopes(policy: &Policy, holder: &str, admin: &AdminClient) {
    if is_expired(policy) {
        eprintln!("warning: {holder} has already expired");
    }
    let Some(models) = &policy.models else { return };
    let Ok(DeploymentList { deployments, .. }) = admin.get("/v1/deployments?stale=true").await
    else {
        return;
    };
    let routes: Vec<RouteView> = admin.get("/v1/routes?stale=true").await.unwrap_or_default();
    let deployment_names = deployments
        .iter()
        .flat_map(|deployment| deployment.aliases.iter().chain([&deployment.name]));
    let known_names: Vec<_> = deployment_names
        .chain(routes.iter().map(|route| &route.name))
        .collect();
    for model in models.iter().filter(|model| !known_names.contains(model)) {
        let hint = did_you_mean(model.as_str(), known_names.iter().map(|name| name.as_str()));
        eprintln!(
            "warning: {holder} allows {model}, which is not deployed; see izar models list{hint}"
        );
    }
}

/// The sentence that says when something expires, if it does. It shows that `6m` was not six months.
pub fn describe_expiry(subject: &str, expires_ms: Option<u64>) -> String {
    let Some(end_ms) = expires_ms else {
        return String::new();
    };
    let end = show::time(end_ms);
    let left_ms = match end_ms.saturating_sub(wall_ms()) {
        0 => return format!("{subject} expired at {end} UTC.\n"),
        // Round up, because the command itself took some time.
        ms if ms < 60 * MINUTE_MS => ms.next_multiple_of(1000),
        ms => ms.div_ceil(MINUTE_MS).saturating_mul(MINUTE_MS),
    };
    format!(
        "{subject} expires at {end} UTC, in {}.\n",
        show::duration(left_ms)
    )
}

pub fn is_expired(policy: &Policy) -> bool {
    policy.expires_ms.is_some_and(|end_ms| end_ms <= wall_ms())
}

/// A policy in one line; a dash if it allows everything.
pub fn summary(policy: &Policy, tokens_per_month: Option<u64>) -> String {
    fn list<T>(items: &Option<Vec<T>>, format_item: fn(&T) -> String) -> Option<String> {
        Some(
            items
                .as_ref()?
                .iter()
                .map(format_item)
                .collect::<Vec<_>>()
                .join(","),
        )
    }
    let parts = [
        list(&policy.operations, |operation| {
            operation.as_str().to_owned()
        })
        .map(|all| {
            if all.is_empty() {
                "pending approval".to_owned()
            } else {
                all
            }
        }),
        list(&policy.models, ToString::to_string).map(|models| format!("with {models}")),
        list(&policy.networks, ToString::to_string).map(|networks| format!("from {networks}")),
        policy
            .expires_ms
            .map(|ms| format!("until {} UTC", show::time(ms))),
        policy.calls_per_day.map(|n| format!("{n} calls/day")),
        policy.tokens_per_day.map(|n| format!("{n} tokens/day")),
        tokens_per_month.map(|n| format!("{n} tokens/month")),
        policy
            .requests_per_second
            .map(|n| format!("{n} requests/s")),
        policy.burst.map(|n| format!("burst {n}")),
        policy
            .concurrent_requests
            .map(|n| format!("{n} concurrent")),
    ];
    show::or_dash(
        parts
            .into_iter()
            .flatten()
            .reduce(|all, part| format!("{all}; {part}")),
    )
}

/// Reads a list with commas, or `any`.
pub fn parse_names(text: &str) -> Result<Value, String> {
    Ok(parse_list(text, str::to_owned))
}

fn parse_networks(text: &str) -> Result<Value, String> {
    Ok(parse_list(text, |entry| match entry.parse() {
        Ok(IpAddr::V4(_)) => format!("{entry}/32"),
        Ok(IpAddr::V6(_)) => format!("{entry}/128"),
        Err(_) => entry.to_owned(),
    }))
}

fn parse_list(text: &str, parse_entry: fn(&str) -> String) -> Value {
    match text {
        "any" => Value::Null,
        _ => text.split(',').map(str::trim).map(parse_entry).collect(),
    }
}

fn parse_expiry(text: &str) -> Result<Value, &'static str> {
    let years = text
        .strip_suffix('y')
        .and_then(|count| count.parse::<u8>().ok());
    let in_days = years.map(|years| format!("{}d", 365 * u32::from(years)));
    let text = in_days.as_deref().unwrap_or(text);
    match text {
        "never" => Ok(Value::Null),
        _ => calendar::parse_operator_time(text, |ms| wall_ms().checked_add(ms))
            .map(Value::from)
            .ok_or("use 90d (there is no unit for months), 1y, 2027-06-30, a time with its offset such as 2027-06-30T18:00:00+08:00, or `never`"),
    }
}

pub fn parse_limit(text: &str) -> Result<Value, &'static str> {
    match text {
        "unlimited" => Ok(Value::Null),
        _ => text
            .parse::<u64>()
            .map(Value::from)
            .map_err(|_| "use a whole number or `unlimited`"),
    }
}
