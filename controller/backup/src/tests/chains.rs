//! Chains of incremental backups, from a store whose stored turns change at random.

use izar_admin_types::storage::SentBackupReport;
use izar_common::id::{ContextId, TurnId};
use izar_state::base::text::{SealedTextChange, SealedTextId};
use izar_state::command::Command;
use izar_state::conversations::{ConversationExchange, TurnConversationLink};
use izar_state::erasures::ErasureRecord;
use izar_state::fixture::{apply, name};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::archive::BackupArchiveEntry;
use crate::contents::IncludedTenants;
use crate::take::IncrementalBackupOptions;
use izar_consensus::texts;

/// A member, and a folder with its backups.
struct Site {
    opened: OpenedStateStore,
    texts: texts::SealedTextStoreWriter,
    last: Option<BackupHeader>,
    dir: tempfile::TempDir,
}

impl Site {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let mut site = Self {
            opened: StateStore::open(&path("state"), &path("audit"), &name("east"), &[1]).unwrap(),
            texts: texts::SealedTextStoreWriter::empty(path("texts"), "c1".into()).unwrap(),
            last: None,
            dir,
        };
        site.run(izar_state::fixture::create_key("k"));
        site
    }

    /// Applies a command, and returns its texts instead of storing them.
    fn run_without_texts(&mut self, command: Command) -> Vec<SealedTextChange> {
        let OpenedStateStore { store, state, .. } = &mut self.opened;
        let applied = apply(state, vec![command]);
        store.put(StateWriteBatch {
            applied_index: state.applied_index(),
            changes: applied.changes,
            audit: applied.audit,
        });
        applied.text_changes
    }

    fn run(&mut self, command: Command) {
        let texts = self.run_without_texts(command);
        self.texts.reader().stage(&texts);
    }

    /// Takes a backup that is based on the last one, if possible.
    fn back_up(&mut self, key: &MasterKey, now_ms: u64) -> (Vec<u8>, SentBackupReport) {
        self.run(store([]));
        self.opened.store.flush().unwrap();
        let contents = contents_of(&self.opened.store)
            .with_texts(self.texts.reader().pin(), IncludedTenants::All);
        let chain_options = IncrementalBackupOptions {
            data_dir: self.dir.path().into(),
            base_nonces: self.last.take().map(|last| last.nonce),
        };
        let nonce = self.opened.state.applied_index().into();
        let header = contents.header(
            &BackupOrigin {
                nonce,
                now_ms,
                ..backup_origin()
            },
            key,
        );
        let mut bytes = Vec::new();
        let (header, _, sent) = chain_options
            .write(&contents, header, key, &mut bytes)
            .unwrap();
        fs::write(self.dir.path().join(header.file_name()), &bytes).unwrap();
        self.last = Some(header);
        (bytes, sent)
    }

    fn open(&self, name: &str) -> anyhow::Result<Box<dyn Read>> {
        Ok(Box::new(fs::File::open(self.dir.path().join(name))?))
    }

    /// Checks that a chain has exactly the rows and the texts of the state.
    fn check(&self, bytes: &[u8]) -> anyhow::Result<()> {
        let mut rows = Vec::new();
        let mut texts: Vec<SealedTextId> = Vec::new();
        let take_row = |row| {
            rows.push(row);
            Ok(())
        };
        let verified = load::load(
            BackupChain::open(bytes, &key(), &|name| self.open(name))?,
            take_row,
            |item| {
                if let BackupArchiveEntry::Text(text) = item {
                    texts.push(text.id);
                }
                Ok(())
            },
        )?;
        rows.extend(verified.state.rows());
        rows.sort_by(|one, other| one.key.cmp(&other.key));
        texts.sort_unstable();
        assert!(self.opened.state.rows().eq(rows));
        assert!(self.opened.state.texts().map(|(_, id)| id).eq(texts));
        assert!(verified.coverage.missing.is_empty());
        Ok(())
    }
}

