//! A controller's metrics, in the text format that Prometheus reads.
//!
//! Every metric is a field of [`ControllerMetrics`], so code that counts cannot misspell its name. Values that another
//! component knows anyway (Raft, agents) come from callbacks, which run at each scrape. Published names do not change.
//! No label holds text that a client can choose freely.

mod family;
mod instruments;

use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use prometheus_client::encoding::prometheus_text::encode;
use prometheus_client::registry::{Metric, Registry};

pub use family::MetricFamily;
pub use instruments::{Counter, Gauge, GaugeGuard, Histogram, MetricKind, MetricSampleSink};

/// Upper bounds in seconds of times that depend on the length of a request.
pub const LONG_LATENCY_BUCKETS: &[f64] = &[
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0,
];
/// [`LONG_LATENCY_BUCKETS`] with bounds that are at most 10 % apart from 10 ms to 93 s. Prometheus interpolates
/// within a bucket, so that is the error of its quantiles.
static FINE_LATENCY_BUCKETS: LazyLock<Vec<f64>> = LazyLock::new(|| {
    const HISTOGRAM_BOUNDS_IN_DECADE: [u16; 27] = [
        100, 110, 120, 130, 140, 150, 165, 180, 195, 210, 230, 250, 275, 300, 330, 360, 390, 420,
        460, 500, 550, 600, 660, 720, 790, 860, 930,
    ];
    let decades = [1e4, 1e3, 1e2, 1e1]
        .map(|divisor| HISTOGRAM_BOUNDS_IN_DECADE.map(|step| f64::from(step) / divisor));
    let mut bounds = [LONG_LATENCY_BUCKETS, decades.as_flattened()].concat();
    bounds.sort_by(f64::total_cmp);
    bounds.dedup();
    bounds
});
/// Upper bounds in seconds of the time for a token or a commit.
const SHORT_LATENCY_BUCKETS: &[f64] = &[
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0,
];

/// The time to the first token of a longer prompt is scaled down to this length.
const REFERENCE_PROMPT_TOKENS: u32 = 1_000;

/// Every metric of a controller. `ControllerMetrics::default` names and describes them.
pub struct ControllerMetrics {
    pub requests: MetricFamily<Counter>,
    pub request_seconds: MetricFamily<Histogram>,
    pub first_token_seconds: MetricFamily<Histogram>,
    pub scaled_first_token_seconds: MetricFamily<Histogram>,
    pub between_tokens_seconds: MetricFamily<Histogram>,
    pub tokens: MetricFamily<Counter>,
    pub cached_prompt_tokens: MetricFamily<Counter>,
    pub prefix_cache_tokens: MetricFamily<Counter>,
    pub draft_tokens: MetricFamily<Counter>,
    pub turns: MetricFamily<Counter>,
    pub route_requests: MetricFamily<Counter>,
    pub route_first_token_seconds: MetricFamily<Histogram>,
    pub refused: MetricFamily<Counter>,
    pub queue_wait_seconds: MetricFamily<Histogram>,
    pub queue_refused: MetricFamily<Counter>,
    pub deadlines: MetricFamily<Counter>,
    pub filter_hits: MetricFamily<Counter>,
    pub guard_checks: MetricFamily<Counter>,
    pub guard_seconds: MetricFamily<Histogram>,
    pub cache_lookups: MetricFamily<Counter>,
    pub failed_streams: Counter,
    pub redispatched_jobs: Counter,
    pub inexact_moves: Counter,
    pub running_requests: Gauge,
    pub connections: Gauge,
    pub admission_seconds: Histogram,
    pub commit_seconds: Histogram,
    pub worker_first_token_seconds: Histogram,
    pub ending_seconds: Histogram,
    registry: Mutex<Registry>,
}

