//! Sites with real disks lose each other in turn. The link is played by hand.

mod filtered;

use std::collections::BTreeMap;
use std::fs;

use izar_admin_types::audit::proof::AuditCheckpointSignerKey;
use izar_common::clock::Hlc;
use izar_common::id::TurnId;
use izar_common::seal::MasterKey;
use izar_common::seal::audit::AuditKey;
use izar_common::wire::Extensible;
use izar_consensus::raft::audit_tail::ConsecutiveAuditRecordBuffer;
use izar_consensus::store::{OpenedStateStore, StateStore, StateWriteBatch};
use izar_state::audit::{
    self, AuditCheckpoint, AuditCommand, AuditRecordLeadingFields, AuditedApiCall, LegalHold,
};
use izar_state::cluster::level::ProgramVersion;
use izar_state::command::{Command, CommandBatch, CommandReply, ControllerIncarnation};
use izar_state::fixture::name;
use izar_state::partner::PartnerReplicationFeed;
use izar_state::site_date::{DAY_MS, ReplicatedSiteClock};
use izar_state::sites::feed::ReplicationBacklog;
use izar_state::sites::trail_return::{
    ReturnedRecords, ReturnedTrailPart, TrailReturn, TrailReturnCommand, TrailReturnReceipt,
};
use izar_state::sites::{PartnerSiteCommand, SiteLife};
use izar_state::{ReplicatedState, RowChange};

use super::copies::{CopiedTrailReader, NextPart, WantedRecords};
use super::index;
use crate::audit::export::AuditExportFilter;
use crate::audit::index::AuditIndexStore;
use crate::audit::search::{self, AuditScanStart, AuditSearchQuery};
use crate::audit::{export, proof, verify};
use crate::sites::trail;

const RETENTION_MS: u64 = 200 * DAY_MS;
const ALL_TIME: Period = (None, None);

/// The first day, and the day after the last.
type Period = (Option<u64>, Option<u64>);

struct Site {
    dir: tempfile::TempDir,
    store: StateStore,
    state: ReplicatedState,
    own_records: ConsecutiveAuditRecordBuffer,
    incarnation: u64,
    day: u64,
}

/// A verified export.
struct Export {
    /// How often it has the call of each day, by the site that recorded it.
    calls: BTreeMap<(String, u64), usize>,
    missing: Vec<String>,
}

fn key() -> AuditKey {
    AuditKey::new(&MasterKey::from_bytes([7; 32]))
}

impl Site {
    /// Two sites that are made alike have the same records, as a site and its backup do.
    fn new(site: &str, day: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [rows, audit] = ["state", "audit"].map(|file| dir.path().join(file));
        let OpenedStateStore { store, state, .. } =
            StateStore::open(&rows, &audit, &name(site), &[1]).unwrap();
        let mut site = Self {
            dir,
            store,
            state,
            own_records: ConsecutiveAuditRecordBuffer::default(),
            incarnation: 1,
            day,
        };
        site.run(Command::ReportProgram {
            program: ProgramVersion::current(),
            members: vec![name("c1")],
        });
        site
    }

    /// Begins a new life with all that the site has.
    fn restored(mut self) -> Self {
        let start = self.state.begin_life(2);
        self.incarnation = start.starts + 1;
        self.write(Vec::new(), start.audit);
        self
    }

    fn run(&mut self, command: Command) {
        assert_eq!(self.try_run(command), CommandReply::Done);
    }

    fn try_run(&mut self, command: Command) -> CommandReply {
        let seq = self.state.applied_index() + 1;
        let batch = CommandBatch {
            origin: ControllerIncarnation {
                node: name("c1"),
                incarnation: self.incarnation,
            },
            seq,
            oldest_in_flight_seq: seq,
            proposed_at: Hlc::from_ms(self.day * DAY_MS),
            commands: vec![command],
        };
        let mut output = self.state.apply(seq, &batch);
        self.write(output.changes, output.audit);
        output.replies.remove(0)
    }

