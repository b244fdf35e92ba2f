//! The result of a benchmark, for people and as JSON.

use std::collections::BTreeMap;

use crate::generator::cpu::ProcessCpuUsage;
use crate::generator::load::LoadTestResults;
use crate::generator::stats::{LatencyPercentiles, ResumedAnswerMatchCounts};
use serde::Serialize;

use izar_terminal::show;

/// If the load generator uses more than this share of its threads' time, it may be the bottleneck.
const GENERATOR_BUSY_THRESHOLD: f64 = 0.9;

/// The settings of a benchmark.
#[derive(Debug, Serialize)]
pub struct BenchmarkSettings {
    pub endpoints: Vec<String>,
    pub model: String,
    pub prompt_tokens: usize,
    /// Number and length of the prefixes that requests share.
    pub prefixes: Option<usize>,
    pub prefix_tokens: Option<usize>,
    pub max_tokens: u32,
    pub stream: bool,
    pub connections: usize,
    /// Requests per second in the open loop, or `None` in the closed loop.
    pub rate: Option<f64>,
    pub seed: Option<u64>,
    pub warmup_s: f64,
    pub threads: usize,
    pub subtract_ms: Option<f64>,
    /// Only the load generator was measured, against canned answers.
    pub ceiling: bool,
}

/// Settings and results. Times are in milliseconds.
#[derive(Debug, Serialize)]
pub struct BenchmarkReport {
    #[serde(flatten)]
    pub settings: BenchmarkSettings,
    pub seconds: f64,
    /// Complete answers with status 200. Others are in `errors`, by status or kind.
    pub requests: u64,
    pub requests_per_s: f64,
    pub tokens: u64,
    pub tokens_per_s: f64,
    /// Tokens in all prompts, as counted by the server, and the share of them that came from
    /// caches.
    pub prompt_tokens_total: u64,
    pub cached_share: Option<f64>,
    pub latency_ms: Option<LatencyPercentiles>,
    /// Latency minus `subtract_ms`.
    pub added_ms: Option<LatencyPercentiles>,
    pub ttft_ms: Option<LatencyPercentiles>,
    pub between_tokens_ms: Option<LatencyPercentiles>,
    pub from_schedule_ms: Option<LatencyPercentiles>,
    pub errors: BTreeMap<String, u64>,
    pub reconnects: u64,
    /// Streams that were interrupted and resumed.
    pub read_on: ResumedAnswerMatchCounts,
    pub pause_ms: Option<LatencyPercentiles>,
    pub cpu: Vec<ProcessCpuUsage>,
    pub generator_cpu_s: f64,
    /// Requests per second that one core of the load generator could send at this cost.
    pub generator_requests_per_core_s: Option<f64>,
}

impl BenchmarkReport {
    pub fn new(settings: BenchmarkSettings, results: LoadTestResults) -> Self {
        let LoadTestResults {
            stats,
            seconds,
            cpu,
            generator_cpu_s,
        } = results;
        let latency = stats.latency.percentiles();
        let cost = generator_cpu_s / stats.requests.max(1) as f64;
        Self {
            requests_per_s: stats.requests as f64 / seconds,
            tokens_per_s: stats.tokens as f64 / seconds,
            prompt_tokens_total: stats.prompt_tokens,
            cached_share: (stats.prompt_tokens > 0)
                .then(|| stats.cached_tokens as f64 / stats.prompt_tokens as f64),
            added_ms: latency
                .zip(settings.subtract_ms)
                .map(|(latency, ms)| latency.minus(ms)),
            latency_ms: latency,
            ttft_ms: stats.ttft.percentiles().filter(|_| settings.stream),
            between_tokens_ms: stats
                .between_tokens
                .percentiles()
                .filter(|_| settings.stream),
            from_schedule_ms: stats.from_schedule.percentiles(),
            generator_requests_per_core_s: (stats.requests > 0 && cost > 0.0).then(|| 1.0 / cost),
            settings,
            seconds,
            requests: stats.requests,
            tokens: stats.tokens,
            errors: stats.errors,
            reconnects: stats.reconnects,
            read_on: stats.resume_counts,
            pause_ms: stats.resume_delays.percentiles(),
            cpu,
            generator_cpu_s,
        }
    }

