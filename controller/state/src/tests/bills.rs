//! Usage stays exact over months, between two sites and across restores, or says that it is not.

use std::collections::BTreeMap;

use izar_common::clock::Hlc;
use izar_common::wire::{Extensible, level};

use super::workload::set_up;
use crate::access::external_services::ProviderAccess;
use crate::base::names::{CalendarDay, DisplayNameOwner, RemovedTenantOrProjectId, SiteLife};
use crate::calendar::{self, ZonedDayCache};
use crate::command::{Command, CommandBatch, CommandReply};
use crate::fixture::{close_turn, create_key, name, open_turn, origin};
use crate::partner::PartnerReplicationFeed;
use crate::reports::{self, UsageGapReason, UsageGranularity, UsageReport, UsageReportRange};
use crate::site_date::DAY_MS;
use crate::sites::PartnerSiteCommand;
use crate::sites::digest::AntiEntropyExpiryCutoff;
use crate::turns::last_use::ApiKeyLastUse;
use crate::turns::{ControllerIncarnation, TurnOutcome};
use crate::{Project, ReplicatedState, SharedReplicatedState, Tenant};

mod budgets;
mod cached;

struct Site {
    state: SharedReplicatedState,
    now_ms: u64,
}

impl Site {
    /// A site with the key `k`, and room for 20 tallies, at noon on 1 January 2027.
    fn new(id: &str, level: u16) -> Self {
        let mut state = ReplicatedState::new(name(id));
        state.ledger.capacity = 20;
        let site = Self {
            state: SharedReplicatedState::new(state),
            now_ms: calendar::parse_time("2027-01-01T12:00:00Z").unwrap(),
        };
        site.run(set_up(level));
        site
    }

    fn origin(&self) -> ControllerIncarnation {
        origin(
            self.state
                .read(|state| state.last_incarnation_of(&name("c1")))
                .max(1),
        )
    }

    fn accepts(&self, commands: Vec<Command>) -> bool {
        let seq = self.state.applied() + 1;
        let batch = CommandBatch {
            origin: self.origin(),
            seq,
            oldest_in_flight_seq: seq,
            proposed_at: Hlc::from_ms(self.now_ms),
            commands,
        };
        let applied = self.state.write(|state| state.apply(seq, &batch));
        !applied.is_ignored
            && applied
                .replies
                .iter()
                .all(|reply| *reply == CommandReply::Done)
    }

    #[track_caller]
    fn run(&self, commands: Vec<Command>) {
        assert!(self.accepts(commands));
    }

    fn report_level(&self, level: u16) {
        self.run(set_up(level).split_off(1));
    }

    fn today(&self) -> CalendarDay {
        ZonedDayCache::default().today("UTC", self.now_ms).day
    }

    /// The commands of a turn whose answer has this many tokens.
    fn turn(&self, key: &str, tokens: u32) -> Vec<Command> {
        let id = rand::random();
        let mut commands = vec![
            open_turn(id, key, self.origin().incarnation),
            close_turn(id),
        ];
        if let [
            Command::OpenTurn(opening),
            Command::CloseTurn {
                outcome: TurnOutcome::Finished { usage, .. },
                ..
            },
        ] = &mut commands[..]
        {
            opening.admission_terms.day = self.today();
            opening.admission_terms.day_began_ms = self.now_ms / DAY_MS * DAY_MS;
            opening.admission_terms.tokens = 1_000;
            usage.completion_tokens = tokens;
        }
        commands
    }

    /// One call on each of the next days.
    fn work(&mut self, days: u64) {
        for _ in 0..days {
            self.run(self.turn("k", 2));
            self.now_ms += DAY_MS;
        }
    }

    fn report(&self, by: UsageGranularity, from: Option<&str>) -> UsageReport {
        let period = UsageReportRange {
            from: from.map(str::to_owned),
            to: None,
            by,
        };
        reports::usage_report(&self.state, None, &period, self.now_ms).unwrap()
    }

    fn monthly_calls(&self) -> Vec<u64> {
        let lines = self.report(UsageGranularity::Month, None).lines;
        lines.iter().map(|line| line.calls).collect()
    }

