//! Measures what controllers need for routing: the prompts that a worker has yet to read, how fast it reads, and how
//! long its answers take. It works alike for all engines. Pure: times are arguments.
//!
//! vLLM and SGLang do not say how far they are in a prompt. They read the oldest first, so that one is taken to
//! advance at the measured rate.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use izar_common::id::TurnId;
use izar_common::wire::work::{MAX_REPORTED_PREFILLS, PendingPrefill, WorkerWork};

/// A sample of the rate covers at least this much uninterrupted reading. A shorter one would mostly measure a
/// request's overhead, or several prompts that end in one step.
const MIN_SAMPLE_TOKENS: u64 = 2_048;
const MIN_SAMPLE_TIME: Duration = Duration::from_millis(50);

/// The rate is the upper quartile of the newest samples, because stalls and wrongly expected cache hits only lower it.
const MIN_SAMPLES: usize = 2;
const MAX_SAMPLES: usize = 16;

/// A worker that seems slow gets few prompts. Its samples expire, so that it is tried again.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(300);

/// The mean time of an answer follows about this many of the last ones.
const AVERAGED_ANSWERS: u32 = 16;

#[derive(Debug, Default)]
pub struct WorkMeter {
    /// The oldest first.
    prompts: Vec<UnreadPrompt>,
    reading: Option<ReadingStretch>,
    rate_samples: VecDeque<RateSample>,
    /// When each running job had its first output.
    answer_starts: HashMap<u64, Instant>,
    mean_answer_time: Option<Duration>,
}

#[derive(Debug)]
struct UnreadPrompt {
    job_id: u64,
    turn: TurnId,
    known_tokens: u32,
    unread_tokens: u32,
}

/// A time in which the worker has always had a prompt to read.
#[derive(Debug)]
struct ReadingStretch {
    sample_start: Instant,
    sample_tokens: u64,
    /// When the oldest prompt was last known to advance, and the tokens of others that were read since.
    advanced_at: Instant,
    overtaking_tokens: u64,
}

#[derive(Debug)]
struct RateSample {
    taken_at: Instant,
    tokens_per_s: u32,
}

impl WorkMeter {
    pub fn add_prompt(&mut self, job_id: u64, turn: TurnId, known_tokens: u32, now: Instant) {
        self.reading.get_or_insert(ReadingStretch::new(now));
        self.prompts.push(UnreadPrompt {
            job_id,
            turn,
            known_tokens,
            unread_tokens: known_tokens,
        });
    }

    pub fn expect_cached(&mut self, job_id: u64, cached_tokens: u32) {
        if let Some(index) = self.position(job_id) {
            let prompt = &mut self.prompts[index];
            prompt.unread_tokens = prompt.known_tokens.saturating_sub(cached_tokens);
        }
    }

    /// Records the worker's own count. It means nothing while it is the whole prompt.
    pub fn record_progress(&mut self, job_id: u64, unread_tokens: u32, now: Instant) {
        if let Some(index) = self.position(job_id)
            && unread_tokens < self.prompts[index].known_tokens
            && unread_tokens != self.prompts[index].unread_tokens
        {
            self.advance(index, unread_tokens, now);
        }
    }

    /// Records that a job has output. Returns whether that was its first.
    pub fn record_output(&mut self, job_id: u64, now: Instant) -> bool {
        // Every token comes here, and must not search thousands of waiting prompts.
        if self.answer_starts.contains_key(&job_id) {
            return false;
        }
        let Some(index) = self.position(job_id) else {
            return false;
        };
        self.advance(index, 0, now);
        self.prompts.remove(index);
        self.reading.take_if(|_| self.prompts.is_empty());
        self.answer_starts.insert(job_id, now);
        true
    }

    /// Records that a job has ended, for any reason.
    pub fn remove_job(&mut self, job_id: u64, now: Instant) {
        if let Some(began) = self.answer_starts.remove(&job_id) {
            let time = now - began;
            let mean = self.mean_answer_time.unwrap_or(time);
            self.mean_answer_time = Some((mean * (AVERAGED_ANSWERS - 1) + time) / AVERAGED_ANSWERS);
        } else if let Some(index) = self.position(job_id) {
            self.prompts.remove(index);
            // Nobody knows how much of it was read.
            if index == 0 {
                self.reading = (!self.prompts.is_empty()).then(|| ReadingStretch::new(now));
            }
        }
    }

    /// How many jobs have had output, and have not ended.
    pub fn running_answers(&self) -> usize {
        self.answer_starts.len()
    }

    /// Fills in its part of a report.
    pub fn report(&self, work: &mut WorkerWork, now: Instant) {
        let rate = self.tokens_per_s(now);
        let mut prefills: Vec<PendingPrefill> = Vec::new();
        for prompt in &self.prompts {
            if prefills.len() < MAX_REPORTED_PREFILLS {
                prefills.push(PendingPrefill {
                    turn: prompt.turn,
                    tokens: 0,
                });
            }
            let last = prefills.last_mut().expect("the limit is not 0");
            last.tokens = last.tokens.saturating_add(prompt.unread_tokens);
        }
        if let (Some(oldest), Some(reading), Some(rate)) =
            (prefills.first_mut(), &self.reading, rate)
        {
            let expected = (now - reading.advanced_at).as_secs_f64() * f64::from(rate);
            let read_tokens = (expected as u64).saturating_sub(reading.overtaking_tokens);
            // An overdue prompt may take much longer yet.
            let max_read_tokens = oldest.tokens - oldest.tokens / 8;
            oldest.tokens -= read_tokens.min(max_read_tokens.into()) as u32;
        }
        work.prefills = (!prefills.is_empty()).then_some(prefills);
        work.prefill_tokens_per_s = rate;
        work.mean_answer_ms = self.mean_answer_time.map(|time| time.as_millis() as u64);
    }

