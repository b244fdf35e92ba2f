//! Simulates days of random arrivals, with the default times and replicas that take ten minutes to load.

use super::*;

const DAY_S: u32 = 86_400;
const LOADING_S: u32 = 600;
const MAX_REPLICAS: u32 = 6;

/// An answer takes `alone_s`, and `per_job_s` more for each job in its batch.
#[derive(Debug, Clone, Copy)]
struct Model {
    batch: u32,
    alone_s: f64,
    per_job_s: f64,
}

const SMALL_BATCH: Model = Model {
    batch: 4,
    alone_s: 10.0,
    per_job_s: 0.0,
};
const HALF_SPEED_WHEN_FULL: Model = Model {
    batch: 32,
    alone_s: 10.0,
    per_job_s: 0.3,
};
const QUARTER_SPEED_WHEN_FULL: Model = Model {
    batch: 32,
    alone_s: 5.0,
    per_job_s: 0.5,
};

struct Day {
    /// Each number of replicas in turn.
    replicas: Vec<u32>,
    waiting_s: u32,
}

impl Day {
    /// How often a replica was added after one had been drained.
    fn reversals(&self) -> usize {
        let steps = self.replicas.windows(3);
        steps.filter(|n| n[1] < n[0] && n[1] < n[2]).count()
    }
}

/// Draws from a Poisson distribution, with a linear congruential generator.
fn poisson(seed: &mut u64, mean: f64) -> u32 {
    let mut left = mean.exp();
    let mut count = 0;
    loop {
        *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        left *= *seed as f64 / u64::MAX as f64;
        if left <= 1.0 {
            return count;
        }
        count += 1;
    }
}

/// `load` gives the arrivals at each second, in units of what one replica can answer.
fn day(model: Model, mut seed: u64, load: impl Fn(u32) -> f64) -> Day {
    let answers_per_s = |jobs: f64| jobs / (model.alone_s + model.per_job_s * jobs);
    let capacity = answers_per_s(model.batch.into());
    let mut sample = DeploymentLoadSample {
        desired: 1,
        ready: 1,
        ..DeploymentLoadSample::default()
    };
    let mut trend = LoadTrend::new(sample);
    let mut day = Day {
        replicas: vec![1],
        waiting_s: 0,
    };
    let mut requests: u32 = 0;
    let mut loaded_s = 0;
    for now_s in 0..DAY_S {
        sample.is_starting = now_s < loaded_s;
        sample.ready = sample.desired - u32::from(sample.is_starting);
        sample.slots = sample.ready * model.batch;

        let ready = f64::from(sample.ready);
        let running = requests.min(sample.slots);
        requests -=
            poisson(&mut seed, ready * answers_per_s(f64::from(running) / ready)).min(running);
        requests += poisson(&mut seed, load(now_s) * capacity);
        // The queue holds two minutes of work, and workers see only its head.
        requests = requests.min(sample.slots + (120.0 * ready * capacity) as u32);
        sample.jobs = requests.min(sample.slots + sample.ready);
        day.waiting_s += u32::from(requests > sample.slots);

        trend.observe(sample, &ServingOptions::default());
        if sample.desired < MAX_REPLICAS && trend.reason_to_add().is_some() {
            sample.desired += 1;
            loaded_s = now_s + LOADING_S;
            day.replicas.push(sample.desired);
        } else if sample.desired > 1 && trend.reason_to_drain().is_some() {
            sample.desired -= 1;
            day.replicas.push(sample.desired);
        }
    }
    day
}

/// Every tenth of a replica, so that some load is near each threshold.
fn steady_days(model: Model, reversals: usize) {
    for tenths in 3..=32_u64 {
        let load = tenths as f64 / 10.0;
        let day = day(model, tenths, |_| load);
        let case = format!("{model:?} at {load}: {:?}", day.replicas);
        let most = f64::from(*day.replicas.iter().max().unwrap());
        assert!(day.reversals() <= reversals, "{case}");
        assert!(load < most && most < load + 3.0, "{case}");
        assert!(day.waiting_s < DAY_S / 8, "{case}: {}", day.waiting_s);
    }
}

#[test]
fn no_steady_load_oscillates() {
    steady_days(SMALL_BATCH, 0);
    steady_days(HALF_SPEED_WHEN_FULL, 0);
}

#[test]
fn a_load_that_only_seems_to_fit_into_fewer_replicas_is_tried_once() {
    steady_days(QUARTER_SPEED_WHEN_FULL, 1);
}

#[test]
fn replicas_rise_and_fall_once_in_a_working_day() {
    let load = |now_s: u32| {
        let hour = f64::from(now_s) / 3600.0;
        0.2 + 3.0 * ((hour - 6.0) / 14.0 * std::f64::consts::PI).sin().max(0.0)
    };
    for model in [SMALL_BATCH, HALF_SPEED_WHEN_FULL] {
        for seed in 0..5 {
            let day = day(model, seed, load);
            let case = format!("{model:?}, seed {seed}: {:?}", day.replicas);
            assert_eq!(day.reversals(), 0, "{case}");
            assert!(
                day.replicas.contains(&4) && day.replicas.ends_with(&[1]),
                "{case}"
            );
            assert!(day.waiting_s < DAY_S / 12, "{case}: {}", day.waiting_s);
        }
    }
}

#[test]
fn bursts_of_ten_minutes_do_not_reload_a_replica_each() {
    for period_s in [1_200_u32, 1_800, 3_600, 7_200] {
        let load = |now_s: u32| if now_s % period_s < 600 { 1.2 } else { 0.4 };
        let day = day(HALF_SPEED_WHEN_FULL, period_s.into(), load);
        assert!(
            day.reversals() <= 1 && day.replicas.ends_with(&[2]),
            "every {period_s} s: {:?}",
            day.replicas
        );
    }
}
