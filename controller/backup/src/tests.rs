//! A backup from a store to a restored member, and everything that can go wrong on the way.

mod chains;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use izar_common::clock::Hlc;
use izar_common::id::Hash;
use izar_common::seal::MasterKey;
use izar_disk::{AuditSegment, OpenedStateStore, StateStore, StateWriteBatch};
use izar_state::ReplicatedState;
use izar_state::audit::{AuditFrameBuffer, AuditRecord};
use izar_state::cluster::level::ProgramVersion;
use izar_state::fixture::{register_model_write, two_turn_writes};

use super::chain::{BackupChain, SiblingFileOpener};
use super::contents::{BackupContents, BackupOrigin};
use super::restore::{RestoreOptions, RestoreReport, restore};
use super::*;
use izar_consensus::raft::rebuild::{replay_stopped_member, sealed_segments_dir};
use izar_consensus::raft::{RaftOptions, RaftPeer};

fn key() -> MasterKey {
    MasterKey::from_bytes([3; 32])
}

fn backup_origin() -> BackupOrigin {
    BackupOrigin {
        cluster: "bank".parse().unwrap(),
        site: "east".parse().unwrap(),
        node: "c1".parse().unwrap(),
        now_ms: 1_795_521_600_000,
        nonce: 7,
    }
}

fn options(dir: &Path, node: &str) -> RaftOptions {
    let member = |id: u64| RaftPeer {
        id,
        node: format!("c{id}").parse().unwrap(),
        address: format!("127.0.0.1:{id}").parse().unwrap(),
    };
    RaftOptions {
        partner: None,
        data_dir: dir.join(node),
        cluster: "bank".parse().unwrap(),
        site: "east".parse().unwrap(),
        node: node.parse().unwrap(),
        members: (1..=3).map(member).collect(),
        tick_interval: Duration::from_millis(20),
        election_ticks: 10,
        heartbeat_ticks: 2,
        program_version: ProgramVersion::current(),
        max_log_bytes: 1 << 30,
        audit_retention_ms: u64::MAX,
    }
}

/// Creates a store with a model, a key, a closed turn and an open one; returns its state and a
/// sealed backup.
fn backed_up(dir: &Path, weights: bool) -> (ReplicatedState, Vec<u8>) {
    let (state, contents) = populated_store(dir, weights);
    let (bytes, ..) = contents
        .write(
            &contents.header(&backup_origin(), &key()),
            &key(),
            Vec::new(),
        )
        .unwrap();
    (state, bytes)
}

/// The same before it is written. One of the model files is damaged if it already exists in `dir`.
fn populated_store(dir: &Path, weights: bool) -> (ReplicatedState, BackupContents) {
    let path = dir.join("state.redb");
    let audit = dir.join("audit");
    let site = "east".parse().unwrap();
    let OpenedStateStore {
        mut store,
        mut state,
        ..
    } = StateStore::open(&path, &audit, &site, &[1, 2, 3]).unwrap();
    for write in two_turn_writes(&mut state) {
        store.put(write);
    }
    fs::create_dir_all(dir.join("blobs")).unwrap();
    let [text, file] = [&b"a text"[..], b"weights"].map(|content| {
        let hash = izar_common::blob::hash(content);
        let path = dir.join("blobs").join(hash.to_string());
        if !path.exists() {
            fs::write(path, content).unwrap();
        }
        hash
    });
    store.put(register_model_write(&mut state, text, file));
    store.flush().unwrap();
    let contents = contents_of(&store);
    let contents = contents.with_model_files(weights, |hash: &Hash| {
        dir.join("blobs").join(hash.to_string())
    });
    (state, contents)
}

fn contents_of(store: &StateStore) -> BackupContents {
    let (cut, snapshot) = store.reader().audit_trail_and_rows().unwrap();
    BackupContents::from_running_member(cut, snapshot).unwrap()
}

fn verify(bytes: &[u8], key: &MasterKey) -> Result<load::VerifiedBackup, String> {
    let verified = BackupChain::open(bytes, key, &chain::no_sibling_files).and_then(load::verify);
    verified.map_err(|error| format!("{error:#}"))
}

