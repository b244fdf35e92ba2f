//! A real trail of several segments: searched, exported, proved and tampered with.

use std::fs;
use std::path::Path;

use izar_admin_types::TurnView;
use izar_admin_types::audit::proof::AuditCheckpointSignerKey;
use izar_admin_types::audit::{AuditSearchEntry, cef};
use izar_common::clock::Hlc;
use izar_common::id::TurnId;
use izar_common::seal::MasterKey;
use izar_common::seal::audit::AuditKey;
use izar_consensus::store::{OpenedStateStore, StateStore, StateWriteBatch};
use izar_state::ReplicatedState;
use izar_state::audit::{
    self, AuditCheckpoint, AuditCommand, AuditEvent, AuditFrameBuffer, AuditRecord,
    AuditTrailPosition, AuditedApiCall,
};
use izar_state::command::{Command, CommandBatch, ControllerIncarnation};
use izar_state::fixture::{self, name};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::export::AuditExportFilter;
use super::index::AuditIndexStore;
use super::proof::prove;
use super::search::{self, AuditScanStart, AuditSearchQuery};
use super::{export, turns, verify};

const DAY_MS: u64 = 86_400_000;

struct Site {
    dir: tempfile::TempDir,
    store: StateStore,
    state: ReplicatedState,
    key: AuditKey,
    other_signers: Vec<AuditCheckpointSignerKey>,
}

impl Site {
    /// Twenty days with 60 calls and a checkpoint each, in three segments. `edit` changes records on their
    /// way to the disk, like someone who can write to it.
    fn new(edit: impl Fn(&mut AuditRecord)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        let audit = dir.path().join("audit");
        let OpenedStateStore { store, state, .. } =
            StateStore::open(&path, &audit, &name("a"), &[1]).unwrap();
        let key = AuditKey::new(&MasterKey::generate());
        let mut site = Self {
            dir,
            store,
            state,
            key,
            other_signers: Vec::new(),
        };
        let mut random = SmallRng::seed_from_u64(7);
        for day in 0..20 {
            let call = |_| AuditedApiCall {
                turn: TurnId(u128::from(day) << 80 | random.random_range(0..100)),
                address: [192, 0, 2, 1].into(),
                project: Some(name(&format!("p{}", random.random_range(0..3)))),
                key: Some(name(&format!("k{}", random.random_range(0..200)))),
                request: r"GET /v1/models/a=b\c".into(),
                status: [200, 401, 429, 503][random.random_range(0..4)],
                code: None,
            };
            let calls = (0..60).map(call).collect();
            site.apply(day, AuditCommand::Calls { calls, omitted: 0 }, &edit);
            let audit::AuditTrailProgress {
                written: tree,
                signed,
                ..
            } = site.state.audit_progress().clone();
            let checkpoint = AuditCheckpoint::new(&name("a"), signed, &tree, &site.key);
            site.apply(day, AuditCommand::Checkpoint { checkpoint, tree }, &edit);
        }
        site.store.flush().unwrap();
        site
    }

    fn apply(&mut self, day: u64, order: AuditCommand, edit: impl Fn(&mut AuditRecord)) {
        self.run(day, vec![Command::Audit(order)], edit);
    }

    fn run(&mut self, day: u64, commands: Vec<Command>, edit: impl Fn(&mut AuditRecord)) {
        let seq = self.state.applied_index() + 1;
        let batch = CommandBatch {
            origin: ControllerIncarnation {
                node: name("c1"),
                incarnation: 1,
            },
            seq,
            oldest_in_flight_seq: seq,
            proposed_at: Hlc::from_ms(day * DAY_MS),
            commands,
        };
        let applied = self.state.apply(seq, &batch);
        let mut audit = AuditFrameBuffer::default();
        for mut record in applied.audit.decoded() {
            edit(&mut record);
            audit.push(&record);
        }
        self.store.put(StateWriteBatch {
            applied_index: seq,
            changes: applied.changes,
            audit,
        });
    }

