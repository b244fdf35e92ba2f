//! The log in memory and on disk.

use super::*;

fn entry(index: u64, term: u64, bytes: usize) -> Entry {
    let mut entry = Entry::default();
    entry.index = index;
    entry.term = term;
    entry.data = vec![index as u8; bytes].into();
    entry
}

fn all(log: &RaftLogStorage) -> Vec<(u64, u64)> {
    let context = GetEntriesContext::empty(false);
    let entries = log
        .entries(
            log.first_retained_index(),
            log.last_entry.index + 1,
            None,
            context,
        )
        .unwrap();
    entries.iter().map(|e| (e.index, e.term)).collect()
}

#[test]
fn the_log_reads_what_was_written_before_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft.redb");
    let mut opened = RaftLogFile::open(&path).unwrap();
    assert_eq!(
        (opened.last_entry, opened.incarnation),
        (LogPosition::default(), 1)
    );
    let hard_state = HardState {
        term: 2,
        vote: 3,
        commit: 1,
        ..HardState::default()
    };
    opened
        .file
        .write(
            &[entry(1, 1, 8), entry(2, 1, 8), entry(3, 1, 8)],
            Some(&hard_state),
            None,
        )
        .unwrap();
    // A new leader replaces entries that were not committed.
    opened.file.write(&[entry(2, 2, 8)], None, None).unwrap();
    drop(opened);
    let opened = RaftLogFile::open(&path).unwrap();
    assert_eq!(
        (opened.last_entry, opened.incarnation),
        (LogPosition { index: 2, term: 2 }, 2)
    );
    assert_eq!(opened.hard_state, hard_state);
    let log = RaftLogStorage::new(&opened, vec![1, 2, 3]);
    assert_eq!(all(&log), [(1, 1), (2, 2)]);
    assert_eq!(log.initial_state().unwrap().conf_state.voters, [1, 2, 3]);
}

#[test]
fn compaction_keeps_the_term_before_the_first_entry() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft.redb");
    let mut opened = RaftLogFile::open(&path).unwrap();
    let entries = [
        entry(1, 1, 8),
        entry(2, 1, 8),
        entry(3, 2, 8),
        entry(4, 2, 8),
    ];
    let mut log = RaftLogStorage::new(&opened, vec![1]);
    log.append(&entries);
    let position = log.compact(3).unwrap();
    assert_eq!(position, LogPosition { index: 3, term: 2 });
    assert_eq!((log.compact(3), log.compact(9)), (None, None));
    assert_eq!(
        log.extent(),
        LogExtent {
            first_index: 4,
            last_index: 4,
            bytes: 72,
            proposed_compactable_index: 0
        }
    );
    opened.file.write(&entries, None, Some(position)).unwrap();
    drop((log, opened));
    let log = RaftLogStorage::new(&RaftLogFile::open(&path).unwrap(), vec![1]);
    assert_eq!(all(&log), [(4, 2)]);
    assert_eq!(log.extent().bytes, 72);
    assert_eq!(log.term(3).unwrap(), 2);
    assert_eq!(
        log.term(2),
        Err(raft::Error::Store(StorageError::Compacted))
    );
    assert_eq!(
        log.term(5),
        Err(raft::Error::Store(StorageError::Unavailable))
    );
}

#[test]
fn entries_come_from_disk_and_memory_as_one_sequence() {
    let dir = tempfile::tempdir().unwrap();
    let mut opened = RaftLogFile::open(&dir.path().join("raft.redb")).unwrap();
    let mut log = RaftLogStorage::new(&opened, vec![1]);
    let big = ENTRY_CACHE_BYTES / 4;
    let entries: Vec<_> = (1..=8).map(|index| entry(index, 1, big)).collect();
    log.append(&entries);
    log.evict(0);
    assert_eq!(
        log.cache.len(),
        8,
        "entries that are not on disk stay in memory"
    );
    opened.file.write(&entries[..6], None, None).unwrap();
    log.evict(6);
    assert!(log.first_cached_index() > 4 && log.first_cached_index() <= 7);
    assert_eq!(all(&log).len(), 8);
    assert_eq!(log.term(1).unwrap(), 1);
    let two = 2 * (big as u64 + 64);
    let from = |low| {
        log.entries(low, 9, two, GetEntriesContext::empty(false))
            .unwrap()
            .len()
    };
    assert_eq!(
        (1..=8).map(from).collect::<Vec<_>>(),
        [2, 2, 2, 2, 2, 2, 2, 1]
    );
    log.append(&[entry(3, 2, 8)]);
    assert_eq!(all(&log), [(1, 1), (2, 1), (3, 2)]);
}

#[test]
fn large_entries_are_dropped_a_few_with_each_write_or_all_by_a_purge() {
    for (writes, purges, dropped) in [(0, false, 1), (2, false, 3), (9, false, 6), (0, true, 6)] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("raft.redb");
        let mut log_file = RaftLogFile::open(&path).unwrap().file;
        let entries: Vec<_> = (1..=8)
            .map(|at| entry(at, at, COMPACTION_BYTES_PER_WRITE))
            .collect();
        log_file.write(&entries, None, None).unwrap();
        log_file
            .write(&[], None, Some(LogPosition { index: 6, term: 6 }))
            .unwrap();
        (0..writes).for_each(|_| log_file.write(&[], None, None).unwrap());
        if purges {
            log_file.purge(6).unwrap();
            let file = std::fs::read(&path).unwrap();
            assert!(!file.chunks(4096).any(|page| page == [6; 4096]));
        }
        drop(log_file);

        let opened = RaftLogFile::open(&path).unwrap();
        assert_eq!(
            (opened.truncated.index, opened.truncated.term),
            (dropped, dropped)
        );
        let kept: Vec<_> = (dropped + 1..=8).map(|at| (at, at)).collect();
        assert_eq!(all(&RaftLogStorage::new(&opened, vec![1])), kept);
    }
}
