//! A site's local bookkeeping for its erasures, from feature level 3 on. The partner never sees it.

use izar_common::id::{ProjectId, TurnId};
use izar_common::wire::{WireMessage, level};
use izar_tables::EncodedTableKey;
use serde::{Deserialize, Serialize};

use super::ErasureRecord;
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::rows::{self, ReplicatedRow};
use crate::turns::user::EndUserDigest;

/// The first byte of the id of each kind of mark.
const SPARED_FROM_WIPE_MARK_PREFIX: u8 = 0;
const INTERRUPTED_TURN_MARK_PREFIX: u8 = 1;
const DISCARDED_TEXT_MARK_PREFIX: u8 = 2;
const REQUEST_SUBMITTER_MARK_PREFIX: u8 = 3;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ErasureBookkeepingEntry {
    /// A sweep, the number of its round, and a context or an item that was stored during that round.
    Spared(Vec<u8>, u64, TurnId),
    /// A turn of either site that was unfinished when its whole project was erased.
    Interrupted(ProjectId, TurnId),
    /// The last entry with a text that was not stored (`discarded_texts`).
    Discarded(u64),
    /// A background request, and the end user whose erasure removes it.
    Submitter(ProjectId, TurnId, EndUserDigest),
}

impl ReplicatedState {
    /// Whether the log may have texts that are erased.
    pub fn log_has_erased_texts(&self) -> bool {
        self.last_erasure_index().max(self.last_discarded_index()) > self.purged_index()
    }
    /// Whether a turn was unfinished when its whole project was erased.
    pub(crate) fn was_interrupted_by_erasure(&self, project: &ProjectId, turn: TurnId) -> bool {
        self.has_erasure_mark(&ErasureBookkeepingEntry::Interrupted(project.clone(), turn))
    }

    /// Marks the unfinished turns of a project or tenant. The marks of forgotten turns are deleted, which bounds their
    /// number.
    pub(crate) fn mark_interrupted_turns(
        &mut self,
        journal: &mut ApplyJournal,
        erasure: &ErasureRecord,
    ) {
        if self.level() < level::FEATURE_LEVEL_3 {
            return;
        }
        let forgotten: Vec<ErasureBookkeepingEntry> = self
            .bulk
            .rows(kind_prefix(INTERRUPTED_TURN_MARK_PREFIX).prefix_range())
            .filter(|mark| matches!(mark, ErasureBookkeepingEntry::Interrupted(_, turn) if self.turn(turn).is_none()))
            .collect();
        for mark in &forgotten {
            self.bulk.delete(journal, mark);
        }

        let unfinished: Vec<ErasureBookkeepingEntry> = self
            .turns()
            .chain(self.partner_turns())
            .filter(|turn| !turn.is_finished())
            .map(|turn| &turn.opening)
            .filter(|opening| erasure.applies_to(&opening.tenant, &opening.project))
            .map(|opening| {
                ErasureBookkeepingEntry::Interrupted(opening.project.clone(), opening.turn)
            })
            .collect();
        for mark in &unfinished {
            self.bulk.save(journal, mark);
        }
    }

    pub(crate) fn has_erasure_mark(&self, mark: &ErasureBookkeepingEntry) -> bool {
        self.bulk.has(&EncodedTableKey(rows::key(mark)))
    }

    /// The end user of a background request.
    pub(crate) fn submitter(&self, project: &ProjectId, turn: TurnId) -> Option<EndUserDigest> {
        let key = kind_prefix(REQUEST_SUBMITTER_MARK_PREFIX)
            .name(project.as_str())
            .id(turn.0);
        match self.bulk.get(&key) {
            Some(ErasureBookkeepingEntry::Submitter(.., user)) => Some(user),
            _ => None,
        }
    }

    fn last_discarded_index(&self) -> u64 {
        match self.bulk.get(&kind_prefix(DISCARDED_TEXT_MARK_PREFIX)) {
            Some(ErasureBookkeepingEntry::Discarded(index)) => index,
            _ => 0,
        }
    }

    pub(crate) fn mark_discarded(&mut self, journal: &mut ApplyJournal) {
        if self.level() >= level::FEATURE_LEVEL_3 && self.last_erasure_index() > 0 {
            let mark = ErasureBookkeepingEntry::Discarded(journal.index);
            self.bulk.save(journal, &mark);
        }
    }
}

/// The key prefix of the marks of a sweep.
pub(crate) fn spared_prefix(sweep: &[u8]) -> EncodedTableKey {
    kind_prefix(SPARED_FROM_WIPE_MARK_PREFIX).bytes(sweep)
}

fn kind_prefix(kind: u8) -> EncodedTableKey {
    EncodedTableKey::row::<ErasureBookkeepingEntry>().bytes(&[kind])
}

impl WireMessage for ErasureBookkeepingEntry {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 46;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for ErasureBookkeepingEntry {
    const IS_CONFIG_ROW: bool = false;
    const IS_BULK_ROW: bool = true;

    fn id(&self) -> impl AsRef<[u8]> {
        let EncodedTableKey(id) = match self {
            Self::Spared(sweep, round, id) => EncodedTableKey::new(SPARED_FROM_WIPE_MARK_PREFIX)
                .bytes(sweep)
                .number(*round)
                .id(id.0),
            Self::Interrupted(project, turn) => EncodedTableKey::new(INTERRUPTED_TURN_MARK_PREFIX)
                .name(project.as_str())
                .id(turn.0),
            Self::Discarded(_) => EncodedTableKey::new(DISCARDED_TEXT_MARK_PREFIX),
            Self::Submitter(project, turn, _) => {
                EncodedTableKey::new(REQUEST_SUBMITTER_MARK_PREFIX)
                    .name(project.as_str())
                    .id(turn.0)
            }
        };
        id
    }

    fn load(self, _: &mut ReplicatedState) -> Result<(), rows::Error> {
        Ok(())
    }
}
