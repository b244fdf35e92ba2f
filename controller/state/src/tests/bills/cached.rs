//! The count of cached tokens is exact or unknown, at both sites.

use super::*;

impl Site {
    /// A turn that finds this many of its three prompt tokens in a cache.
    fn cached_turn(&self, tokens: u32) -> Vec<Command> {
        let mut commands = self.turn("k", 2);
        if let Command::CloseTurn {
            outcome: TurnOutcome::Finished { usage, .. },
            ..
        } = &mut commands[1]
        {
            usage.cached_tokens = tokens;
        }
        commands
    }

    fn cached(&self, by: UsageGranularity) -> Vec<Option<u64>> {
        let lines = self.copy().report(by, None).lines;
        lines.iter().map(|line| line.cached_tokens).collect()
    }
}

#[test]
fn days_and_months_that_began_before_level_6_are_unknown() {
    let mut site = Site::new("east", level::FEATURE_LEVEL_5);
    site.run(site.cached_turn(1));
    site.report_level(level::FEATURE_LEVEL_6);
    for later_days in [1, 30, 1, 0] {
        site.run([site.cached_turn(0), site.cached_turn(2)].concat());
        site.now_ms += later_days * DAY_MS;
    }
    assert_eq!(
        site.cached(UsageGranularity::Day),
        [None, Some(2), Some(2), Some(2)]
    );
    assert_eq!(site.cached(UsageGranularity::Month), [None, Some(4)]);
}

#[test]
fn a_resumed_turn_counts_only_its_last_end() {
    let site = Site::new("east", level::FEATURE_LEVEL_6);
    let [open, finish]: [Command; 2] = site.cached_turn(3).try_into().unwrap();
    let Command::CloseTurn {
        turn,
        outcome: TurnOutcome::Finished {
            mut usage, details, ..
        },
    } = finish.clone()
    else {
        unreachable!("the turn finishes");
    };
    usage.cached_tokens = 1;
    let outcome = TurnOutcome::Cancelled { usage, details };
    site.run(vec![open, Command::CloseTurn { turn, outcome }]);
    assert_eq!(site.cached(UsageGranularity::Day), [Some(1)]);
    let resume = Command::ResumeTurn {
        turn,
        key: name("k"),
        origin: site.origin(),
    };
    site.run(vec![resume, finish]);
    assert_eq!(site.cached(UsageGranularity::Day), [Some(3)]);
}

#[test]
fn an_older_partner_gets_the_counts_once_it_is_upgraded_and_a_new_one_gets_all() {
    let mut east = Site::new("east", level::FEATURE_LEVEL_6);
    let west = Site::new("west", level::FEATURE_LEVEL_5);
    connect([(&east, 1), (&west, 2)]);
    // More sheets than one entry of a resync reads.
    for _ in 0..8 {
        east.run(east.cached_turn(2));
        east.now_ms += 31 * DAY_MS;
    }
    connect([(&east, 1), (&west, 2)]);
    assert_eq!(west.cached(UsageGranularity::Month), [None; 8]);

    west.report_level(level::FEATURE_LEVEL_6);
    west.run(west.cached_turn(1));
    let expected = [3, 2, 2, 2, 2, 2, 2, 2].map(Some);
    for (west, life) in [(west, 2), (Site::new("west", level::FEATURE_LEVEL_6), 3)] {
        connect([(&east, 1), (&west, life)]);
        assert_eq!(east.cached(UsageGranularity::Month), expected);
        assert_eq!(west.cached(UsageGranularity::Month), expected);
    }
}