impl Default for ControllerMetrics {
    fn default() -> Self {
        let mut registry = Registry::default();
        let page = &mut registry;
        let long = || Histogram::new(LONG_LATENCY_BUCKETS);
        let short = || Histogram::new(SHORT_LATENCY_BUCKETS);
        // The registry adds the full stop to a help text, and `_total` to the name of a counter.
        Self {
            requests: MetricFamily::register(
                page,
                "izar_requests",
                "Answers by dialect, route and status code",
                &["dialect", "route", "code"],
                Counter::default,
            ),
            request_seconds: MetricFamily::register(
                page,
                "izar_request_seconds",
                "From the head of a request to the end of its answer",
                &["dialect", "route"],
                long,
            ),
            first_token_seconds: MetricFamily::register(
                page,
                "izar_time_to_first_token_seconds",
                "From the head of a request to its first token",
                &["deployment"],
                || Histogram::with_quantiles(&FINE_LATENCY_BUCKETS),
            ),
            scaled_first_token_seconds: MetricFamily::register(
                page,
                "izar_scaled_first_token_seconds",
                "The time to the first token, for each 1,000 tokens of a prompt that has more",
                &["deployment"],
                || Histogram::with_quantiles(LONG_LATENCY_BUCKETS),
            ),
            between_tokens_seconds: MetricFamily::register(
                page,
                "izar_time_between_tokens_seconds",
                "Between two events with tokens of one answer",
                &["deployment"],
                short,
            ),
            // `kind` is `prompt` or `completion`.
            tokens: MetricFamily::register(
                page,
                "izar_tokens",
                "Tokens of prompts and of answers",
                &["kind", "deployment"],
                Counter::default,
            ),
            cached_prompt_tokens: MetricFamily::register(
                page,
                "izar_prompt_tokens_cached",
                "Prompt tokens that workers found in their caches",
                &["deployment"],
                Counter::default,
            ),
            // `result` is `hit` or `miss`.
            prefix_cache_tokens: MetricFamily::register(
                page,
                "izar_prefix_cache_tokens",
                "Prompt tokens of answers that workers looked for in their prefix caches",
                &["result", "deployment"],
                Counter::default,
            ),
            // `outcome` is `accepted` or `rejected`.
            draft_tokens: MetricFamily::register(
                page,
                "izar_draft_tokens",
                "Tokens that drafts proposed",
                &["outcome", "deployment"],
                Counter::default,
            ),
            turns: MetricFamily::register(
                page,
                "izar_turns",
                "Turns by how they ended",
                &["outcome"],
                Counter::default,
            ),
            // `outcome` is `finished`, `cancelled`, `refused`, `failed` or `passed_on`.
            route_requests: MetricFamily::register(
                page,
                "izar_route_requests",
                "Requests that a route offered to a model, by how they ended there",
                &["name", "model", "outcome"],
                Counter::default,
            ),
            route_first_token_seconds: MetricFamily::register(
                page,
                "izar_route_first_token_seconds",
                "From the head of a request for a route to its first token",
                &["name", "model"],
                || Histogram::with_quantiles(LONG_LATENCY_BUCKETS),
            ),
            refused: MetricFamily::register(
                page,
                "izar_refused",
                "Connections and requests refused, by reason",
                &["reason"],
                Counter::default,
            ),
            queue_wait_seconds: MetricFamily::register(
                page,
                "izar_queue_wait_seconds",
                "From asking for a place in a worker's batch to being sent there",
                &["deployment", "class"],
                long,
            ),
            queue_refused: MetricFamily::register(
                page,
                "izar_queue_refused",
                "Requests that a queue refused, by reason",
                &["deployment", "class", "reason"],
                Counter::default,
            ),
            // `outcome` is `met` or `missed`.
            deadlines: MetricFamily::register(
                page,
                "izar_deadlines",
                "Turns with a deadline, by whether they met it",
                &["deployment", "class", "outcome"],
                Counter::default,
            ),
            // `side` is `input` or `output`.
            filter_hits: MetricFamily::register(
                page,
                "izar_filter_hits",
                "Terms that word lists found in prompts and answers",
                &["side", "verdict"],
                Counter::default,
            ),
            guard_checks: MetricFamily::register(
                page,
                "izar_guard_checks",
                "Checks by guard services, by their verdict",
                &["service", "side", "verdict"],
                Counter::default,
            ),
            guard_seconds: MetricFamily::register(
                page,
                "izar_guard_seconds",
                "How long requests waited for a guard's verdict",
                &["service"],
                long,
            ),
            // `result` is `hit` or `miss`.
            cache_lookups: MetricFamily::register(
                page,
                "izar_cache_lookups",
                "Requests that looked for their answer in the cache",
                &["result"],
                Counter::default,
            ),
            failed_streams: register(
                page,
                "izar_failed_streams",
                "Streams that began with status 200 and ended in an error",
                Counter::default(),
            ),
            redispatched_jobs: register(
                page,
                "izar_placed_again",
                "Jobs placed again after a worker or an agent failed",
                Counter::default(),
            ),
            inexact_moves: register(
                page,
                "izar_inexact_moves",
                "Answers that continued on a worker with another numerics id",
                Counter::default(),
            ),
            running_requests: register(
                page,
                "izar_running_requests",
                "Turns that run here",
                Gauge::default(),
            ),
            connections: register(
                page,
                "izar_connections",
                "Open connections of the API",
                Gauge::default(),
            ),
            admission_seconds: register(
                page,
                "izar_admission_seconds",
                "From the head of a request until its jobs are on their way to agents",
                short(),
            ),
            commit_seconds: register(
                page,
                "izar_commit_seconds",
                "From proposing to open a turn until it is applied here",
                short(),
            ),
            worker_first_token_seconds: register(
                page,
                "izar_worker_first_token_seconds",
                "From sending a request's first job to the first token of any of them",
                long(),
            ),
            ending_seconds: register(
                page,
                "izar_ending_seconds",
                "From the last event of a request's workers until its answer is handed to the connection",
                short(),
            ),
            registry: Mutex::new(registry),
        }
    }
}