    fn write(&mut self, changes: Vec<RowChange>, audit: audit::AuditFrameBuffer) {
        for frame in audit::frames(audit.bytes()).flatten() {
            if !frame.is_envelope() {
                let seq = frame.record().unwrap().seq;
                self.own_records.push(seq, frame.bytes);
            }
        }
        self.store.put(StateWriteBatch {
            applied_index: self.state.applied_index(),
            changes,
            audit,
        });
    }

    /// Records a call on each of these days, and signs every third.
    fn serve(&mut self, days: std::ops::Range<u64>) {
        for day in days {
            self.day = day;
            let call = AuditedApiCall {
                turn: TurnId(u128::from(day * DAY_MS) << 80),
                address: [192, 0, 2, 1].into(),
                project: None,
                key: None,
                request: "GET /v1/models".into(),
                status: 200,
                code: None,
            };
            let calls = vec![call];
            self.run(Command::Audit(AuditCommand::Calls { calls, omitted: 0 }));
            if day % 3 == 0 {
                let progress = self.state.audit_progress().clone();
                let tree = progress.written;
                let checkpoint =
                    AuditCheckpoint::new(self.state.site(), progress.signed, &tree, &key());
                self.run(Command::Audit(AuditCommand::Checkpoint {
                    checkpoint,
                    tree,
                }));
            }
        }
    }

    fn link(&mut self, command: PartnerSiteCommand) {
        self.run(Command::Sites(command));
    }

    /// Pairs a new site, in this life, with a running one. The feeds do all that they can.
    fn join(&mut self, life: u64, other: &mut Self) {
        self.day = self.day.max(other.day);
        other.day = self.day;
        if let Some(lost) = other.state.partner() {
            other.link(PartnerSiteCommand::DeclareLost(lost.site.clone()));
        }
        self.pair(other, life);
        other.pair(self, life + 1);
        self.meet(other);
        other.meet(self);
        self.exchange(other);
    }

    fn pair(&mut self, other: &Self, life: u64) {
        let partner = other.state.site().clone();
        let life = SiteLife(life);
        self.link(PartnerSiteCommand::Pair { partner, life });
    }

    fn meet(&mut self, other: &Self) {
        let was = self.state.partner().unwrap().met.last().copied();
        let life = other.state.partner().unwrap().own_life.unwrap();
        if was != Some(life) {
            self.link(PartnerSiteCommand::Meet {
                was,
                life,
                first_met: None,
            });
        }
    }

    fn exchange(&mut self, other: &mut Self) {
        self.day = self.day.max(other.day);
        other.day = self.day;
        for feed in PartnerReplicationFeed::ALL.repeat(3) {
            self.ship(feed, other);
            other.ship(feed, self);
        }
    }

    fn ship(&mut self, feed: PartnerReplicationFeed, other: &mut Self) {
        let Some((mut shipment, records)) = self.state.next_shipment(feed, 1 << 20) else {
            return;
        };
        shipment.trail = audit::compress_frames(&self.own_records.read(&records).unwrap());
        other.link(PartnerSiteCommand::Merge(shipment.clone().into()));
        let received = other.state.partner().unwrap().trail_received;
        let ack = shipment.to_ack(&records, self.day * DAY_MS, received);
        self.link(PartnerSiteCommand::Acknowledge(ack));
    }

    /// Sends at most this many messages. Each arrives twice, and a new leader makes the next one.
    fn return_trails(&mut self, other: &mut Self, max_messages: usize) {
        let lives = self.state.lives().unwrap();
        for _ in 0..max_messages {
            let mut part = None;
            if self.state.returned_through(lives.from).is_some() {
                let Some(wanted) = WantedRecords::of(&self.state, RETENTION_MS) else {
                    return;
                };
                self.store.flush().unwrap();
                other.store.flush().unwrap();
                let mut reader = CopiedTrailReader::default();
                while part.is_none() {
                    match reader.next_part(&self.store.reader(), &wanted).unwrap() {
                        NextPart::Ready(ready) => part = Some(ready),
                        NextPart::Searching => {}
                        NextPart::Compare(seq) => {
                            let hash = trail::own_record_hash(&other.store.reader(), seq, false);
                            reader.compare(seq, hash.unwrap());
                        }
                    }
                }
            }
            let trails = self.state.trail_extents();
            let receive = TrailReturnCommand::Receive(Extensible(TrailReturn {
                lives,
                trails,
                part,
            }));
            other.link(PartnerSiteCommand::Trails(receive.clone()));
            other.link(PartnerSiteCommand::Trails(receive));
            let trails = other.state.trail_extents();
            let receipt = Extensible(TrailReturnReceipt { lives, trails });
            self.link(PartnerSiteCommand::Trails(TrailReturnCommand::Acknowledge(
                receipt,
            )));
        }
    }