    pub fn text(&self) -> String {
        let settings = &self.settings;
        let loop_mode = match settings.rate {
            Some(rate) => format!("open loop, {rate} requests/s"),
            None => format!("closed loop, {} connections", settings.connections),
        };
        let streaming = if settings.stream {
            "streamed"
        } else {
            "unstreamed"
        };
        let mut out = format!(
            "{loop_mode}, {streaming}, {}{} in, {} out, {} at {}; {:.1} s after {} s of warm-up\n\n",
            settings
                .prefixes
                .zip(settings.prefix_tokens)
                .map_or(String::new(), |(n, each)| format!(
                    "{each} shared ({n} kinds) + "
                )),
            settings.prompt_tokens,
            settings.max_tokens,
            settings.model,
            settings.endpoints.join(" "),
            self.seconds,
            settings.warmup_s
        );
        let errors: u64 = self.errors.values().sum();
        let row = |label: &str, count: u64, rate: f64| {
            vec![label.to_owned(), count.to_string(), format!("{rate:.1}")]
        };
        let rows = vec![
            row("requests", self.requests, self.requests_per_s),
            row("tokens", self.tokens, self.tokens_per_s),
            row("errors", errors, errors as f64 / self.seconds),
        ];
        out += &show::table(&["", "COUNT", "PER SECOND"], &rows);
        if let Some(share) = self.cached_share {
            out += &format!(
                "prompts: {} tokens, {:.1} % from caches\n",
                self.prompt_tokens_total,
                100.0 * share
            );
        }
        for (error, count) in &self.errors {
            out += &format!("  {count} x {error}\n");
        }
        if self.read_on.sum() > 0 {
            let ResumedAnswerMatchCounts {
                exact,
                different,
                unknown,
            } = self.read_on;
            out += &format!(
                "{} streams were interrupted and resumed: {exact} exact, {different} different",
                self.read_on.sum()
            );
            out += &if unknown > 0 {
                format!(", {unknown} with nothing to compare\n")
            } else {
                "\n".to_owned()
            };
        }
        out += "\n";
        out += &self.latency_table();
        out += "\n";
        out += &self.cpu_table();
        out
    }

    fn latency_table(&self) -> String {
        let kinds = [
            ("latency", self.latency_ms),
            ("latency minus worker", self.added_ms),
            ("first token", self.ttft_ms),
            ("between tokens", self.between_tokens_ms),
            ("from schedule", self.from_schedule_ms),
            ("until resumed", self.pause_ms),
        ];
        let rows: Vec<Vec<String>> = kinds
            .iter()
            .filter_map(|(name, times)| times.map(|t| (name, t)))
            .map(|(name, t)| {
                let values =
                    [t.p50, t.p90, t.p99, t.p999, t.max, t.mean].map(|ms| format!("{ms:.2}"));
                std::iter::once((*name).to_owned()).chain(values).collect()
            })
            .collect();
        show::table(
            &["MILLISECONDS", "P50", "P90", "P99", "P99.9", "MAX", "MEAN"],
            &rows,
        )
    }

    fn cpu_table(&self) -> String {
        let mut rows: Vec<Vec<String>> = self
            .cpu
            .iter()
            .map(|usage| {
                let seconds = usage.cpu_s.map(|s| format!("{s:.2}"));
                let share = usage
                    .cpu_s
                    .map(|s| format!("{:.0}", 100.0 * s / self.seconds));
                vec![
                    usage.name.clone(),
                    show::or_dash(seconds),
                    show::or_dash(share),
                ]
            })
            .collect();
        let share = self.generator_cpu_s / self.seconds;
        rows.push(vec![
            "generator".to_owned(),
            format!("{:.2}", self.generator_cpu_s),
            format!("{:.0}", 100.0 * share),
        ]);
        let mut out = show::table(&["PROCESS", "CPU SECONDS", "% OF A CORE"], &rows);
        if let Some(ceiling) = self.generator_requests_per_core_s {
            out += &format!(
                "\none core of the load generator can send {ceiling:.0} such requests/s\n"
            );
        }
        if !self.settings.ceiling && share > GENERATOR_BUSY_THRESHOLD * self.settings.threads as f64
        {
            out += "the load generator was busy all the time and may be the bottleneck; try --threads 2\n";
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::generator::stats::LoadStats;

    use super::*;

    #[test]
    fn a_report_shows_rates_latencies_and_the_generators_cpu_time() {
        let mut stats = LoadStats {
            requests: 100,
            tokens: 1600,
            prompt_tokens: 3200,
            cached_tokens: 2400,
            ..LoadStats::default()
        };
        stats.latency.record(Duration::from_millis(6));
        stats.errors.insert("429".into(), 2);
        stats.resume_counts.exact = 3;
        let settings = BenchmarkSettings {
            endpoints: vec!["https://h:1".into()],
            model: "echo".into(),
            prompt_tokens: 32,
            prefixes: Some(2),
            prefix_tokens: Some(16),
            max_tokens: 16,
            stream: false,
            connections: 4,
            rate: None,
            seed: None,
            warmup_s: 0.0,
            threads: 1,
            subtract_ms: Some(5.0),
            ceiling: false,
        };
        let cpu = vec![ProcessCpuUsage {
            name: "c1".into(),
            pid: 7,
            cpu_s: Some(1.5),
        }];
        let report = BenchmarkReport::new(
            settings,
            LoadTestResults {
                stats,
                seconds: 2.0,
                cpu,
                generator_cpu_s: 1.9,
            },
        );
        assert_eq!((report.requests_per_s, report.tokens_per_s), (50.0, 800.0));
        assert!((report.added_ms.unwrap().p50 - 1.0).abs() < 0.01);
        let text = report.text();
        let parts = [
            "2 x 429",
            "c1",
            "1.50",
            "may be the bottleneck",
            "latency minus worker",
            "3200 tokens, 75.0 % from",
        ];
        for part in parts.into_iter().chain(["3 exact, 0 different"]) {
            assert!(text.contains(part), "{text}");
        }
        assert_eq!(serde_json::to_value(&report).unwrap()["model"], "echo");
    }
}
