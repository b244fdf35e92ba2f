//! Counters and histograms of a benchmark. Times are kept in microseconds with three significant
//! digits.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde::Serialize;

use super::client::{AnswerMeasurement, LoadTestTargets, RequestFailure};

/// Longer times are counted as this one.
const MAX_RECORDED_LATENCY_US: u64 = 3_600_000_000;

/// A histogram of times.
#[derive(Debug, Clone)]
pub struct LatencyHistogram(Histogram<u64>);

impl Default for LatencyHistogram {
    fn default() -> Self {
        Self(
            Histogram::new_with_bounds(1, MAX_RECORDED_LATENCY_US, 3)
                .expect("the bounds are ordered and the digits at most 5"),
        )
    }
}

impl LatencyHistogram {
    pub fn record(&mut self, time: Duration) {
        self.0
            .saturating_record(u64::try_from(time.as_micros()).unwrap_or(MAX_RECORDED_LATENCY_US));
    }

    fn merge(&mut self, other: &Self) {
        self.0
            .add(&other.0)
            .expect("all histograms have the same bounds");
    }

    /// `None` if nothing was recorded.
    pub fn percentiles(&self) -> Option<LatencyPercentiles> {
        let at = |quantile| self.0.value_at_quantile(quantile) as f64 / 1000.0;
        (!self.0.is_empty()).then(|| LatencyPercentiles {
            p50: at(0.5),
            p90: at(0.9),
            p99: at(0.99),
            p999: at(0.999),
            max: self.0.max() as f64 / 1000.0,
            mean: self.0.mean() / 1000.0,
        })
    }
}

/// Percentiles in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct LatencyPercentiles {
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    pub p999: f64,
    pub max: f64,
    pub mean: f64,
}

impl LatencyPercentiles {
    /// Subtracts `ms` from each value.
    pub fn minus(self, ms: f64) -> Self {
        Self {
            p50: self.p50 - ms,
            p90: self.p90 - ms,
            p99: self.p99 - ms,
            p999: self.p999 - ms,
            max: self.max - ms,
            mean: self.mean - ms,
        }
    }
}

/// An answer that was interrupted and resumed.
#[derive(Debug, Clone, Copy)]
pub struct ResumedAnswerDigest {
    request_index: usize,
    /// The fingerprint of the whole answer.
    digest: u64,
}

/// The results of one generator thread, or of all.
#[derive(Debug, Clone, Default)]
pub struct LoadStats {
    /// Complete answers with status 200.
    pub requests: u64,
    pub tokens: u64,
    /// Tokens in prompts, and how many of them came from caches.
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    /// From sending to the end of the answer.
    pub latency: LatencyHistogram,
    /// From sending to the first token.
    pub ttft: LatencyHistogram,
    pub between_tokens: LatencyHistogram,
    /// Open loop: from the scheduled arrival to the end of the answer.
    pub from_schedule: LatencyHistogram,
    /// Number of errors, by status or kind of failure.
    pub errors: BTreeMap<String, u64>,
    pub reconnects: u64,
    /// Resumed answers that are not yet compared with uninterrupted ones.
    pub resumed: Vec<ResumedAnswerDigest>,
    /// From an interruption to the next token.
    pub resume_delays: LatencyHistogram,
    pub resume_counts: ResumedAnswerMatchCounts,
    /// The request ids of complete answers, if needed.
    pub answered_ids: Option<Vec<String>>,
}

/// How resumed answers compare with uninterrupted ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct ResumedAnswerMatchCounts {
    /// They are the same.
    pub exact: u64,
    /// Something is missing, repeated or changed.
    pub different: u64,
    /// There was no uninterrupted answer to compare.
    pub unknown: u64,
}

impl ResumedAnswerMatchCounts {
    pub fn sum(self) -> u64 {
        self.exact + self.different + self.unknown
    }
}

impl LoadStats {
    /// Adds a complete answer, or counts an error.
    pub fn record_answer(
        &mut self,
        measurement: &AnswerMeasurement,
        sent: Instant,
        ended: Instant,
        scheduled: Option<Instant>,
    ) {
        if measurement.status != 200 {
            return self.record_error(measurement.status.to_string());
        }
        if !measurement.is_complete {
            return self.record_error("broken stream".to_owned());
        }
        self.requests += 1;
        self.tokens += u64::from(measurement.tokens);
        self.prompt_tokens += u64::from(measurement.prompt.total);
        self.cached_tokens += u64::from(measurement.prompt.cached);
        if !measurement.resume_delays.is_empty() {
            self.resumed.push(ResumedAnswerDigest {
                request_index: measurement.request_index,
                digest: measurement.digest,
            });
            measurement
                .resume_delays
                .iter()
                .for_each(|pause| self.resume_delays.record(*pause));
        }
        if let Some(answered) = &mut self.answered_ids {
            answered.push(measurement.request_id.clone());
        }
        self.latency.record(ended - sent);
        if let Some(first) = measurement
            .tokens_at
            .first()
            .filter(|_| measurement.tokens_at.len() > 1 || measurement.tokens == 1)
        {
            self.ttft.record(*first - sent);
        }
        for pair in measurement.tokens_at.windows(2) {
            self.between_tokens.record(pair[1] - pair[0]);
        }
        if let Some(scheduled) = scheduled {
            self.from_schedule
                .record(ended.saturating_duration_since(scheduled));
        }
    }