    fn return_all(&mut self, other: &mut Self) {
        self.return_trails(other, 100);
        assert_eq!(self.backlog() + other.backlog(), 0);
    }

    fn backlog(&self) -> u64 {
        ReplicationBacklog::of(&self.state, 0).records
    }

    /// Proves every call that the site has, and counts them.
    fn prove_calls(&mut self) -> usize {
        self.store.flush().unwrap();
        let disk = self.store.reader();
        let indexes = AuditIndexStore::new(self.dir.path());
        let query = AuditSearchQuery {
            event: Some("called".into()),
            ..AuditSearchQuery::default()
        };
        let page = search::find_page(&disk, &indexes, &query, AuditScanStart::FROM_NEWEST, 99);
        let records = page.unwrap().records;
        for entry in &records {
            let proof = proof::prove(&disk, &indexes, entry).unwrap();
            let leaf = izar_state::base::merkle::leaf_hash(proof.record.as_bytes());
            assert!(proof.checkpoint.includes(leaf, entry.seq - 1, &proof.path));
        }
        records.len()
    }

    fn export_folder(&mut self, filter: &AuditExportFilter) -> tempfile::TempDir {
        self.store.flush().unwrap();
        let folder = tempfile::tempdir().unwrap();
        let indexes = AuditIndexStore::new(self.dir.path());
        let mut stream = Vec::new();
        let site = self.state.site();
        let disk = self.store.reader();
        export::send(&disk, &indexes, site, filter, &key(), vec![], &mut stream).unwrap();
        export::receive(&stream[..], folder.path(), false).unwrap();
        folder
    }

    fn export(&mut self, (since, until): Period) -> Export {
        let folder = self.export_folder(&AuditExportFilter {
            since_ms: since.map(|day| day * DAY_MS),
            until_ms: until.map(|day| day * DAY_MS),
            ..AuditExportFilter::default()
        });
        let report = verify::verify_export(folder.path(), Some(key().public_key())).unwrap();
        let mut calls = BTreeMap::new();
        for trail in &report.trails {
            assert!(trail.faults.is_empty(), "{trail:?}");
            let file = folder.path().join(format!("{}.jsonl", trail.name));
            for line in fs::read_to_string(file).unwrap().lines() {
                let fields = AuditRecordLeadingFields::parse(line.as_bytes()).unwrap();
                if fields.event == "called" {
                    let call = (fields.site.to_owned(), fields.ms / DAY_MS);
                    *calls.entry(call).or_default() += 1;
                }
            }
        }
        let missing = report.missing.iter().map(ToString::to_string).collect();
        Export { calls, missing }
    }
}

impl Export {
    /// The days of a site's calls, each as often as it is there.
    fn days(&self, site: &str) -> Vec<u64> {
        let of_site = self.calls.iter().filter(|((name, _), _)| name == site);
        of_site
            .flat_map(|((_, day), count)| vec![*day; *count])
            .collect()
    }
}

/// Site a has served from day 1 to 30 in life 0x10, at first alone. Returns b, which has all of that.
fn survivor() -> Site {
    let mut a = Site::new("a", 0);
    let mut b = Site::new("b", 0);
    a.serve(1..11);
    a.join(0x10, &mut b);
    for week in [11..21, 21..31] {
        a.serve(week);
        a.exchange(&mut b);
    }
    b
}

