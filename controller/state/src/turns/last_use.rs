//! When each key was last used, from feature level 3 on.
//!
//! It is noted while applying entries that the log has anyway. The rows are not shared: a site learns of uses
//! at its partner from the copy of the audit trail.

use izar_common::clock::Hlc;
use izar_common::id::ApiKeyId;
use izar_common::wire::{WireMessage, level};
use serde::{Deserialize, Serialize};

use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::CalendarDay;
use crate::base::rows::{self, ReplicatedRow};

/// A key's row changes at most this often.
const API_KEY_LAST_USE_PRECISION_MS: u64 = 60_000;

/// When a key was last used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ApiKeyLastUse {
    /// Before feature level 3, only the day was recorded.
    On(CalendarDay),
    /// In Unix milliseconds.
    At(u64),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ApiKeyLastUseRow(pub ApiKeyId, pub ApiKeyLastUse);

impl ReplicatedState {
    /// When a key was last used, at either site.
    pub fn last_use(&self, key: &ApiKeyId) -> Option<ApiKeyLastUse> {
        self.meters.last_uses.get(key).copied()
    }

    pub(crate) fn record_key_use(&mut self, journal: &mut ApplyJournal, key: &ApiKeyId, at: Hlc) {
        if self.level() < level::FEATURE_LEVEL_3 {
            return;
        }
        let now_ms = self.site_date.plausible_time(journal.proposed_at).ms();
        let at_ms = if at == journal.proposed_at {
            now_ms
        } else {
            at.ms().min(now_ms)
        };
        let needs_update = match self.last_use(key) {
            // A time in the future came from a wrong clock, and must not hide later uses.
            Some(ApiKeyLastUse::At(ms)) => {
                at_ms >= ms + API_KEY_LAST_USE_PRECISION_MS
                    || ms > now_ms + API_KEY_LAST_USE_PRECISION_MS
            }
            _ => self.config.keys.contains_key(key),
        };
        if needs_update {
            self.meters
                .last_uses
                .insert(key.clone(), ApiKeyLastUse::At(at_ms));
            journal.save(&ApiKeyLastUseRow(key.clone(), ApiKeyLastUse::At(at_ms)));
        }
    }

    /// Notes a call that opened no turn, unless its key was refused.
    pub(crate) fn record_call_key_use(
        &mut self,
        journal: &mut ApplyJournal,
        key: Option<&ApiKeyId>,
        status: u16,
        at: Hlc,
    ) {
        if let Some(key) = key.filter(|_| !matches!(status, 401 | 403)) {
            self.record_key_use(journal, key, at);
        }
    }

    /// Initializes the last use of each key from the tallies.
    pub(crate) fn init_last_uses(&mut self, journal: &mut ApplyJournal) {
        let tallies = self.tallies(CalendarDay(0)..=CalendarDay(u32::MAX));
        let mut last_uses = std::collections::BTreeMap::new();
        for tally in tallies.filter(|tally| self.config.keys.contains_key(&tally.key)) {
            last_uses.insert(tally.key.clone(), ApiKeyLastUse::On(tally.day));
        }
        self.meters.last_uses = last_uses;
        ApiKeyLastUseRow::for_each_row(self, &mut |row| journal.save(row));
    }
}

impl WireMessage for ApiKeyLastUseRow {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 55;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for ApiKeyLastUseRow {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        self.0.as_str()
    }

    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        for (key, last_use) in &state.meters.last_uses {
            visit(&Self(key.clone(), *last_use));
        }
    }

    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.meters.last_uses.insert(self.0, self.1);
        Ok(())
    }
}