    fn gaps(&self, from: Option<&str>) -> Vec<String> {
        let gaps = self
            .report(UsageGranularity::Month, from)
            .incomplete
            .into_iter();
        gaps.map(|gap| {
            format!(
                "{:?} {}..{}",
                gap.reason,
                gap.from.unwrap_or_default(),
                gap.to
            )
        })
        .collect()
    }

    /// The site as its rows describe it.
    fn copy(&self) -> Self {
        self.state.read(|state| {
            let rows = state.rows().map(|row| row.value);
            let mut copy =
                ReplicatedState::from_rows(state.site().clone(), state.applied_index(), rows)
                    .unwrap();
            copy.ledger.capacity = state.ledger.capacity;
            Self {
                state: SharedReplicatedState::new(copy),
                now_ms: self.now_ms,
            }
        })
    }

    fn restore(&mut self, backup: &Self) {
        self.state = backup.copy().state;
        self.state.write(|state| state.begin_life(2));
        self.report_level(level::FEATURE_LEVEL_3);
    }
}

/// Introduces two sites with these lives, and ships rows until they agree.
fn connect(sites: [(&Site, u64); 2]) {
    let directions = [(sites[0], sites[1]), (sites[1], sites[0])];
    for ((site, own), (other, theirs)) in directions {
        let (partner, level) = other
            .state
            .read(|state| (state.site().clone(), state.level()));
        let was = site
            .state
            .read(|state| state.partner()?.met.last().copied());
        let mut orders = vec![
            PartnerSiteCommand::Pair {
                partner,
                life: SiteLife(own),
            },
            PartnerSiteCommand::Level(level),
        ];
        let life = SiteLife(theirs);
        orders.extend((was != Some(life)).then_some(PartnerSiteCommand::Meet {
            was,
            life,
            first_met: None,
        }));
        site.run(orders.into_iter().map(Command::Sites).collect());
    }
    for feed in PartnerReplicationFeed::ALL.repeat(20) {
        for ((site, _), (other, _)) in directions {
            if let Some((shipment, records)) =
                site.state.read(|state| state.next_shipment(feed, 1 << 20))
            {
                let ack = shipment.to_ack(&records, site.now_ms, *records.end());
                let merge = Command::Sites(PartnerSiteCommand::Merge(shipment.into()));
                other.run(vec![merge]);
                site.run(vec![Command::Sites(PartnerSiteCommand::Acknowledge(ack))]);
            }
        }
    }
    let cutoff = AntiEntropyExpiryCutoff {
        expires_ms: 0,
        day: CalendarDay(u32::MAX),
    };
    let ours = sites[0].0.state.shared_digest(cutoff);
    assert_eq!(ours.incomparable_buckets(), 0);
    assert_eq!(ours, sites[1].0.copy().state.shared_digest(cutoff));
}

/// Memory holds 20 days. With `IZAR_USAGE_KEYS=10000`, that is its real size.
#[test]
fn thirteen_months_of_daily_use_have_exact_totals() {
    let count: u32 = std::env::var("IZAR_USAGE_KEYS").map_or(10, |text| text.parse().unwrap());
    let mut site = Site::new("east", level::FEATURE_LEVEL_3);
    let capacity = 20 * count as usize;
    site.state.write(|state| state.ledger.capacity = capacity);
    let mut keys: Vec<_> = (1..count).map(|number| format!("k{number}")).collect();
    site.run(keys.iter().map(|id| create_key(id)).collect());
    keys.push("k".into());

    let mut expected = BTreeMap::<_, [u64; 4]>::new();
    for day in 0..365 + 31 {
        let month = site.today().to_string()[..7].to_owned();
        let mut commands = Vec::new();
        for (number, key) in (0..).zip(&keys) {
            let tokens = (number * 7 + day) % 900;
            commands.extend(site.turn(key, tokens));
            let sums = expected.entry((month.clone(), key.clone())).or_default();
            *sums = [sums[0] + 1, sums[1] + 3, sums[2] + u64::from(tokens), 0];
        }
        site.run(commands);
        site.now_ms += DAY_MS;
    }

    let report = site.copy().report(UsageGranularity::Month, None);
    assert_eq!(report.incomplete, []);
    assert_eq!(report.lines.len(), 13 * keys.len());
    for line in report.lines {
        let sums = [
            line.calls,
            line.prompt_tokens,
            line.completion_tokens,
            line.reserved_tokens,
        ];
        assert_eq!(
            Some(sums),
            expected.remove(&(line.day, line.key.to_string()))
        );
    }
    site.state.read(|state| {
        assert_eq!(
            state
                .tallies(CalendarDay(0)..=CalendarDay(u32::MAX))
                .count(),
            capacity
        );
        let stored = state.bulk.entries(izar_tables::KeyRange::rows());
        let bytes: usize = stored.map(|row| row.key.len() + row.value.len()).sum();
        println!("the archive has {bytes} bytes");
    });
}