#[test]
fn the_records_outlive_fires_in_turn_and_are_named_until_they_arrive() {
    let mut b = survivor();
    let last = b.state.copied_through(SiteLife(0x10));
    let mut c = Site::new("c", 31);
    c.join(0x20, &mut b);
    assert_eq!(b.backlog(), last);
    assert_eq!(
        c.export(ALL_TIME).missing,
        ["an unknown number of records of a.0000000000000010"]
    );
    b.return_trails(&mut c, 1);
    assert_eq!(
        c.export(ALL_TIME).missing,
        [format!("records 1 to {last} of a.0000000000000010")]
    );
    assert_eq!(c.state.awaited_record_count(), last);
    assert!(c.state.is_receiving_earlier_records());
    b.return_all(&mut c);
    assert!(!c.state.is_receiving_earlier_records());
    assert!(!c.state.may_lack_earlier_records());
    assert_eq!(
        index::last_record_on_disk(&b.store.reader(), SiteLife(0x10)).unwrap(),
        last
    );
    b.serve(31..35);
    b.exchange(&mut c);

    let mut d = Site::new("d", 35);
    d.join(0x30, &mut c);
    c.return_all(&mut d);
    let export = d.export(ALL_TIME);
    assert_eq!(export.days("a"), Vec::from_iter(1..31));
    assert_eq!(export.days("b"), Vec::from_iter(31..35));
    assert_eq!(export.missing, [""; 0]);
}

#[test]
fn records_that_two_lives_share_come_back_once_and_can_be_proved() {
    let mut b = survivor();
    let mut restored = Site::new("a", 0);
    restored.serve(1..8);
    restored.serve(40..43);
    restored.join(0x20, &mut b);
    b.return_all(&mut restored);
    let all_days = Vec::from_iter((1..31).chain(40..43));
    let export = restored.export(ALL_TIME);
    assert_eq!(
        (export.days("a"), export.missing.len()),
        (all_days.clone(), 0)
    );

    assert_eq!(restored.prove_calls(), all_days.len());
    let disk = restored.store.reader();
    let for_syslog = search::own_page(&disk, Default::default(), 999).unwrap();
    let numbers = for_syslog.records.iter().map(|entry| entry.seq);
    assert!(numbers.eq(1..=restored.state.audit_seq()));

    // Site b has the first days in both lives, and the restored site in its own trail.
    for (life, survivor) in [(0x30, &mut b), (0x40, &mut restored)] {
        let mut new = Site::new("c", 43);
        new.join(life, survivor);
        survivor.return_all(&mut new);
        assert_eq!(new.export(ALL_TIME).days("a"), all_days);
    }
}

#[test]
fn a_record_can_be_proved_in_whichever_order_the_lives_come_back() {
    // Lives come back in the order of their numbers, and the first one has 0x10.
    for restored_life in [0x08, 0x20] {
        let mut b = survivor();
        let mut restored = Site::new("a", 0);
        restored.serve(1..8);
        restored.serve(40..43);
        restored.join(restored_life, &mut b);
        b.return_all(&mut restored);

        let mut survivor = restored;
        for (site, life) in [("c", 0x30), ("d", 0x40)] {
            let mut new = Site::new(site, 43);
            new.join(life, &mut survivor);
            survivor.return_all(&mut new);
            assert_eq!(new.prove_calls(), 33, "{site} after life {restored_life}");
            survivor = new;
        }
    }
}

#[test]
fn records_that_never_arrived_are_named_for_any_period_and_by_the_next_site() {
    let mut b = survivor();
    let mut c = Site::new("c", 31);
    c.serve(31..60);
    c.join(0x20, &mut b);
    let lost = ReturnedTrailPart {
        life: SiteLife(0x10),
        first: 1,
        last: 5,
        content: ReturnedRecords::Lost,
    };
    let message = Extensible(TrailReturn {
        lives: b.state.lives().unwrap(),
        trails: b.state.trail_extents(),
        part: Some(lost),
    });
    c.link(PartnerSiteCommand::Trails(TrailReturnCommand::Receive(
        message,
    )));
    b.return_trails(&mut c, 100);
    c.serve(60..90);

    let mut d = Site::new("d", 90);
    d.join(0x30, &mut c);
    c.return_trails(&mut d, 100);
    c.exchange(&mut d);
    for (site, period) in [(&mut c, (Some(80), None)), (&mut d, ALL_TIME)] {
        let missing = site.export(period).missing;
        assert!(
            matches!(&missing[..], [part] if part.starts_with("records 1 to 5 of ")),
            "{missing:?}"
        );
    }
}

