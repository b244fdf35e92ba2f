//! A site whose clocks jump, and that is stopped and restored.

use izar_common::clock::Hlc;
use izar_common::id::{ContextId, Hash, TurnId};
use izar_common::wire::{Extensible, level};
use rand::prelude::*;

use super::workload::{chat, erase, indexes, random_commands, set_up};
use crate::ReplicatedState;
use crate::audit::{self, LegalHold};
use crate::cluster::alerts;
use crate::cluster::last_backup::LastBackup;
use crate::command::{Command, CommandBatch};
use crate::fixture::{name, origin};
use crate::items::tags::FileMetadataDigests;
use crate::items::{self, ItemKind, ProjectItem};
use crate::site_date::{
    AuditSegmentExpiryCommand, ClockConfirmation, DAY_MS as DAY, ReplicatedSiteClock,
    SiteClockOrAuditExpiryCommand, SiteClockTick,
};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const YEAR: u64 = 365 * DAY;
const START: u64 = 50 * YEAR;

struct Site {
    state: ReplicatedState,
    clock_ms: u64,
}

impl Site {
    fn new(clock_ms: u64) -> Self {
        let state = ReplicatedState::new(name("east"));
        let mut site = Self { state, clock_ms };
        site.apply(set_up(level::FEATURE_LEVEL_3));
        site.order(SiteClockOrAuditExpiryCommand::Begin {
            date: Extensible(ReplicatedSiteClock::initial(clock_ms, u64::MAX)),
            unrecorded: 0,
        });
        site.run(0);
        site
    }

    fn apply(&mut self, commands: Vec<Command>) {
        let seq = self.state.applied_index() + 1;
        let batch = CommandBatch {
            origin: origin(1),
            seq,
            oldest_in_flight_seq: seq,
            proposed_at: Hlc::from_ms(self.clock_ms),
            commands,
        };
        self.state.apply(seq, &batch);
    }

    fn order(&mut self, order: SiteClockOrAuditExpiryCommand) {
        self.apply(vec![Command::Ageing(order)]);
    }

    fn date(&self) -> ReplicatedSiteClock {
        self.state.date().unwrap().clone()
    }

    fn tick(&mut self, elapsed_ms: u64, has_gap: bool) {
        self.order(SiteClockOrAuditExpiryCommand::Tick(Extensible(
            SiteClockTick {
                version: self.date().version,
                elapsed_ms,
                has_gap,
                clock_ms: Some(self.clock_ms),
            },
        )));
        while self.state.has_expired(self.clock_ms) {
            self.apply(vec![Command::Expire]);
        }
    }

    /// Notices a jump, then lets time pass.
    fn run(&mut self, ms: u64) {
        self.tick(0, false);
        for _ in 0..ms / (5 * MINUTE) {
            self.clock_ms += 5 * MINUTE;
            self.tick(5 * MINUTE, false);
        }
    }

    fn stop_for(&mut self, ms: u64) {
        self.clock_ms += ms;
        self.tick(0, true);
    }

    fn confirm(&mut self, keeps_ages: bool) {
        let clock_ms = self.clock_ms;
        self.order(SiteClockOrAuditExpiryCommand::Confirm(Extensible(
            ClockConfirmation {
                clock_ms,
                keeps_ages,
            },
        )));
    }

    fn chat(&mut self) -> TurnId {
        let turn = TurnId(u128::from(self.clock_ms) << 80 | u128::from(self.state.applied_index()));
        self.apply(chat(turn, None, Vec::new()));
        turn
    }

    fn reads(&self, turn: TurnId) -> bool {
        self.state
            .context_tree(&name("default"), turn, self.clock_ms)
            .is_some()
    }

    fn stores(&self, turn: TurnId) -> bool {
        !self
            .state
            .chain(&name("default"), ContextId(turn))
            .is_empty()
    }