    pub fn record_failure(&mut self, failure: RequestFailure) {
        self.record_error(failure.name().to_owned());
    }

    /// Compares resumed answers with uninterrupted ones.
    pub fn compare_resumed(&mut self, targets: &LoadTestTargets) {
        for answer in self.resumed.drain(..) {
            match targets.is_exact(answer.request_index, answer.digest) {
                Some(true) => self.resume_counts.exact += 1,
                Some(false) => self.resume_counts.different += 1,
                None => self.resume_counts.unknown += 1,
            }
        }
    }

    fn record_error(&mut self, kind: String) {
        *self.errors.entry(kind).or_default() += 1;
    }

    pub fn merge(&mut self, other: &Self) {
        self.requests += other.requests;
        self.tokens += other.tokens;
        self.prompt_tokens += other.prompt_tokens;
        self.cached_tokens += other.cached_tokens;
        self.reconnects += other.reconnects;
        self.resumed.extend(&other.resumed);
        if let Some(answered) = &other.answered_ids {
            self.answered_ids
                .get_or_insert_default()
                .extend_from_slice(answered);
        }
        self.resume_delays.merge(&other.resume_delays);
        self.latency.merge(&other.latency);
        self.ttft.merge(&other.ttft);
        self.between_tokens.merge(&other.between_tokens);
        self.from_schedule.merge(&other.from_schedule);
        for (kind, count) in &other.errors {
            *self.errors.entry(kind.clone()).or_default() += count;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::parser::PromptTokenCounts;
    use super::*;

    #[test]
    fn percentiles_match_the_recorded_times() {
        let mut times = LatencyHistogram::default();
        assert_eq!(times.percentiles(), None);
        for ms in 1..=1000 {
            times.record(Duration::from_millis(ms));
        }
        let p = times.percentiles().unwrap();
        for (got, expected) in [
            (p.p50, 500.0),
            (p.p90, 900.0),
            (p.p99, 990.0),
            (p.p999, 999.0),
            (p.mean, 500.5),
        ] {
            assert!(
                (got - expected).abs() / expected < 2e-3,
                "{got} is not {expected}"
            );
        }
        assert!((p.minus(1.0).p50 - (p.p50 - 1.0)).abs() < 1e-9);
    }

    #[test]
    fn answers_and_errors_are_counted_separately() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut stats = LoadStats {
            answered_ids: Some(Vec::new()),
            ..LoadStats::default()
        };
        let tokens_at = vec![at(5), at(6), at(8)];
        let prompt = PromptTokenCounts {
            total: 10,
            cached: 4,
        };
        let mut measurement = AnswerMeasurement {
            tokens_at,
            tokens: 3,
            prompt,
            status: 200,
            is_complete: true,
            ..AnswerMeasurement::default()
        };
        measurement.request_id.push_str("turn_1");
        stats.record_answer(&measurement, start, at(9), None);
        measurement.is_complete = false;
        stats.record_answer(&measurement, start, at(9), None);
        measurement.status = 429;
        stats.record_answer(&measurement, start, at(9), None);
        stats.record_failure(RequestFailure::Timeout);
        let mut sum = stats.clone();
        sum.merge(&stats);
        assert_eq!(
            (
                sum.requests,
                sum.tokens,
                sum.prompt_tokens,
                sum.cached_tokens
            ),
            (2, 6, 20, 8)
        );
        assert_eq!(sum.ttft.percentiles().unwrap().p50.round(), 5.0);
        assert_eq!(sum.between_tokens.percentiles().unwrap().max.round(), 2.0);
        let errors: Vec<_> = sum
            .errors
            .iter()
            .map(|(what, n)| (what.as_str(), *n))
            .collect();
        assert_eq!(sum.answered_ids.unwrap(), ["turn_1", "turn_1"]);
        assert_eq!(errors, [("429", 2), ("broken stream", 2), ("timeout", 2)]);
    }
}