#[test]
fn records_past_their_retention_stay_away_unless_a_hold_keeps_them() {
    for (held_since_day, first_day) in [(None, 20), (Some(5), 5)] {
        let mut b = survivor();
        b.state
            .set_local_date(ReplicatedSiteClock::initial(220 * DAY_MS, u64::MAX));
        if let Some(day) = held_since_day {
            b.run(Command::Audit(AuditCommand::Hold(LegalHold {
                name: name("case-7"),
                reason: "court".into(),
                since_ms: day * DAY_MS,
            })));
        }
        let mut a = Site::new("a", 220);
        a.join(0x20, &mut b);
        b.return_all(&mut a);
        let export = a.export(ALL_TIME);
        assert_eq!(export.days("a"), Vec::from_iter(first_day..31));
        assert_eq!(export.missing, [""; 0]);
    }
}

#[test]
fn an_export_of_a_period_has_the_records_that_were_returned_after_it() {
    let mut b = survivor();
    let mut a = Site::new("a", 40);
    a.serve(40..70);
    a.join(0x20, &mut b);
    b.return_all(&mut a);
    a.serve(70..90);
    let days = a.export((Some(5), Some(15))).days("a");
    assert_eq!(days, Vec::from_iter(5..15));
}

#[test]
fn a_copy_from_a_backup_is_continued_around_what_another_trail_has() {
    // Site a was restored to day 25, and b to day 20. So only a's own trail has days 21 to 25.
    let mut first_b = survivor();
    let mut old_a = Site::new("a", 0);
    let mut restored_b = Site::new("b", 0);
    old_a.serve(1..11);
    old_a.join(0x10, &mut restored_b);
    old_a.serve(11..21);
    old_a.exchange(&mut restored_b);
    old_a.serve(21..26);

    let mut a = old_a.restored();
    a.join(0x20, &mut first_b);
    first_b.return_all(&mut a);
    assert_eq!(a.export(ALL_TIME).days("a"), Vec::from_iter(1..31));
    let mut b = restored_b.restored();
    b.join(0x30, &mut a);
    a.return_all(&mut b);

    let export = b.export(ALL_TIME);
    assert_eq!(export.missing, [""; 0]);
    let days = export.days("a");
    assert_eq!(days[days.len() - 10..], Vec::from_iter(21..31));
}

#[test]
fn a_key_that_a_later_life_has_replaced_still_vouches_for_an_earlier_one() {
    let mut b = survivor();
    let mut a = Site::new("a", 31);
    a.join(0x20, &mut b);
    b.return_all(&mut a);
    a.store.flush().unwrap();
    assert!(a.state.audit_seq() < a.state.copied_through(SiteLife(0x10)));
    let new_key = AuditKey::new(&MasterKey::from_bytes([8; 32]));
    let replaced = vec![AuditCheckpointSignerKey {
        public_key: key().public_key(),
        until: [(name("a"), a.state.audit_seq())].into(),
    }];

    let disk = a.store.reader();
    let indexes = AuditIndexStore::new(a.dir.path());
    let site = a.state.site();
    let signers = replaced.clone();
    let mut stream = Vec::new();
    export::send(
        &disk,
        &indexes,
        site,
        &AuditExportFilter::default(),
        &new_key,
        signers,
        &mut stream,
    )
    .unwrap();
    let folder = tempfile::tempdir().unwrap();
    export::receive(&stream[..], folder.path(), false).unwrap();
    for trail in verify::verify_export(folder.path(), None).unwrap().trails {
        assert!(trail.faults.is_empty(), "{trail:?}");
    }

    let query = AuditSearchQuery {
        event: Some("called".into()),
        ..AuditSearchQuery::default()
    };
    let page = search::find_page(&disk, &indexes, &query, AuditScanStart::FROM_NEWEST, 1).unwrap();
    let proof = proof::prove(&disk, &indexes, &page.records[0]).unwrap();
    let signers = proof::signers_of(&disk, &page.records, replaced).unwrap();
    proof.verify(new_key.public_key(), &signers).unwrap();
}