    fn assert_expire_in(&mut self, ms: u64, turns: &[TurnId]) {
        self.run(ms - 5 * MINUTE);
        assert!(turns.iter().all(|turn| self.reads(*turn)), "too early");
        self.run(10 * MINUTE);
        assert!(!turns.iter().any(|turn| self.stores(*turn)), "too late");
    }

    /// Ends a segment that is kept for two days.
    fn seal(&mut self) -> AuditSegmentExpiryCommand {
        self.chat();
        let segment = AuditSegmentExpiryCommand {
            segment: 1,
            last: self.state.audit_seq(),
            last_ms: self.clock_ms,
            retention_ms: 2 * DAY,
        };
        self.chat();
        segment
    }

    fn drops(&mut self, segment: AuditSegmentExpiryCommand) -> bool {
        self.order(SiteClockOrAuditExpiryCommand::ExpireTrail(Extensible(
            segment,
        )));
        self.state.audit_trail_start().unwrap().expired == segment.last
    }
}

#[test]
fn data_gets_its_retention_whatever_the_clocks_show_meanwhile() {
    for wrong_ms in [START, START + HOUR, START + YEAR, START - YEAR] {
        for is_corrected in [false, true] {
            let mut site = Site::new(START);
            let before = site.chat();
            site.clock_ms = wrong_ms;
            site.apply(vec![Command::Expire]);
            let during = site.chat();
            site.run(HOUR);
            assert_eq!(site.date().is_trusted, wrong_ms == START);

            if is_corrected {
                site.clock_ms = START + HOUR;
                site.run(0);
                assert!(site.date().is_trusted);
            }
            site.assert_expire_in(23 * HOUR, &[before, during]);
        }
    }
}

#[test]
fn a_confirmation_ages_only_what_was_stored_before_the_stop() {
    let mut site = Site::new(START);
    let old = site.chat();
    site.clock_ms += 3 * DAY;
    let mut new = vec![site.chat()];
    site.stop_for(0);
    new.extend((0..10).map(|_| site.chat()));
    site.run(HOUR);
    assert!(site.reads(old));

    site.confirm(false);
    assert_eq!(site.state.count_expiring_contexts(&site.date(), 100), 1);
    assert!(!site.reads(old) && site.reads(new[0]));
    site.assert_expire_in(23 * HOUR, &new);
    assert!(!site.stores(old));
}

#[test]
fn what_was_stored_since_a_stop_outlasts_several_leaps() {
    let mut site = Site::new(START);
    // The servers were off, and then suspended before the first tick.
    site.clock_ms += 6 * DAY;
    let turn = site.chat();
    site.tick(3 * DAY, true);
    assert!(!site.date().is_trusted && site.reads(turn));

    site.confirm(false);
    site.assert_expire_in(DAY, &[turn]);
}

#[test]
fn a_site_that_began_with_a_wrong_date_keeps_the_ages_of_its_data() {
    for (wrong_ms, keeps_ages) in [(START + YEAR, false), (START - YEAR, true)] {
        let mut site = Site::new(wrong_ms);
        let before = site.chat();
        site.clock_ms = START;
        site.run(0);
        site.confirm(keeps_ages);
        let after = site.chat();

        let listed = crate::reports::list_contexts(&site.state, &name("default"), None);
        assert!(
            listed
                .contexts
                .iter()
                .all(|one| one.expires_ms == START + DAY)
        );
        site.assert_expire_in(DAY, &[before, after]);
        assert!(site.date().is_trusted);
    }
}

#[test]
fn small_jumps_and_short_stops_add_up() {
    for (step_ms, has_gap, allowed) in [(MINUTE, false, 5), (11 * MINUTE, true, 3)] {
        let mut site = Site::new(START);
        for count in 1..100 {
            site.clock_ms += step_ms;
            site.tick(0, has_gap);
            assert_eq!(site.date().is_trusted, count <= allowed, "{count}");
        }
        site.clock_ms = START;
        site.run(0);
        assert!(site.date().is_trusted);
    }
}

