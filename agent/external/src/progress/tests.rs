//! When an engine counts as hung, and what its silent jobs are taken to do.

use JobStage::{Reading, Waiting};
use PriorityClass::{Batch, Interactive};

use super::*;

fn tracker(prompts: &[u32]) -> ProgressTracker {
    let mut tracker = ProgressTracker::new(Duration::from_secs(120), 32);
    for (id, tokens) in (1..).zip(prompts) {
        tracker.add_job(id, Interactive, *tokens);
    }
    tracker
}

fn metrics(running: u32, waiting: u32, used_tokens: u64) -> EngineMetrics {
    EngineMetrics {
        running,
        waiting,
        cache_usage: used_tokens as f64 / 131_072.0,
        cache_tokens: Some(131_072),
    }
}

fn stages(tracker: &mut ProgressTracker) -> Vec<(u64, JobStage)> {
    let jobs = tracker.tick().unwrap();
    jobs.iter().map(|job| (job.job_id, job.stage)).collect()
}

/// The seconds until the engine counts as hung, within two hours. `before_tick` gets the number of each tick.
fn hangs_after(
    mut tracker: ProgressTracker,
    mut before_tick: impl FnMut(&mut ProgressTracker, u64),
) -> Option<u64> {
    (0..14_400).find_map(|tick| {
        before_tick(&mut tracker, tick);
        tracker.tick().err().map(|hang| hang.0)
    })
}

#[test]
fn an_engine_hangs_only_when_its_metrics_stand_still() {
    let chunk_each_100_s = |tracker: &mut ProgressTracker, tick| {
        tracker.record_metrics(metrics(1, 0, tick / 200 * 512));
    };
    assert_eq!(hangs_after(tracker(&[100_000]), chunk_each_100_s), None);
    let only_the_queue_grows = |tracker: &mut ProgressTracker, tick| {
        tracker.record_metrics(metrics(1, tick as u32, 512));
    };
    assert_eq!(
        hangs_after(tracker(&[100_000]), only_the_queue_grows),
        Some(120)
    );
}

#[test]
fn without_reports_the_limit_grows_with_the_first_prompt_only() {
    assert_eq!(hangs_after(tracker(&[20]), |_, _| {}), Some(121));
    assert_eq!(hangs_after(tracker(&[20_480]), |_, _| {}), Some(1_320));
    assert_eq!(hangs_after(tracker(&[20, 99_000]), |_, _| {}), Some(121));
    assert_eq!(stages(&mut tracker(&[20_480])), [(1, Reading)]);

    let mut without_metrics = tracker(&[20_480]);
    without_metrics.record_metrics(metrics(1, 0, 512));
    without_metrics.forget_metrics();
    assert_eq!(hangs_after(without_metrics, |_, _| {}), Some(1_320));
}

#[test]
fn a_probe_settles_the_silence_of_clients_that_give_up() {
    const PROBE: u64 = 0;
    for (is_hung, expected) in [(false, None), (true, Some(120))] {
        let mut engine = tracker(&[20_000]);
        engine.record_prefill(1, 20_000);
        let give_up_after_10_s = |tracker: &mut ProgressTracker, tick: u64| {
            let client = tick / 20;
            if tick % 20 == 19 {
                tracker.remove_job(client + 1);
                assert!(tracker.needs_probe());
                tracker.add_job(PROBE, Interactive, 1);
                tracker.add_job(client + 2, Interactive, 20_000);
            } else if client > 0 && tick % 20 == 1 && !is_hung {
                tracker.record_output(PROBE);
                tracker.remove_job(PROBE);
            }
        };
        assert_eq!(hangs_after(engine, give_up_after_10_s), expected);
    }
}

#[test]
fn the_jobs_that_were_not_begun_wait_whatever_their_class() {
    let mut tracker = tracker(&[]);
    tracker.record_metrics(metrics(0, 0, 0));
    tracker.add_job(1, Batch, 100_000);
    tracker.record_metrics(metrics(1, 0, 2_048));
    assert_eq!(stages(&mut tracker), [(1, Reading)]);

    tracker.add_job(2, Interactive, 40_000);
    tracker.record_metrics(metrics(1, 1, 65_536));
    assert_eq!(stages(&mut tracker), [(1, Reading), (2, Waiting)]);
    let load = WorkerLoad {
        running: 1,
        waiting: 1,
        blocks_used: 4_096,
        blocks: 8_192,
    };
    assert_eq!(tracker.load(), load);
    assert_eq!(stages(&mut tracker), [], "there was no progress");
}

#[test]
fn a_stuck_stream_is_not_excused_but_a_preempted_one_is() {
    for (has_begun, waiting, expected) in [
        (true, 0, None),
        (false, 0, None),
        (true, 1, Some((2, Waiting))),
    ] {
        let mut tracker = tracker(&[20, 20]);
        if has_begun {
            tracker.record_output(2);
        }
        let mut last = Vec::new();
        for tick in 0..20 {
            tracker.record_output(1);
            tracker.record_metrics(metrics(2 - waiting, waiting, tick));
            last = stages(&mut tracker);
        }
        assert_eq!(last, Vec::from_iter(expected));

        tracker.record_metrics(metrics(2, 0, 99));
        let is_read_again = stages(&mut tracker) == [(2, Reading)];
        assert_eq!(is_read_again, expected.is_some());
    }
}

#[test]
fn a_short_prompt_behind_a_long_one_is_not_stuck() {
    let mut tracker = tracker(&[20, 100_000, 20]);
    for _ in 0..3_600 {
        tracker.record_output(1);
        assert_eq!(stages(&mut tracker), [(2, Reading), (3, Reading)]);
    }
}