fn restored(bytes: &[u8], options: &RaftOptions) -> Result<RestoreReport, String> {
    restored_with(bytes, options, None, &chain::no_sibling_files)
}

fn restored_with(
    bytes: &[u8],
    options: &RaftOptions,
    life: Option<u64>,
    beside: SiblingFileOpener<'_>,
) -> Result<RestoreReport, String> {
    let blobs = options.data_dir.join("blobs");
    BackupChain::open(bytes, &key(), beside)
        .and_then(|chain| {
            restore(
                chain,
                options,
                &blobs,
                RestoreOptions {
                    life_number: life,
                    without_erasures: true,
                    ..RestoreOptions::default()
                },
            )
        })
        .map_err(|error| format!("{error:#}"))
}

#[test]
fn a_backup_holds_the_state_and_the_whole_trail_and_weights_only_if_asked_for() {
    let dir = tempfile::tempdir().unwrap();
    let (state, bytes) = backed_up(dir.path(), false);
    let verified = verify(&bytes, &key()).unwrap();
    assert_eq!(verified.state.digest(), state.digest());
    assert_eq!(
        (verified.last_audit_seq, verified.header.applied),
        (state.audit_seq(), state.applied_index())
    );
    let [model] = &verified.models()[..] else {
        panic!("{:?}", verified.models())
    };
    assert!(model.text && !model.weights);
    assert!(verified.coverage.missing.is_empty());
    assert!(verified.coverage.omitted[0].starts_with("the weights"));
    assert_eq!(
        verified.header.file_name(),
        format!(
            "bank-east-20261124T120000Z-{}-c1.izarbak",
            state.applied_index()
        )
    );
    assert_eq!(
        BackupHeader::from_prefix(&bytes).unwrap().as_ref(),
        Some(&verified.header)
    );
    assert_eq!(BackupHeader::from_prefix(&bytes[..20]).unwrap(), None);
    let other = tempfile::tempdir().unwrap();
    assert!(
        verify(&backed_up(other.path(), true).1, &key())
            .unwrap()
            .models()[0]
            .weights
    );
}

#[test]
fn a_backup_cannot_be_read_or_changed_without_the_key() {
    let dir = tempfile::tempdir().unwrap();
    let (_, bytes) = backed_up(dir.path(), false);
    assert!(!bytes.windows(6).any(|window| window == b"a text"));
    let said = verify(&bytes, &MasterKey::from_bytes([4; 32])).unwrap_err();
    assert!(
        said.contains("another master key") && said.contains("use the one that the cluster had"),
        "{said}"
    );
    for at in (0..bytes.len()).step_by(7).chain([bytes.len() - 1]) {
        let mut bad = bytes.clone();
        bad[at] ^= 1;
        assert!(verify(&bad, &key()).is_err(), "byte {at}");
        assert!(verify(&bytes[..at], &key()).is_err(), "cut at {at}");
    }
    let said = verify(&bytes[..bytes.len() - 1], &key()).unwrap_err();
    assert!(
        said.contains("truncated") && said.contains("take a full backup"),
        "{said}"
    );
    let said = verify(b"something else entirely", &key()).unwrap_err();
    assert!(said.contains("not a backup"), "{said}");
    let json = String::from_utf8_lossy(&bytes[12..600]).into_owned();
    let newer = json.replacen("\"format\":1", "\"format\":3", 1);
    assert_ne!(json, newer);
    let newer = [&bytes[..12], newer.as_bytes()].concat();
    let said = verify(&newer, &key()).unwrap_err();
    assert!(said.contains("install a newer izar"), "{said}");
}