#[test]
fn a_daily_restart_needs_no_confirmation() {
    let mut site = Site::new(START);
    for _ in 0..4 {
        site.stop_for(25 * MINUTE);
        assert!(site.date().is_trusted);
        site.run(DAY);
    }
}

#[test]
fn elapsed_time_that_no_clock_confirms_does_not_count() {
    let mut site = Site::new(START);
    let turn = site.chat();
    site.tick(YEAR, false);
    site.assert_expire_in(DAY, &[turn]);
}

#[test]
fn a_jump_does_not_forget_an_erasure() {
    let mut site = Site::new(START);
    let turn = site.chat();
    site.apply(vec![erase(Some(turn))]);
    site.clock_ms += YEAR;
    site.run(23 * HOUR);
    assert_eq!(site.state.erasures().count(), 1);
    site.run(2 * HOUR);
    assert_eq!(site.state.erasures().count(), 0);
}

#[test]
fn alerts_and_backups_do_not_stay_in_the_future() {
    let mut site = Site::new(START);
    site.clock_ms += YEAR;
    let alert = alerts::AlertId {
        rule: "IzarDateUnconfirmed".into(),
        subject: String::new(),
    };
    let fire = alerts::AlertCommand::Update {
        fire: vec![(alert.clone(), String::new())],
        resolve: Vec::new(),
    };
    let backup = LastBackup {
        node: name("c1"),
        taken_ms: site.clock_ms,
        applied: 1,
        kept_as: String::new(),
    };
    site.apply(vec![Command::Alerts(fire), Command::NoteBackup(backup)]);

    site.clock_ms = START;
    site.run(0);
    assert!(site.state.alerts().alerts[&alert].fired_ms <= START);
    assert_eq!(site.state.last_backup().unwrap().taken_ms, START);
}

#[test]
fn a_restored_site_hides_what_is_overdue_without_deleting_it() {
    let mut site = Site::new(START);
    let old = site.chat();
    site.state.head.life_number += 1;
    site.stop_for(3 * DAY);
    let new = site.chat();
    assert!(site.stores(old) && !site.reads(old) && site.reads(new));

    site.clock_ms = START;
    assert!(site.reads(old));
}

#[test]
fn audit_records_age_by_the_date_and_not_by_the_time_in_them() {
    for wrong_ms in [START, START + YEAR, START - YEAR] {
        let mut site = Site::new(START);
        site.clock_ms = wrong_ms;
        let segment = site.seal();
        site.clock_ms = START;
        site.run(2 * DAY);
        assert!(!site.drops(segment));
        site.run(DAY + HOUR);
        assert!(site.drops(segment));
    }
}

#[test]
fn a_legal_hold_outlasts_a_confirmation() {
    let mut site = Site::new(START);
    let segment = site.seal();
    site.stop_for(YEAR);
    assert!(!site.drops(segment));

    let hold = LegalHold {
        name: name("case"),
        reason: String::new(),
        since_ms: START,
    };
    site.apply(vec![Command::Audit(audit::AuditCommand::Hold(hold))]);
    site.confirm(false);
    assert!(!site.drops(segment));
    site.apply(vec![Command::Audit(audit::AuditCommand::Release(name(
        "case",
    )))]);
    assert!(site.drops(segment));
}

#[test]
fn the_rows_hold_all_that_random_jumps_and_confirmations_leave() {
    for seed in 0..6 {
        println!("seed {seed}");
        let mut random = SmallRng::seed_from_u64(seed);
        let mut site = Site::new(START);
        for _ in 0..200 {
            match random.random_range(0..30) {
                0 => site.clock_ms = START + random.random_range(0..3 * DAY),
                1 => site.stop_for(random.random_range(0..DAY)),
                2 => site.confirm(random.random()),
                3 => site.run(HOUR),
                _ => site.apply(random_commands(&site.state, &mut random)),
            }
        }
        site.run(0);
        let rows = site.state.rows().map(|row| row.value);
        let mut loaded = ReplicatedState::from_rows(name("east"), 0, rows).unwrap();
        assert_eq!(loaded.date(), site.state.date());
        assert_eq!(indexes(&mut loaded), indexes(&mut site.state));
    }
}

