//! The site's traffic in the last minutes, from the differences between readings. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use izar_cluster::metrics::ControllerMetrics;
use izar_common::id::NodeId;
use serde::{Deserialize, Serialize};

use super::ControllerHealthReading;
use super::latencies::LatencyBucketCounts;

/// Intervals that are kept: ten minutes.
const MAX_TRAFFIC_INTERVALS: usize = 300;

/// The requests, errors, tokens and latencies of a span of time.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficCounters {
    /// Responses of the API, without probes, metrics and administration.
    pub answers: u64,
    /// Responses with a 5xx status, and streams that ended in an error.
    pub errors: u64,
    /// Responses with a 4xx status.
    pub client_errors: u64,
    /// Requests that a queue refused.
    pub refused: u64,
    /// Generated tokens.
    pub tokens: u64,
    /// Times to the first token, by deployment.
    #[serde(rename = "first_token_us")]
    pub first_token: BTreeMap<String, LatencyBucketCounts>,
    /// Those times for each 1,000 tokens of a prompt that has more.
    #[serde(rename = "scaled_first_token_us")]
    pub scaled_first_token: BTreeMap<String, LatencyBucketCounts>,
    /// By [`RouteTargetCounters::key`].
    pub routed: BTreeMap<String, RouteTargetCounters>,
}

/// The traffic that a route has offered to one of its models.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteTargetCounters {
    pub requests: u64,
    pub errors: u64,
    /// Requests that went on to a fall-back.
    pub passed_on: u64,
    #[serde(rename = "first_token_us")]
    pub first_token: LatencyBucketCounts,
}

/// The site's traffic between two snapshots.
#[derive(Debug, Clone, Default)]
pub struct TrafficBetweenSnapshots {
    pub end_ms: u64,
    pub length: Duration,
    pub traffic: TrafficCounters,
    /// Requests at its end.
    pub running: u64,
    pub queued: u64,
}

/// The last intervals, oldest first. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct RecentTrafficHistory(VecDeque<Arc<TrafficBetweenSnapshots>>);

type HealthReadingsByController = BTreeMap<NodeId, Option<ControllerHealthReading>>;

impl RecentTrafficHistory {
    /// Adds the interval between two rounds of readings. A controller counts only if the same process responded both
    /// times; otherwise, old requests would look like a burst of new ones.
    pub fn add(
        &mut self,
        end_ms: u64,
        length: Duration,
        before: &HealthReadingsByController,
        now: &HealthReadingsByController,
    ) {
        if before.is_empty() {
            return;
        }
        let mut interval = TrafficBetweenSnapshots {
            end_ms,
            length,
            ..TrafficBetweenSnapshots::default()
        };
        for (node, now) in now {
            let Some(now) = now else { continue };
            interval.running += now.running;
            interval.queued += now.queued.values().sum::<u64>();
            if let Some(Some(before)) = before.get(node)
                && before.incarnation == now.incarnation
            {
                interval
                    .traffic
                    .add(&now.traffic.delta_since(&before.traffic));
            }
        }
        if self.0.len() == MAX_TRAFFIC_INTERVALS {
            self.0.pop_front();
        }
        self.0.push_back(Arc::new(interval));
    }

    pub fn intervals(&self) -> impl Iterator<Item = &TrafficBetweenSnapshots> {
        self.0.iter().map(Arc::as_ref)
    }

    /// The newest intervals that cover `window`, as one; `None` if there are none yet.
    pub fn recent(&self, window: Duration) -> Option<TrafficBetweenSnapshots> {
        let mut sum = TrafficBetweenSnapshots::clone(self.0.back()?);
        for interval in self.0.iter().rev().skip(1) {
            if sum.length >= window {
                break;
            }
            sum.length += interval.length;
            sum.traffic.add(&interval.traffic);
        }
        Some(sum)
    }
}

impl TrafficCounters {
    /// Everything that a controller has counted.
    pub fn from_metrics(metrics: &ControllerMetrics) -> Self {
        let mut traffic = Self {
            errors: metrics.failed_streams.get(),
            ..Self::default()
        };
        metrics.requests.for_each_series(|labels, counter| {
            if let [dialect, _, code] = labels
                && *dialect != "none"
            {
                traffic.answers += counter.get();
                traffic.errors += u64::from(code.starts_with('5')) * counter.get();
                traffic.client_errors += u64::from(code.starts_with('4')) * counter.get();
            }
        });
        metrics
            .queue_refused
            .for_each_series(|_, counter| traffic.refused += counter.get());
        metrics.tokens.for_each_series(|labels, counter| {
            traffic.tokens += u64::from(labels[0] == "completion") * counter.get();
        });
        metrics
            .first_token_seconds
            .for_each_series(|labels, histogram| {
                let latencies = LatencyBucketCounts::from_histogram(histogram);
                traffic.first_token.insert(labels[0].to_owned(), latencies);
            });
        metrics
            .scaled_first_token_seconds
            .for_each_series(|labels, histogram| {
                let latencies = LatencyBucketCounts::from_histogram(histogram);
                traffic
                    .scaled_first_token
                    .insert(labels[0].to_owned(), latencies);
            });
        metrics.route_requests.for_each_series(|labels, counter| {
            let routed = traffic
                .routed
                .entry(RouteTargetCounters::key(labels[0], labels[1]))
                .or_default();
            routed.requests += counter.get();
            routed.errors += u64::from(labels[2] == "failed") * counter.get();
            routed.passed_on += u64::from(labels[2] == "passed_on") * counter.get();
        });
        metrics
            .route_first_token_seconds
            .for_each_series(|labels, histogram| {
                let routed = traffic
                    .routed
                    .entry(RouteTargetCounters::key(labels[0], labels[1]))
                    .or_default();
                routed.first_token = LatencyBucketCounts::from_histogram(histogram);
            });
        traffic
    }