    fn tokens_per_s(&self, now: Instant) -> Option<u32> {
        let samples = self.rate_samples.iter();
        let recent = samples.filter(|sample| now - sample.taken_at < SAMPLE_LIFETIME);
        let mut rates: Vec<u32> = recent.map(|sample| sample.tokens_per_s).collect();
        rates.sort_unstable();
        (rates.len() >= MIN_SAMPLES).then(|| rates[rates.len() * 3 / 4])
    }

    fn position(&self, job_id: u64) -> Option<usize> {
        (self.prompts.iter()).position(|prompt| prompt.job_id == job_id)
    }

    fn advance(&mut self, index: usize, unread_tokens: u32, now: Instant) {
        let before = std::mem::replace(&mut self.prompts[index].unread_tokens, unread_tokens);
        let read_tokens = u64::from(before.saturating_sub(unread_tokens));
        let reading = self.reading.as_mut().expect("there is a prompt");
        reading.sample_tokens += read_tokens;
        if index > 0 {
            reading.overtaking_tokens += read_tokens;
            return;
        }
        reading.advanced_at = now;
        reading.overtaking_tokens = 0;

        let time = now - reading.sample_start;
        if reading.sample_tokens >= MIN_SAMPLE_TOKENS && time >= MIN_SAMPLE_TIME {
            if self.rate_samples.len() == MAX_SAMPLES {
                self.rate_samples.pop_front();
            }
            self.rate_samples.push_back(RateSample {
                taken_at: now,
                tokens_per_s: ((reading.sample_tokens as f64 / time.as_secs_f64()) as u32).max(1),
            });
            *reading = ReadingStretch::new(now);
        }
    }
}

impl ReadingStretch {
    fn new(now: Instant) -> Self {
        Self {
            sample_start: now,
            sample_tokens: 0,
            advanced_at: now,
            overtaking_tokens: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Fixture {
        meter: WorkMeter,
        now: Instant,
    }

    impl Fixture {
        /// A worker that has read two prompts at 1,000 tokens a second, after finding most of them cached.
        fn measured() -> Self {
            let mut fixture = Self {
                meter: WorkMeter::default(),
                now: Instant::now(),
            };
            for job_id in [1, 2] {
                assert_eq!(fixture.work().prefill_tokens_per_s, None);
                fixture.add(job_id, 50_000, 46_000);
                fixture.wait(4);
                fixture.output(job_id);
                fixture.wait(10);
                fixture.meter.remove_job(job_id, fixture.now);
            }
            fixture
        }

        fn add(&mut self, job_id: u64, known_tokens: u32, cached_tokens: u32) {
            let turn = TurnId(job_id.into());
            self.meter.add_prompt(job_id, turn, known_tokens, self.now);
            self.meter.expect_cached(job_id, cached_tokens);
        }

        fn output(&mut self, job_id: u64) {
            assert!(self.meter.record_output(job_id, self.now));
        }

        fn wait(&mut self, seconds: u64) {
            self.now += Duration::from_secs(seconds);
        }

        fn work(&self) -> WorkerWork {
            let mut work = WorkerWork::default();
            self.meter.report(&mut work, self.now);
            work
        }

        fn unread(&self) -> Vec<u32> {
            let prefills = self.work().prefills.unwrap_or_default();
            prefills.iter().map(|prefill| prefill.tokens).collect()
        }
    }

    #[test]
    fn the_rate_counts_neither_cached_tokens_nor_idle_time_and_expires() {
        let mut fixture = Fixture::measured();
        let work = fixture.work();
        assert_eq!(work.prefill_tokens_per_s, Some(1_000));
        assert_eq!(work.mean_answer_ms, Some(10_000));
        assert_eq!(work.prefills, None);
        fixture.wait(SAMPLE_LIFETIME.as_secs());
        assert_eq!(fixture.work().prefill_tokens_per_s, None);
    }

    #[test]
    fn short_prompts_a_stall_and_a_cancelled_prompt_do_not_lower_the_rate() {
        let mut fixture = Fixture::measured();
        for job_id in 10..40 {
            fixture.add(job_id, 200, 0);
            fixture.wait(1);
            fixture.output(job_id);
        }
        fixture.add(3, 4_000, 0);
        fixture.wait(60);
        fixture.output(3);
        fixture.add(4, 100_000, 0);
        fixture.add(5, 4_000, 0);
        fixture.wait(60);
        fixture.meter.remove_job(4, fixture.now);
        assert_eq!(fixture.unread(), [4_000]);
        assert_eq!(fixture.work().prefill_tokens_per_s, Some(1_000));
    }

    #[test]
    fn the_oldest_prompt_advances_at_the_measured_rate_until_the_worker_knows_better() {
        let mut fixture = Fixture::measured();
        fixture.add(3, 80_000, 0);
        fixture.add(4, 5_000, 0);
        fixture.wait(30);
        fixture.meter.record_progress(3, 80_000, fixture.now);
        assert_eq!(fixture.unread(), [50_000, 5_000]);
        fixture.output(4);
        assert_eq!(fixture.unread(), [55_000]);
        fixture.wait(100);
        assert_eq!(fixture.unread(), [10_000], "it is overdue");
        fixture.meter.record_progress(3, 33_000, fixture.now);
        assert_eq!(fixture.unread(), [33_000]);
    }

    #[test]
    fn a_report_is_bounded_and_loses_no_tokens() {
        let mut fixture = Fixture::measured();
        (10..1_010).for_each(|job_id| fixture.add(job_id, 100, 0));
        let unread = fixture.unread();
        assert_eq!(unread.len(), MAX_REPORTED_PREFILLS);
        assert_eq!(unread.iter().sum::<u32>(), 100_000);
    }
}