    /// All matches, fetched in small pages.
    fn search(&self, query: &AuditSearchQuery, mut start: AuditScanStart) -> Vec<AuditSearchEntry> {
        let indexes = AuditIndexStore::new(self.dir.path());
        let mut found = Vec::new();
        loop {
            let page = search::find_page(&self.store.reader(), &indexes, query, start, 97).unwrap();
            let next = page.next_position();
            found.extend(page.records);
            start = match (next, start) {
                (None, _) => return found,
                (Some(next), AuditScanStart::Before(_)) => AuditScanStart::Before(next),
                (Some(next), AuditScanStart::After(_)) => AuditScanStart::After(next),
            };
        }
    }

    fn export(&self) -> tempfile::TempDir {
        self.export_of(&AuditExportFilter::default())
    }

    fn export_of(&self, filter: &AuditExportFilter) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        let mut stream = Vec::new();
        export::send(
            &self.store.reader(),
            &AuditIndexStore::new(self.dir.path()),
            &name("a"),
            filter,
            &self.key,
            self.other_signers.clone(),
            &mut stream,
        )
        .unwrap();
        export::receive(&stream[..], folder.path(), false).unwrap();
        folder
    }

    fn faults(&self, export: &Path) -> Vec<String> {
        let mut report = verify::verify_export(export, Some(self.key.public_key())).unwrap();
        report.trails.remove(0).faults
    }
}

#[test]
fn the_trail_shows_turns_as_the_state_does_even_across_segments() {
    let mut site = Site::new(|_| ());
    site.run(20, vec![fixture::create_key("k")], |_| ());
    for (opened, closed) in [(20, 20), (21, 30), (31, 32), (40, 40)] {
        let turn = TurnId::random(opened * DAY_MS).0;
        site.run(opened, vec![fixture::open_turn(turn, "k", 1)], |_| ());
        site.run(closed, vec![fixture::close_turn(turn)], |_| ());
    }
    site.store.flush().unwrap();

    let indexes = AuditIndexStore::new(site.dir.path());
    for (days, least_days, model, count) in [
        (0..50, 0, "m", 4),
        (21..22, 0, "m", 1),
        (0..50, 1, "m", 2),
        (0..50, 0, "other", 0),
    ] {
        let filter = turns::AuditTurnSearchFilter {
            arrived_ms: days.start * DAY_MS..days.end * DAY_MS,
            model: Some(model.into()),
            project: Some("default".into()),
            min_duration_ms: least_days * DAY_MS,
            now_ms: 50 * DAY_MS,
        };
        let found = turns::find(&site.store.reader(), &indexes, &filter, 9).unwrap();
        let known = site.state.turns().rev().filter(|turn| filter.matches(turn));
        let known: Vec<_> = known.map(|turn| TurnView::new(&name("a"), turn)).collect();
        assert_eq!(known.len(), count);
        assert_eq!(format!("{:?}", found.turns), format!("{known:?}"));
    }
}

#[test]
fn a_search_finds_exactly_what_reading_everything_finds() {
    let site = Site::new(|_| ());
    let oldest = AuditScanStart::After(AuditTrailPosition::default());
    let all = site.search(&AuditSearchQuery::default(), oldest);
    assert!(
        all.iter()
            .map(|entry| entry.seq)
            .eq(1..=site.state.audit_seq())
    );
    assert_eq!(all.last().unwrap().position.segment, 3);

    let check = |query: AuditSearchQuery, is_wanted: &dyn Fn(&AuditSearchEntry) -> bool| {
        let seqs = |start| -> Vec<_> {
            site.search(&query, start)
                .iter()
                .map(|entry| entry.seq)
                .collect()
        };
        let mut wanted: Vec<_> = all
            .iter()
            .filter(|entry| is_wanted(entry))
            .map(|entry| entry.seq)
            .collect();
        assert!(!wanted.is_empty());
        assert_eq!(seqs(oldest), wanted, "{query:?}");
        wanted.reverse();
        assert_eq!(seqs(AuditScanStart::FROM_NEWEST), wanted, "{query:?}");
    };
    for one in all.iter().filter(|entry| entry.key.is_some()).step_by(170) {
        let key = one.key.clone();
        let project = one.project.clone();
        let request = one.request;
        check(
            AuditSearchQuery {
                key,
                ..AuditSearchQuery::default()
            },
            &|entry| entry.key == one.key,
        );
        check(
            AuditSearchQuery {
                requests: request.into_iter().collect(),
                ..AuditSearchQuery::default()
            },
            &|entry| entry.request == request,
        );
        let since_ms = Some(one.at_ms);
        let until_ms = Some(one.at_ms + 9 * DAY_MS);
        let status = "4xx".parse().ok();
        check(
            AuditSearchQuery {
                project,
                since_ms,
                until_ms,
                status,
                ..AuditSearchQuery::default()
            },
            &|entry| {
                entry.project == one.project
                    && (since_ms..until_ms).contains(&Some(entry.at_ms))
                    && matches!(entry.status, Some(401 | 429))
            },
        );
    }
    assert!(cef::format_line(&all[0]).ends_with(r" src=192.0.2.1 msg=GET /v1/models/a\=b\\c"));
}