impl Site {
    fn upload(&mut self, lifetime_ms: u64) -> ProjectItem {
        let id = u128::from(self.clock_ms) << 80 | u128::from(self.state.applied_index());
        let part = super::items::part(
            id,
            ItemKind::File {
                digest: Hash([1; 32]),
            },
            &[],
            (0, 1),
        );
        let file = part.item.clone();
        self.apply(vec![Command::Items(items::ItemCommand::Put(part, vec![1]))]);
        self.tag(&file, Some(lifetime_ms));
        file
    }

    fn tag(&mut self, file: &ProjectItem, lifetime_ms: Option<u64>) {
        let tags = FileMetadataDigests {
            key: self.state.applied_index(),
            lifetime_ms,
            ..FileMetadataDigests::empty_for(file)
        };
        self.apply(vec![Command::Items(items::ItemCommand::Tag(vec![
            Extensible(tags),
        ]))]);
    }

    fn has(&self, file: &ProjectItem) -> bool {
        self.state.item(&file.project, file.id).is_some()
    }
}

#[test]
fn later_tags_do_not_change_a_lifetime() {
    for later in [None, Some(MINUTE), Some(DAY)] {
        let mut site = Site::new(START);
        let file = site.upload(HOUR);
        site.tag(&file, later);
        site.run(55 * MINUTE);
        assert!(site.has(&file), "{later:?}");
        site.run(10 * MINUTE);
        assert!(!site.has(&file), "{later:?}");
    }
}

#[test]
fn a_file_is_erased_at_the_end_of_its_lifetime_whatever_the_clock_does() {
    for jump_ms in [0, YEAR as i64, -(YEAR as i64)] {
        let mut site = Site::new(START);
        let before = site.upload(2 * HOUR);
        site.clock_ms = site.clock_ms.saturating_add_signed(jump_ms);
        site.run(HOUR);
        let after = site.upload(2 * HOUR);
        // As under a new master key.
        site.tag(&before, Some(2 * HOUR));

        site.run(55 * MINUTE);
        assert!(site.has(&before), "{jump_ms}");
        site.run(10 * MINUTE);
        assert!(!site.has(&before) && site.has(&after), "{jump_ms}");
        assert!(site.state.has_erasure(&before.project, before.id.0));
        site.run(HOUR);
        assert!(!site.has(&after), "{jump_ms}");
    }
}

#[test]
fn a_confirmation_ends_the_files_from_before_a_stop_and_spares_the_later_ones() {
    let mut site = Site::new(START);
    let before = site.upload(2 * HOUR);
    site.stop_for(3 * DAY);
    let after = site.upload(2 * HOUR);
    // It was suspended just before, which the date learns only now.
    site.clock_ms += 3 * HOUR;
    site.tick(3 * HOUR, false);
    site.confirm(false);
    site.run(115 * MINUTE);
    assert!(!site.has(&before) && site.has(&after));
    site.run(10 * MINUTE);
    assert!(!site.has(&after));
}

#[test]
fn a_date_that_was_read_just_before_a_leap_expires_no_records() {
    let mut site = Site::new(START);
    let earlier = site.date();
    site.stop_for(90 * DAY);
    site.confirm(false);
    let segment = AuditSegmentExpiryCommand {
        segment: 1,
        last: 1,
        last_ms: START,
        retention_ms: DAY,
    };
    assert_eq!(
        site.state
            .last_expired_unheld_segment(&[segment], &earlier, None),
        None
    );
}