#[test]
fn all_restored_members_have_the_same_state_and_a_daemon_can_start_on_it() {
    let dir = tempfile::tempdir().unwrap();
    let (state, bytes) = backed_up(dir.path(), false);
    let [one, other] = ["c1", "c2"].map(|node| {
        let options = options(dir.path(), node);
        let restored = restored(&bytes, &options).unwrap();
        (restored, replay_stopped_member(&options).unwrap())
    });
    assert_eq!(one.1.state.digest(), other.1.state.digest());
    assert_eq!(
        (one.0.digest, one.0.life_number, one.0.abandoned),
        (other.0.digest, state.life_number() + 1, 1)
    );
    assert_eq!(
        one.0.records,
        state.audit_seq() + 2,
        "a turn was closed, and the new life is recorded"
    );
    let trail: Vec<u8> = one
        .1
        .audit_segments
        .iter()
        .flat_map(|segment| segment.read().unwrap())
        .collect();
    let seqs: Vec<u64> = izar_state::audit::decode(&trail)
        .unwrap()
        .iter()
        .map(|record| record.seq)
        .collect();
    assert_eq!(seqs, (1..=one.0.records).collect::<Vec<_>>());
    assert_eq!(
        fs::read_dir(dir.path().join("c1/blobs")).unwrap().count(),
        1,
        "the model's text"
    );
}

#[test]
fn audit_segments_next_to_the_backup_are_restored_and_missing_ones_are_counted() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.redb");
    let audit = dir.path().join("audit");
    let site = "east".parse().unwrap();
    let OpenedStateStore {
        mut store,
        mut state,
        ..
    } = StateStore::open(&path, &audit, &site, &[1, 2, 3]).unwrap();
    let writes = two_turn_writes(&mut state);
    let days = [0, 9, 18].map(|day| Hlc::from_ms((1 << 40) + day * 86_400_000));
    for (write, at) in writes.into_iter().zip(days) {
        let mut audit = AuditFrameBuffer::default();
        for record in izar_state::audit::decode(write.audit.bytes()).unwrap() {
            audit.push(&AuditRecord { at, ..record });
        }
        store.put(StateWriteBatch { audit, ..write });
    }
    store.flush().unwrap();
    let sealed = store.reader().local_segments().unwrap();
    assert_eq!(sealed.len(), 2);
    let contents = contents_of(&store).with_segments_listed();
    let header = contents.header(&backup_origin(), &key());
    let (bytes, summary, sent) = contents.write(&header, &key(), Vec::new()).unwrap();
    assert_eq!((header.trail_from, summary.segments), (1, 1));
    assert_eq!(sent.segments.len(), 2);
    let kept = sealed.iter().map(|sealed| {
        let path = store.reader().sealed_store().path(&sealed.hash);
        (
            segment::file_name(&header.cluster, &site, sealed),
            super::segment::write(sealed, &path, &key(), Vec::new()).unwrap(),
        )
    });
    let kept: BTreeMap<String, Vec<u8>> = kept.collect();
    // The third member finds damaged files, which count as missing.
    for (node, all, there) in [
        ("c1", true, true),
        ("c2", false, false),
        ("c3", false, true),
    ] {
        let options = options(dir.path(), node);
        let whole = |file: &[u8]| if all { file.len() } else { file.len() - 1 };
        let beside = |name: &str| -> anyhow::Result<Box<dyn Read>> {
            let file = kept.get(name).filter(|_| there).context("missing")?;
            Ok(Box::new(io::Cursor::new(file[..whole(file)].to_vec())))
        };
        let restored = restored_with(&bytes, &options, None, &beside).unwrap();
        assert_eq!(restored.missing_segments, if all { 0 } else { 2 });
        let remains = replay_stopped_member(&options).unwrap();
        let read = |segment: &AuditSegment| segment.read().ok();
        let trail: Vec<u8> = remains
            .audit_segments
            .iter()
            .filter_map(read)
            .flatten()
            .collect();
        let seqs: Vec<u64> = izar_state::audit::decode(&trail)
            .unwrap()
            .iter()
            .map(|record| record.seq)
            .collect();
        let first = if all { 1 } else { sealed[1].last + 1 };
        assert_eq!(seqs, (first..=restored.records).collect::<Vec<_>>());
        // A backup of a member that lacks old segments lists them.
        if all {
            let files = izar_common::blob::BlobStore::open(sealed_segments_dir(&options)).unwrap();
            fs::remove_file(files.path(&sealed[0].hash)).unwrap();
        }
        let contents = BackupContents::from_stopped_member(remains);
        let (again, ..) = contents
            .write(
                &contents.header(&backup_origin(), &key()),
                &key(),
                Vec::new(),
            )
            .unwrap();
        let verified = verify(&again, &key()).unwrap();
        let named = if all { 1 } else { 2 };
        assert_eq!(
            (verified.segments.sealed, verified.header.trail_from),
            (sealed[..named].to_vec(), 1)
        );
    }
}