fn store(turns: impl IntoIterator<Item = u128>) -> Command {
    let exchange = |turn| ConversationExchange {
        tenant: name("default"),
        project: name("default"),
        link: TurnConversationLink {
            context: ContextId(turn),
            parent: None,
            branches: false,
        },
        turn,
        place: 0,
        expires_ms: 1 << 60,
        bytes: 2_000,
        after_erasure_ms: 0,
        sources: Vec::new(),
    };
    let turns = turns.into_iter().map(TurnId);
    Command::ImportExchanges(turns.map(|turn| (exchange(turn), vec![7; 2_000])).collect())
}

fn erase(turn: u128) -> Command {
    Command::RepeatErasures(vec![ErasureRecord {
        tenant: name("default"),
        project: name("default"),
        turn: Some(TurnId(turn)),
        at_ms: 1,
        expires_ms: 1 << 60,
    }])
}

#[test]
fn every_backup_of_a_chain_is_small_and_gives_exactly_its_state() {
    let mut random = StdRng::seed_from_u64(1);
    let mut site = Site::new();
    site.run(store((1..500).map(|turn| 2 * turn)));
    let (full, _) = site.back_up(&key(), 0);
    let mut newest = Vec::new();
    for _ in 1..chain::MAX_CHAIN_LENGTH {
        site.run(store([random.random_range(1..1_000)]));
        site.run(erase(random.random_range(1..1_000)));
        (newest, _) = site.back_up(&key(), 0);
        assert!(
            newest.len() < full.len() / 4,
            "{} of {}",
            newest.len(),
            full.len()
        );
        site.check(&newest).unwrap();
    }

    let (plain, sent) = site.back_up(&key(), 0);
    assert!(sent.full_because.unwrap().contains("24 backups"));
    verify(&plain, &key()).unwrap();
    let member = options(site.dir.path(), "c2");
    let restored = restored_with(&newest, &member, None, &|name| site.open(name)).unwrap();
    let state = replay_stopped_member(&member).unwrap().state;
    assert_eq!(restored.digest, state.digest().hash);
    assert!(state.texts().eq(site.opened.state.texts()));
}

#[test]
fn a_text_that_the_base_lacks_is_not_inherited() {
    let mut site = Site::new();
    let texts = site.run_without_texts(store([1]));
    for _ in 0..2 {
        assert_eq!(site.back_up(&key(), 0).1.coverage.missing.len(), 1);
    }
    site.texts.reader().stage(&texts);
    let (mended, sent) = site.back_up(&key(), 0);
    assert_eq!(sent.full_because, None);
    site.check(&mended).unwrap();
}

#[test]
fn a_chain_ends_after_a_week_and_with_its_master_key() {
    let mut site = Site::new();
    let week_ms = 7 * 86_400_000;
    let mut full_because = |key, now_ms| site.back_up(&key, now_ms).1.full_because;
    assert_eq!(full_because(key(), 0), None);
    assert_eq!(full_because(key(), week_ms - 1), None);
    assert!(full_because(key(), week_ms).unwrap().contains("7 days"));
    let other = MasterKey::from_bytes([4; 32]);
    assert!(full_because(other, week_ms).unwrap().contains("master key"));
}

#[test]
fn a_truncated_base_is_refused_by_its_name() {
    let mut site = Site::new();
    let (full, _) = site.back_up(&key(), 0);
    let base = site.last.as_ref().unwrap().file_name();
    let (next, _) = site.back_up(&key(), 0);
    fs::write(site.dir.path().join(&base), &full[..full.len() - 1]).unwrap();
    let said = format!("{:#}", site.check(&next).unwrap_err());
    assert!(said.contains(&base) && said.contains("truncated"), "{said}");
}

#[test]
fn heartbeats_do_not_change_what_a_stream_holds() {
    use std::io::Write;

    let mut out = key().seal_stream("test", b"", Vec::new());
    for piece in ["", "one", "", "two"] {
        out.write_all(piece.as_bytes()).unwrap();
        out.heartbeat().unwrap();
    }
    let sealed = out.finish().unwrap();
    let opened = io::read_to_string(key().open_stream("test", b"", &sealed[..]));
    assert_eq!(opened.unwrap(), "onetwo");
}