#[test]
fn late_turns_and_wrong_clocks_change_archived_days() {
    let mut site = Site::new("east", level::FEATURE_LEVEL_3);
    let mut slow = site.turn("k", 100);
    let end = slow.split_off(1);
    let backdated = site.turn("k", 10);
    site.run(slow);
    site.work(40);
    site.run(end);
    site.work(19);
    site.run(backdated);
    site.now_ms += 3_653 * DAY_MS;
    site.work(31);

    assert_eq!(site.monthly_calls(), [33, 28, 31]);
    let january = &site.report(UsageGranularity::Month, None).lines[0];
    assert_eq!(
        (january.completion_tokens, january.reserved_tokens),
        (172, 0)
    );
    assert_eq!(
        site.report(UsageGranularity::Month, Some("2027-01-30"))
            .lines[0]
            .calls,
        2
    );
}

#[test]
fn a_report_with_too_many_lines_names_what_it_leaves_out() {
    let mut site = Site::new("east", level::FEATURE_LEVEL_3);
    site.work(59);
    let UsageReport { lines, incomplete } = site.report(UsageGranularity::Day, None);
    assert_eq!((lines.len(), &*lines[0].day), (28, "2027-02-01"));
    assert_eq!(
        (incomplete[0].reason, &*incomplete[0].to),
        (UsageGapReason::TooLong, "2027-01-31")
    );
}

#[test]
fn a_long_partition_a_restore_and_a_new_site_count_every_call_once() {
    let [mut east, mut west] = ["east", "west"].map(|id| Site::new(id, level::FEATURE_LEVEL_3));
    connect([(&east, 1), (&west, 2)]);
    east.work(45);
    let backup = east.copy();
    east.work(75);
    west.work(120);
    assert_eq!(east.gaps(None), ["OtherSite 2027-01-01..2027-05-01"]);
    let check = |sites: [(&Site, u64); 2]| {
        connect(sites);
        for (site, _) in sites {
            assert_eq!(site.monthly_calls(), [62, 56, 62, 60]);
            assert_eq!(site.gaps(None), [""; 0]);
        }
    };
    check([(&east, 1), (&west, 2)]);

    east.restore(&backup);
    assert_eq!(east.gaps(None), ["OtherSite ..2027-05-01"]);
    check([(&east, 3), (&west, 2)]);
    check([(&east, 3), (&Site::new("west", level::FEATURE_LEVEL_3), 4)]);
}

#[test]
fn days_that_an_earlier_level_dropped_are_flagged_at_both_sites() {
    let mut east = Site::new("east", level::FEATURE_LEVEL_2);
    east.work(21);
    assert_eq!(east.gaps(None), [""; 0]);
    east.work(31);
    let dropped = ["Dropped ..2027-01-31"];
    assert_eq!(east.gaps(None), dropped);

    east.report_level(level::FEATURE_LEVEL_3);
    let last_use = east.state.read(|state| state.last_use(&name("k")));
    assert_eq!(last_use, Some(ApiKeyLastUse::On(CalendarDay(20_270_221))));
    let west = Site::new("west", level::FEATURE_LEVEL_2);
    connect([(&east, 1), (&west, 2)]);
    east.work(7);
    connect([(&east, 1), (&west, 2)]);
    let west = Site::new("west", level::FEATURE_LEVEL_3);
    connect([(&east, 1), (&west, 3)]);
    for site in [east.copy(), west] {
        assert_eq!(site.monthly_calls(), [28]);
        assert_eq!(site.gaps(None), dropped);
        assert_eq!(site.gaps(Some("2027-02-01")), [""; 0]);
    }
}