#[test]
fn a_restore_into_a_used_directory_or_of_another_cluster_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (_, bytes) = backed_up(dir.path(), false);
    let mine = options(dir.path(), "c1");
    let other = RaftOptions {
        cluster: "shop".parse().unwrap(),
        ..mine.clone()
    };
    let said = restored(&bytes, &other).unwrap_err();
    assert!(
        said.contains("cluster bank") && said.contains("cluster shop"),
        "{said}"
    );
    assert!(!mine.data_dir.exists());
    assert!(
        restored_with(&bytes, &mine, Some(1), &chain::no_sibling_files).is_err(),
        "a life that was there"
    );
    let said = restored_with(&bytes, &mine, Some(u64::MAX), &chain::no_sibling_files).unwrap_err();
    assert!(
        said.contains("take the next number") && !mine.data_dir.exists(),
        "{said}"
    );
    restored(&bytes, &mine).unwrap();
    let said = restored(&bytes, &mine).unwrap_err();
    assert!(said.contains("is not empty"), "{said}");
}

#[test]
fn a_damaged_backup_never_becomes_a_member() {
    let dir = tempfile::tempdir().unwrap();
    let (_, bytes) = backed_up(dir.path(), false);
    let mine = options(dir.path(), "c1");
    restored(&bytes[..bytes.len() - 1], &mine).unwrap_err();
    assert!(!mine.data_dir.exists(), "the first chunk is read first");

    // A wrong fingerprint is found only at the end.
    let (header, _) = BackupHeader::read(&mut &bytes[..]).unwrap();
    let writer = archive::ArchiveWriter::begin(Vec::new(), &header, &key()).unwrap();
    let (wrong, _) = writer.finish(Hash([0; 32])).unwrap();
    restored(&wrong, &mine).unwrap_err();
    assert!(replay_stopped_member(&mine).is_err());
    restored(&bytes, &mine).unwrap();
}

#[test]
fn a_damaged_text_is_left_out_and_reported_and_a_damaged_trail_prevents_the_backup() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("blobs")).unwrap();
    fs::write(
        dir.path()
            .join("blobs")
            .join(izar_common::blob::hash(b"a text").to_string()),
        "a tex?",
    )
    .unwrap();
    let (state, bytes) = backed_up(dir.path(), true);
    let verified = verify(&bytes, &key()).unwrap();
    assert_eq!(
        (verified.header.damaged_files, verified.state.digest()),
        (1, state.digest())
    );
    assert!(!verified.models()[0].text && verified.models()[0].weights);
    assert!(verified.coverage.missing[0].starts_with("the tokenizer"));

    let dir = tempfile::tempdir().unwrap();
    let (_, contents) = populated_store(dir.path(), false);
    let segment = dir.path().join("audit/000000000001.audit");
    let mut frames = fs::read(&segment).unwrap();
    *frames.last_mut().unwrap() ^= 1;
    fs::write(&segment, frames).unwrap();
    let error = contents
        .write(
            &contents.header(&backup_origin(), &key()),
            &key(),
            Vec::new(),
        )
        .unwrap_err();
    assert!(format!("{error:#}").contains("wrong checksum"), "{error:#}");
}

#[test]
fn a_backup_of_the_first_version_is_still_read() {
    // A file that the first build with backups wrote.
    let golden = izar_golden();
    let verified = verify(&golden, &key()).unwrap();
    assert_eq!(
        (
            verified.header.format,
            verified.state.config_snapshot().keys.len()
        ),
        (1, 1)
    );
}

fn izar_golden() -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/backup/v1.izarbak");
    if !path.exists() && std::env::var("IZAR_BLESS").is_ok_and(|v| v == "1") {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, backed_up(dir.path(), true).1).unwrap();
    }
    fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}
