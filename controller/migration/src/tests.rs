//! Reads the golden bytes of format 0, and inputs that its fixture lacks. Whole directories are tested
//! in `tests/released/test_format0.py`.

use izar_common::clock::Hlc;
use izar_common::id::{SiteId, TurnId};
use izar_common::seal::MasterKey;
use izar_common::seal::audit::AuditKey;
use izar_common::wire;
use izar_state::audit::{self, AuditEvent, AuditTrailProgress};
use izar_state::base::merkle;
use serde_json::{Value, json};

use super::{provisional, replay};
use izar_backup::chain::{self, BackupChain};
use izar_backup::format0::site::Format0SiteState;
use izar_backup::format0::trail::{
    AUDIT_RECORDS_PER_CONVERTED_SEGMENT, Format0AuditTrailConverter,
};
use izar_backup::format0::{encode, types};
use izar_backup::load::{self, VerifiedBackup};

const BACKUP: &[u8] = include_bytes!("../../../tests/released/format0/golden.izarbak");
/// One frame after another: a row of every kind, and a batch for every command.
const ROWS: &[u8] = include_bytes!("../../../tests/released/format0/golden-rows.bin");
const BATCHES: &[u8] = include_bytes!("../../../tests/released/format0/golden-batches.bin");

fn key() -> MasterKey {
    MasterKey::from_bytes([3; 32])
}

fn east() -> SiteId {
    "east".parse().unwrap()
}

fn frames(mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut frames = Vec::new();
    while !bytes.is_empty() {
        let payload = u32::from_be_bytes(bytes[8..12].try_into().unwrap()) as usize;
        frames.push(bytes.split_off(..16 + payload).unwrap().to_vec());
    }
    frames
}

fn verify(backup: &[u8]) -> anyhow::Result<VerifiedBackup> {
    load::verify(BackupChain::open(backup, &key(), &chain::no_sibling_files)?)
}

/// An audit record of format 0.
fn record(seq: u64, what: &Value) -> Vec<u8> {
    let json = json!({"site": "east", "seq": seq, "at": 7, "what": what}).to_string();
    let length = (json.len() as u32).to_be_bytes();
    let checksum = wire::checksum(json.as_bytes()).to_be_bytes();
    [&length, &checksum, json.as_bytes()].concat()
}

#[test]
fn the_golden_backup_opens_whole() {
    let verified = verify(BACKUP).unwrap();
    assert_eq!(verified.state.config_snapshot().keys.len(), 1);
    assert_eq!(verified.state.turns().count(), 2);
    assert_eq!(verified.state.open_turn_count(), 1);
    assert!(
        verified
            .models()
            .iter()
            .any(|model| model.text && model.weights)
    );
    assert!(verified.last_audit_seq >= 5);
    assert!(verify(&BACKUP[..BACKUP.len() - 1]).is_err());
}

#[test]
fn every_golden_row_becomes_a_row_of_its_kind() {
    let old = frames(ROWS);
    let site = Format0SiteState::load(&east(), &old).unwrap();
    let state = site.finish(1, AuditTrailProgress::default()).unwrap();

    // The variant of an old row is the first byte of its payload.
    let mut kinds: Vec<u8> = old.iter().map(|row| row[16]).collect();
    // Versions of two tenants, two projects, a key, a model, a deployment and an alias.
    kinds.extend([23; 8]);
    assert_eq!(
        state.rows().map(|row| row.key[0]).collect::<Vec<_>>(),
        kinds
    );
}

#[test]
fn rows_of_another_site_or_of_two_formats_are_refused() {
    let mut rows = frames(ROWS);
    assert!(Format0SiteState::load(&"west".parse().unwrap(), &rows).is_err());
    rows.push(wire::to_bytes(&izar_state::PlacementPlan::default()).into());
    assert!(Format0SiteState::load(&east(), &rows).is_err());
}

#[test]
fn every_golden_command_is_read_and_takes_effect_at_most_once() {
    let mut recorded = 0;
    for batch in frames(BATCHES) {
        let mut site = Format0SiteState::load(&east(), &frames(ROWS)).unwrap();
        site.proposers.clear();
        recorded += replay::apply(&mut site, 2, &batch).unwrap().1.len();
        assert_eq!(replay::apply(&mut site, 3, &batch).unwrap().1, []);
    }
    assert!(recorded > 0);
}

#[test]
fn records_of_remedies_become_records_of_repairs() {
    let order = json!({"id": 4, "agent": "a1", "action": "reset", "gpus": [], "ordered_ms": 9});
    let ordered = json!({"event": "remedy_ordered", "remedy": order});
    let mut ended =
        json!({"event": "remedy_ended", "id": 4, "agent": "a1", "outcome": "late", "reason": "x"});
    let mut trail = Format0AuditTrailConverter::new(east(), &key());
    trail.convert_segment(&record(1, &ordered)).unwrap();
    trail.convert_segment(&record(2, &ended)).unwrap();
    trail.finish();

    let new = trail.complete_segments[0].frames.decoded();
    ended["event"] = json!("repair_ended");
    assert_eq!(
        json!(new[0].what),
        json!({"event": "repair_ordered", "repair": order})
    );
    assert_eq!(json!(new[1].what), ended);
}

#[test]
fn a_gap_or_anything_unknown_in_the_trail_is_refused() {
    for (seq, what) in [
        (2, json!({"event": "key_revoked", "key": "k"})),
        (1, json!({"event": "key_deleted", "key": "k"})),
        (1, json!({"event": "key_revoked", "key": "k", "by": "me"})),
        (
            1,
            json!({"event": "tenant_set", "tenant": {"id": "t", "weight": 1, "storage": "/x"}}),
        ),
    ] {
        assert!(
            Format0AuditTrailConverter::new(east(), &key())
                .convert_segment(&record(seq, &what))
                .is_err(),
            "{what}"
        );
    }
}

#[test]
fn each_full_segment_is_signed_by_the_first_record_of_the_next() {
    let mut trail = Format0AuditTrailConverter::new(east(), &key());
    for _ in 0..2 * AUDIT_RECORDS_PER_CONVERTED_SEGMENT {
        trail.push(Hlc(7), AuditEvent::PartnerCaughtUp);
    }
    let progress = trail.finish();
    assert_eq!(
        progress.written.size,
        2 * AUDIT_RECORDS_PER_CONVERTED_SEGMENT + 2
    );

    let mut signed = merkle::MerkleFrontier::default();
    for pair in trail.complete_segments.windows(2) {
        let before = signed.clone();
        for frame in audit::frames(pair[0].frames.bytes()) {
            signed.push(merkle::leaf_hash(frame.unwrap().payload()));
        }
        let expected =
            audit::AuditCheckpoint::new(&east(), before, &signed, &AuditKey::new(&key()));
        let first = audit::frames(pair[1].frames.bytes())
            .next()
            .unwrap()
            .unwrap();
        assert_eq!(
            first.record().unwrap().what,
            AuditEvent::Checkpoint(expected)
        );
    }
    assert_eq!(progress.signed, signed);
}

#[test]
fn provisional_notes_lose_only_a_torn_end() {
    // The end of an abandoned turn has the same bytes in both formats.
    let note = encode::<71>((1_u32, TurnId(5), types::Format0TurnOutcome::Abandoned));
    let notes = note.repeat(2);
    for end in note.len()..notes.len() {
        assert_eq!(provisional::convert(&notes[..end]).unwrap(), note);
    }
    for at in 0..notes.len() {
        let mut damaged = notes.clone();
        damaged[at] ^= 0x40;
        assert!(provisional::convert(&damaged).is_err(), "byte {at}");
    }
}