#[test]
fn whatever_is_done_to_an_export_is_found_and_located() {
    let site = Site::new(|_| ());
    let export = site.export();
    let folder = export.path();
    let file = export.path().join("a.jsonl");
    assert_eq!(site.faults(folder), [""; 0]);

    let good: Vec<String> = fs::read_to_string(&file)
        .unwrap()
        .split_inclusive('\n')
        .map(Into::into)
        .collect();
    let check = |edit: &dyn Fn(&mut Vec<String>), expected: &str| {
        let mut lines = good.clone();
        edit(&mut lines);
        fs::write(&file, lines.concat()).unwrap();
        let faults = site.faults(folder);
        assert_eq!(
            faults.first().map(|fault| &**fault),
            Some(expected),
            "{faults:?}"
        );
    };
    let flip = |lines: &mut Vec<String>| lines[99] = lines[99].replace("GET", "GEU");
    check(&flip, "record 100 was changed");
    check(
        &|lines| drop(lines.remove(99)),
        "record 101 is where record 100 belongs",
    );
    check(
        &|lines| lines.swap(99, 100),
        "record 101 is where record 100 belongs",
    );
    check(
        &|lines| lines.insert(99, lines[98].clone()),
        "record 99 is where record 100 belongs",
    );
    check(
        &|lines| lines[99] = lines[98].replace(":99,", ":100,"),
        "record 100 was changed",
    );
    check(&|lines| lines[99] = "\n".into(), "line 100 is not a record");
    check(
        &|lines| lines.push(lines[0].replace(":1,", ":1221,")),
        "record 1221 was added",
    );
    // Both cuts are at a checkpoint, so what remains is a valid trail.
    check(
        &|lines| lines.truncate(122),
        "the file ends before record 123",
    );
    check(
        &|lines| drop(lines.drain(..60)),
        "record 61 is where record 1 belongs",
    );

    fs::write(folder.join("a.leaves"), []).unwrap();
    check(&flip, "a.leaves was changed");
    assert_eq!(
        site.faults(folder)[1],
        "records 61 to 121 are not what their checkpoint signs"
    );
    let stranger = AuditKey::new(&MasterKey::generate()).public_key();
    assert!(verify::verify_export(folder, Some(stranger)).is_err());
}

#[test]
fn a_record_that_was_changed_on_the_disk_is_found_by_its_checkpoint() {
    let replaced = |seq| {
        let site = Site::new(|record| {
            if record.seq == seq {
                record.what = AuditEvent::PartnerCaughtUp;
            }
        });
        site.faults(site.export().path())
    };
    assert_eq!(
        replaced(100),
        ["records 61 to 121 are not what their checkpoint signs"]
    );
    assert_eq!(
        replaced(61),
        ["records 61 to 121 are not what their checkpoint signs"]
    );
    assert_eq!(replaced(1220), ["no checkpoint signs records 1159 to 1219"]);
}

#[test]
fn the_export_of_a_period_ends_with_checkpoints_for_it() {
    let site = Site::new(|_| ());
    // The first segment ends with a checkpoint, which only the next one signs.
    let week = AuditExportFilter {
        until_ms: Some(7 * DAY_MS),
        ..AuditExportFilter::default()
    };
    let report = verify::verify_export(site.export_of(&week).path(), None).unwrap();
    let trail = &report.trails[0];
    assert_eq!(
        (trail.last, trail.checkpointed, trail.faults.len()),
        (427, Some((1, 853)), 0)
    );
}

