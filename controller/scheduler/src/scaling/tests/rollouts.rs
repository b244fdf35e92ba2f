//! Changes whose workers cannot start, or hang while loading.

use super::*;

fn with_batch(replicas: u32, max_batch: u32) -> Deployment {
    let mut changed = deployment("m", replicas);
    changed.engine.max_batch = max_batch;
    changed
}

impl Site {
    /// `None` unless the change has failed.
    fn is_reverted(&self) -> Option<bool> {
        let config = self.state.config_snapshot();
        Some(config.failed_change(&name("m"))?.is_reverted)
    }
}

#[test]
fn an_outage_is_foretold_and_ends_with_the_previous_workers() {
    for (gpus, replicas, is_down, is_reverted) in [
        (1, 1, true, true),
        (2, 2, false, true),
        (2, 1, false, false),
    ] {
        let mut site = Site::new(&[gpus]);
        site.apply(Command::Deploy(deployment("m", replicas)));
        site.run(30);
        let bad = with_batch(replicas, site.fatal_batch);
        site.apply(Command::Deploy(bad.clone()));
        let config = site.state.config_snapshot();
        assert_eq!(
            planner::rollouts::causes_downtime(&config, &site.fleet, &bad),
            is_down
        );
        site.run(10);
        assert_eq!(site.ready("m") == 0, is_down);
        site.run(40);
        assert_eq!(
            (site.ready("m"), site.is_reverted()),
            (replicas, Some(is_reverted))
        );
        assert_eq!(site.follow(600).len(), 1);
        assert_eq!(
            site.state.config_snapshot().deployment_of_any_site(&bad.id),
            Some(&bad)
        );
    }
}

#[test]
fn the_proven_settings_outlast_a_second_bad_change_and_a_restart() {
    let mut site = Site::new(&[1]);
    for max_batch in [site.fatal_batch, site.fatal_batch + 1] {
        site.apply(Command::Deploy(with_batch(1, max_batch)));
        site.run(12);
    }
    let rows = site.state.rows().map(|row| row.value);
    site.state =
        ReplicatedState::from_rows(name("east"), site.state.applied_index(), rows).unwrap();
    site.fleet = FleetView::new(site.now_ms);
    site.run(50);
    assert_eq!((site.ready("m"), site.is_reverted()), (1, Some(true)));

    site.apply(Command::Deploy(with_batch(1, 7)));
    site.run(40);
    assert_eq!((site.ready("m"), site.is_reverted()), (1, None));
    assert_eq!(
        site.state.config_snapshot().rollouts["m"].proven,
        with_batch(1, 7)
    );
    site.apply(Command::Undeploy(name("m")));
    assert!(site.state.config_snapshot().rollouts.is_empty());
}

#[test]
fn a_change_beside_the_previous_workers_succeeds_once_its_cause_is_gone() {
    let mut site = Site::new(&[2]);
    site.apply(Command::Deploy(with_batch(1, site.fatal_batch)));
    site.run(20);
    assert_eq!(site.is_reverted(), Some(false));
    site.fatal_batch += 1;
    site.run(30);
    assert_eq!((site.servers().as_str(), site.is_reverted()), ("a1", None));
}

#[test]
fn a_change_that_hangs_is_undone_after_three_load_times_and_ten_minutes_by_any_leader() {
    for (usual_s, limit_s) in [(20, 600), (900, 2700)] {
        let mut site = Site::new(&[1]);
        site.load_s = [(7, usual_s), (11, u32::MAX)].into();
        site.shows_load_progress = true;
        site.apply(Command::Deploy(with_batch(1, 7)));
        site.run(usual_s + 30);
        site.shows_load_progress = false;
        site.apply(Command::Deploy(with_batch(1, 11)));
        site.run(limit_s);
        assert_eq!((site.ready("m"), site.is_reverted()), (0, None));

        let rows = site.state.rows().map(|row| row.value);
        site.state =
            ReplicatedState::from_rows(name("east"), site.state.applied_index(), rows).unwrap();
        site.fleet = FleetView::new(site.now_ms);
        site.judge = Default::default();
        site.run(60);
        assert_eq!(site.is_reverted(), Some(true));
        site.run(usual_s + 30);
        assert_eq!(site.ready("m"), 1);
    }
}

#[test]
fn a_change_that_hangs_beside_the_previous_worker_is_reported_and_may_still_succeed() {
    let mut site = Site::new(&[2]);
    site.load_s = [(7, 700)].into();
    site.apply(Command::Deploy(with_batch(1, 7)));
    site.run(660);
    assert_eq!((site.ready("m"), site.is_reverted()), (1, Some(false)));
    site.run(60);
    assert_eq!((site.ready("m"), site.is_reverted()), (1, None));
}

#[test]
fn a_slow_load_is_not_undone_if_it_is_short_shows_progress_or_is_of_another_model() {
    for (load_s, shows_progress, is_other_model) in [
        (590, false, false),
        (2000, true, false),
        (2000, false, true),
    ] {
        let mut site = Site::new(&[1]);
        site.load_s = [(7, load_s)].into();
        site.shows_load_progress = shows_progress;
        let mut changed = with_batch(1, 7);
        if is_other_model {
            let mut manifest = commands::manifest();
            manifest.context += 1;
            changed.revision = manifest.revision();
            site.apply(Command::RegisterModel(manifest));
        }
        site.apply(Command::Deploy(changed.clone()));
        site.run(load_s + 30);
        let config = site.state.config_snapshot();
        assert_eq!(config.rollouts["m"].proven, changed);
        assert_eq!(config.usual_load_ms(&changed), u64::from(load_s) * 1000);
    }
}

#[test]
fn the_load_time_is_recorded_once() {
    let mut site = Site::new(&[1]);
    let mut config = site.state.config_snapshot();
    config.rollouts.clear();
    let (id, rollout) = site.judge.updates(&config, &site.fleet, 0).pop().unwrap();
    let rollout = rollout.unwrap();
    assert_eq!(rollout.load_ms, Some(20_000));

    config.rollouts.insert(id, rollout);
    assert!(site.judge.updates(&config, &site.fleet, 0).is_empty());
}

#[test]
fn a_failed_change_does_not_stop_scaling() {
    let mut site = Site::new(&[9]);
    site.apply(Command::Deploy(with_batch(1, site.fatal_batch)));
    site.jobs = 99;
    assert_eq!(site.run(150), [2, 3]);
    assert_eq!(site.ready("m"), 3);
}

#[test]
fn a_change_of_a_stopped_deployment_is_reverted_too_but_not_for_one_broken_server() {
    let mut too_large = with_batch(1, 7);
    too_large.constraints.gpus = 9;
    for (changed, is_reverted) in [
        (too_large, Some(true)),
        (with_batch(1, FATAL_BATCH), Some(true)),
        (with_batch(1, 7), None),
    ] {
        let mut site = Site::new(&[1, 1, 1]);
        site.apply(Command::Deploy(deployment("m", 0)));
        site.run(20);
        site.broken.push(name("a1"));
        site.apply(Command::Deploy(changed));
        site.run(70);
        assert_eq!((site.ready("m"), site.is_reverted()), (1, is_reverted));
    }
}