    /// The times to the first token of all deployments.
    pub fn total_first_token_latencies(&self) -> LatencyBucketCounts {
        let mut all = LatencyBucketCounts::default();
        self.first_token.values().for_each(|one| all.add(one));
        all
    }

    fn delta_since(&self, before: &Self) -> Self {
        let mut routed = self.routed.clone();
        routed.retain(|key, now| {
            if let Some(before) = before.routed.get(key) {
                now.subtract(before);
            }
            now.requests > 0 || now.first_token.count() > 0
        });
        Self {
            answers: self.answers.saturating_sub(before.answers),
            errors: self.errors.saturating_sub(before.errors),
            refused: self.refused.saturating_sub(before.refused),
            tokens: self.tokens.saturating_sub(before.tokens),
            client_errors: self.client_errors.saturating_sub(before.client_errors),
            first_token: latencies_since(&self.first_token, &before.first_token),
            scaled_first_token: latencies_since(
                &self.scaled_first_token,
                &before.scaled_first_token,
            ),
            routed,
        }
    }

    fn add(&mut self, other: &Self) {
        self.answers += other.answers;
        self.errors += other.errors;
        self.client_errors += other.client_errors;
        self.refused += other.refused;
        self.tokens += other.tokens;
        for (deployment, latencies) in &other.first_token {
            let sum = self.first_token.entry(deployment.clone()).or_default();
            sum.add(latencies);
        }
        for (deployment, latencies) in &other.scaled_first_token {
            let sum = self.scaled_first_token.entry(deployment.clone());
            sum.or_default().add(latencies);
        }
        for (key, routed) in &other.routed {
            self.routed.entry(key.clone()).or_default().add(routed);
        }
    }
}

impl RouteTargetCounters {
    /// Readings are JSON, whose keys are strings.
    pub fn key(route: &str, model: &str) -> String {
        format!("{route} {model}")
    }

    fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.errors += other.errors;
        self.passed_on += other.passed_on;
        self.first_token.add(&other.first_token);
    }

    fn subtract(&mut self, before: &Self) {
        self.requests = self.requests.saturating_sub(before.requests);
        self.errors = self.errors.saturating_sub(before.errors);
        self.passed_on = self.passed_on.saturating_sub(before.passed_on);
        self.first_token.subtract(&before.first_token);
    }
}

/// The times that were recorded after `before`, by deployment.
fn latencies_since(
    now: &BTreeMap<String, LatencyBucketCounts>,
    before: &BTreeMap<String, LatencyBucketCounts>,
) -> BTreeMap<String, LatencyBucketCounts> {
    let mut new = now.clone();
    new.retain(|deployment, latencies| {
        if let Some(before) = before.get(deployment) {
            latencies.subtract(before);
        }
        latencies.count() > 0
    });
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// The incarnation and the number of answers of each controller.
    fn readings(controllers: &[Option<(u64, u64)>]) -> HealthReadingsByController {
        let reading = |(incarnation, answers)| ControllerHealthReading {
            incarnation,
            traffic: TrafficCounters {
                answers,
                ..TrafficCounters::default()
            },
            ..ControllerHealthReading::default()
        };
        let named =
            |(i, one): (usize, &Option<_>)| (format!("c{i}").parse().unwrap(), one.map(reading));
        controllers.iter().enumerate().map(named).collect()
    }

    #[test]
    fn a_controller_that_restarts_or_returns_causes_no_burst() {
        let rounds = [
            readings(&[Some((1, 10)), Some((1, 500))]),
            readings(&[Some((1, 12)), Some((1, 503))]),
            readings(&[Some((1, 13)), None]),
            readings(&[Some((2, 900)), Some((1, 900))]),
            readings(&[Some((2, 904)), Some((1, 904))]),
        ];
        let mut history = RecentTrafficHistory::default();
        for pair in rounds.windows(2) {
            history.add(0, SECOND, &pair[0], &pair[1]);
        }
        let answers: Vec<_> = history.intervals().map(|i| i.traffic.answers).collect();
        assert_eq!(answers, [5, 1, 0, 8]);
        assert_eq!(history.recent(3 * SECOND).unwrap().traffic.answers, 9);

        (0..1000).for_each(|_| history.add(0, SECOND, &rounds[0], &rounds[1]));
        assert_eq!(history.intervals().count(), MAX_TRAFFIC_INTERVALS);
    }

    #[test]
    fn only_server_errors_of_the_api_are_errors() {
        let metrics = ControllerMetrics::default();
        for (dialect, code) in [
            ("openai", "200"),
            ("openai", "401"),
            ("openai", "503"),
            ("none", "503"),
        ] {
            metrics
                .requests
                .with_labels(&[dialect, "route", code])
                .add(1);
        }
        metrics.failed_streams.add(1);
        let traffic = TrafficCounters::from_metrics(&metrics);
        assert_eq!((traffic.answers, traffic.errors), (3, 2));
    }

    #[test]
    fn quantiles_are_right_after_they_were_sent() {
        for ms in [30, 2_600, 4_600] {
            let metrics = ControllerMetrics::default();
            let histogram = metrics.first_token_seconds.with_labels(&["m"]);
            histogram.observe(Duration::from_millis(ms));
            let sent = serde_json::to_string(&TrafficCounters::from_metrics(&metrics)).unwrap();
            let traffic: TrafficCounters = serde_json::from_str(&sent).unwrap();
            let shown_ms = traffic
                .total_first_token_latencies()
                .quantile(0.95)
                .unwrap()
                * 1e3;
            assert!((shown_ms / ms as f64 - 1.0).abs() < 0.04, "{shown_ms}");
        }
    }
}