#[test]
fn a_beginning_that_is_missing_without_having_expired_is_a_fault() {
    let mut site = Site::new(|_| ());
    let date = izar_common::wire::Extensible::default();
    let begin = Command::Ageing(
        izar_state::site_date::SiteClockOrAuditExpiryCommand::Begin {
            date,
            unrecorded: 0,
        },
    );
    let changes = izar_state::fixture::apply(&mut site.state, vec![begin]).changes;
    site.store.put(StateWriteBatch {
        applied_index: site.state.applied_index(),
        changes,
        audit: AuditFrameBuffer::default(),
    });
    site.store.flush().unwrap();
    let later = AuditExportFilter {
        since_ms: Some(8 * DAY_MS),
        ..AuditExportFilter::default()
    };
    assert_eq!(site.faults(site.export_of(&later).path()), [""; 0]);

    site.store.expire_audit_segments(1).unwrap();
    let faults = site.faults(site.export().path());
    assert!(
        faults[0].starts_with("records 1 to 427 are missing"),
        "{faults:?}"
    );
}

#[test]
fn only_a_copy_may_begin_within_its_first_checkpoint() {
    let site = Site::new(|_| ());
    let folder = site.export();
    let [lines, leaves] = ["a.jsonl", "a.leaves"].map(|file| folder.path().join(file));
    let whole = fs::read_to_string(&lines).unwrap();
    fs::write(&lines, whole.split_once('\n').unwrap().1).unwrap();
    fs::write(&leaves, &fs::read(&leaves).unwrap()[32..]).unwrap();
    let (hash, _) = izar_common::blob::hash_file(&leaves).unwrap();

    let faults_at = |exporter: &str| {
        let trail = json!({"runs": [[2, 1220]], "signed": 1219, "leaves": hash});
        let manifest = json!({"site": exporter, "created_ms": 0, "trails": {"a": trail}});
        let signed = json!(export::SignedAuditExportManifest::new(manifest, &site.key));
        fs::write(
            folder.path().join(export::AUDIT_EXPORT_MANIFEST_FILE),
            signed.to_string(),
        )
        .unwrap();
        site.faults(folder.path())
    };
    assert_eq!(faults_at("b"), [""; 0]);
    assert_eq!(
        faults_at("a"),
        ["the first records are missing, too few to have expired"]
    );
}

#[test]
fn records_can_be_verified_and_proved_after_older_ones_have_expired() {
    let mut site = Site::new(|_| ());
    assert_eq!(site.store.expire_audit_segments(1).unwrap(), Some(1));
    assert_eq!(site.faults(site.export().path()), [""; 0]);

    let disk = site.store.reader();
    let indexes = AuditIndexStore::new(site.dir.path());
    let all = site.search(
        &AuditSearchQuery::default(),
        AuditScanStart::After(AuditTrailPosition::default()),
    );
    assert!(
        prove(&disk, &indexes, &all[0]).is_err(),
        "its checkpoint also signs an expired record"
    );
    for entry in all[61..].iter().step_by(100) {
        let mut proof = prove(&disk, &indexes, entry).unwrap();
        assert_eq!(
            proof.verify(site.key.public_key(), &[]).unwrap().seq,
            entry.seq
        );
        proof.record.push(' ');
        assert!(proof.verify(site.key.public_key(), &[]).is_err());
    }
}

#[test]
fn a_replaced_key_counts_only_if_it_is_listed_and_only_until_it_was_retired() {
    let mut site = Site::new(|_| ());
    let old = std::mem::replace(&mut site.key, AuditKey::new(&MasterKey::generate()));
    assert!(site.faults(site.export().path())[0].contains("no valid signature"));

    let last = site.state.audit_seq();
    for (until, is_intact) in [(last, true), (last - 2, false)] {
        site.other_signers = vec![AuditCheckpointSignerKey {
            public_key: old.public_key(),
            until: [(name("a"), until)].into(),
        }];
        assert_eq!(site.faults(site.export().path()).is_empty(), is_intact);
    }
}