#[test]
fn a_restore_of_a_single_site_flags_the_lost_days_in_the_tenants_zone() {
    let mut site = Site::new("east", level::FEATURE_LEVEL_3);
    let time_zone = "Pacific/Auckland".into();
    site.run(vec![Command::PutTenant(Tenant {
        time_zone,
        ..Tenant::new(name("default"))
    })]);
    let backup = site.copy();
    site.work(3);
    site.restore(&backup);
    site.work(9);
    assert_eq!(site.copy().gaps(None), ["Restored 2027-01-02..2027-01-05"]);
    assert_eq!(site.gaps(Some("2027-01-06")), [""; 0]);
}

#[test]
fn the_last_use_recovers_from_a_wrong_clock_and_goes_with_its_key() {
    let mut site = Site::new("east", level::FEATURE_LEVEL_3);
    let last_use = |site: &Site| site.copy().state.read(|state| state.last_use(&name("k")));
    assert_eq!(last_use(&site), None);
    let start_ms = site.now_ms;
    for (after_ms, noted_ms) in [(0, 0), (59_000, 0), (DAY_MS, DAY_MS), (70_000, 70_000)] {
        site.now_ms = start_ms + after_ms;
        site.work(1);
        assert_eq!(
            last_use(&site),
            Some(ApiKeyLastUse::At(start_ms + noted_ms))
        );
    }
    site.run(vec![
        Command::RevokeKey(name("k")),
        Command::DeleteKey(name("k")),
    ]);
    assert_eq!(last_use(&site), None);
}

#[test]
fn only_an_unused_removed_project_frees_its_name_and_passes_nothing_on() {
    let put = |id, tenant| vec![Command::PutProject(Project::new(name(id), name(tenant)))];
    let remove = |id| vec![Command::Remove(RemovedTenantOrProjectId::Project(name(id)))];
    let named = |tenant| DisplayNameOwner::Project(name("risk"), name(tenant));
    let mut east = Site::new("east", level::FEATURE_LEVEL_2);
    east.run(vec![Command::PutTenant(Tenant::new(name("bank")))]);
    east.run([put("risk", "default"), remove("risk")].concat());
    assert!(
        !east.accepts(put("risk", "bank")),
        "old logs replay as they did"
    );

    east.report_level(level::FEATURE_LEVEL_3);
    east.run(put("risk", "default"));
    assert!(!east.accepts(put("risk", "bank")));
    east.run(vec![
        Command::SetDisplayName {
            of: named("default"),
            name: Some("风控部".into()),
        },
        Command::SetProviderAccess {
            project: name("risk"),
            provider: "far".into(),
            access: Some(Extensible(ProviderAccess {
                documents: true,
                real_numbers: None,
            })),
        },
    ]);
    let west = Site::new("west", level::FEATURE_LEVEL_3);
    connect([(&east, 1), (&west, 2)]);
    east.run(remove("risk"));
    assert!(!east.accepts(put("risk", "nobody")));
    east.run(put("risk", "bank"));
    connect([(&east, 1), (&west, 2)]);
    west.copy().state.read(|state| {
        assert!(state.tenant_owns_project(&name("bank"), &name("risk")));
        assert!(
            state.config.removals.is_empty() && state.config.external_services.providers.is_empty()
        );
        assert_eq!(state.display_name(&named("default")), Some("风控部"));
        assert_eq!(state.display_name(&named("bank")), None);
    });

    east.work(1);
    east.run([vec![Command::RevokeKey(name("k"))], remove("default")].concat());
    assert!(!east.accepts(put("default", "bank")));
}