/// Registers a metric, and returns it.
fn register<M: Metric + Clone>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M {
    registry.register(name, help, metric.clone());
    metric
}

impl ControllerMetrics {
    /// Records a request's time to its first token, as it is and scaled by the length of its prompt.
    pub fn record_first_token(&self, deployment: &str, time: Duration, prompt_tokens: u32) {
        let labels = [deployment];
        self.first_token_seconds.with_labels(&labels).observe(time);
        let scaled = time * REFERENCE_PROMPT_TOKENS / prompt_tokens.max(REFERENCE_PROMPT_TOKENS);
        self.scaled_first_token_seconds
            .with_labels(&labels)
            .observe(scaled);
    }

    /// Adds a metric with one value, which `read` returns at each scrape.
    pub fn register_scalar(
        &self,
        name: &'static str,
        help: &'static str,
        kind: MetricKind,
        read: impl Fn() -> f64 + Send + Sync + 'static,
    ) {
        self.register_labeled(name, help, kind, move |samples| samples(&[], read()));
    }

    /// Adds a metric with labels. At each scrape, `read` calls its argument once for each set of labels.
    pub fn register_labeled(
        &self,
        name: &'static str,
        help: &'static str,
        kind: MetricKind,
        read: impl Fn(MetricSampleSink<'_>) + Send + Sync + 'static,
    ) {
        let callback = instruments::CallbackMetric::new(name, help, kind, read);
        self.registry
            .lock()
            .expect("no panic while the registry is held")
            .register_collector(Box::new(callback));
    }

    /// Encodes all metrics for a scrape.
    pub fn render(&self) -> String {
        let registry = self
            .registry
            .lock()
            .expect("no panic while the registry is held");
        let mut page = String::with_capacity(16 << 10);
        encode(&mut page, &registry).expect("a string takes everything");
        page
    }
}

impl std::fmt::Debug for ControllerMetrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControllerMetrics").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(metrics: &ControllerMetrics, lines: &[&str]) {
        let page = metrics.render();
        for line in lines {
            assert!(page.lines().any(|l| l == *line), "{line} is not in\n{page}");
        }
    }

    #[test]
    fn counters_with_the_same_labels_are_one_series() {
        let metrics = ControllerMetrics::default();
        let counter = || {
            metrics
                .requests
                .with_labels(&["openai", "/v1/models", "200"])
        };
        counter().add(1);
        counter().add(2);
        let line = r#"izar_requests_total{dialect="openai",route="/v1/models",code="200"} 3"#;
        check(&metrics, &[line]);
    }

    #[test]
    fn histogram_buckets_are_cumulative_and_bounds_inclusive() {
        let metrics = ControllerMetrics::default();
        for us in [100, 101, 2_000, 9_000_000] {
            metrics.commit_seconds.observe(Duration::from_micros(us));
        }
        check(
            &metrics,
            &[
                "# TYPE izar_commit_seconds histogram",
                r#"izar_commit_seconds_bucket{le="0.0001"} 1"#,
                r#"izar_commit_seconds_bucket{le="0.00025"} 2"#,
                r#"izar_commit_seconds_bucket{le="5"} 3"#,
                r#"izar_commit_seconds_bucket{le="+Inf"} 4"#,
                "izar_commit_seconds_count 4",
                "izar_commit_seconds_sum 9.002201",
            ],
        );
    }

    #[test]
    fn callbacks_run_when_the_page_is_requested() {
        let metrics = ControllerMetrics::default();
        metrics.register_labeled("izar_test", "Test.", MetricKind::Gauge, |samples| {
            samples(&[("a", "x\"y\\z\n")], 1.5);
            samples(&[("a", "b")], 2.0);
        });
        metrics.register_scalar("izar_ended_total", "Ended.", MetricKind::Counter, || 7.0);
        metrics.register_scalar("OTHER_COUNTER", "Other.", MetricKind::Counter, || 8.0);
        check(
            &metrics,
            &[
                "# HELP izar_test Test.",
                "# TYPE izar_test gauge",
                r#"izar_test{a="x\"y\\z\n"} 1.5"#,
                r#"izar_test{a="b"} 2"#,
                "izar_ended_total 7",
                "OTHER_COUNTER 8",
            ],
        );
    }
}
