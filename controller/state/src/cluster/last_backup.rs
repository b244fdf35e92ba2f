//! The newest backup that was stored, so that every controller can say how old it is, also after a
//! restart.
//!
//! One controller makes a backup and a tool beside it stores it. The backup itself does not contain
//! this row: a restored state names the backup before the one that it came from.

use izar_common::id::NodeId;
use izar_common::wire::WireMessage;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::base::journal::ApplyJournal;
use crate::base::rows::{self, ReplicatedRow};
use crate::{AuditEvent, ReplicatedState};

/// The longest location of a backup that is remembered: the longest path on Linux.
pub const MAX_BACKUP_LOCATION_BYTES: usize = 4 << 10;

/// A backup that was stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LastBackup {
    /// The controller that made it.
    pub node: NodeId,
    pub taken_ms: u64,
    /// Index of the last entry that is in it.
    pub applied: u64,
    /// Where it is, as the tool that stored it says.
    pub kept_as: String,
}

impl WireMessage for LastBackup {
    const MESSAGE_TYPE: u16 = rows::FIRST_ROW_WIRE_TYPE + 12;
    const MAX_PAYLOAD_BYTES: usize = rows::MAX_ROW_BYTES;
}

impl ReplicatedRow for LastBackup {
    const IS_CONFIG_ROW: bool = false;

    fn id(&self) -> impl AsRef<[u8]> {
        [0_u8; 0]
    }
    fn for_each_row(state: &ReplicatedState, visit: &mut dyn FnMut(&Self)) {
        state.cluster.last_backup.iter().for_each(visit);
    }
    fn load(self, state: &mut ReplicatedState) -> Result<(), rows::Error> {
        state.cluster.last_backup = Some(self);
        Ok(())
    }
}

impl ReplicatedState {
    /// Remembers a backup, unless the known one contains more of the log. The times do not decide: a
    /// backup from a clock that ran ahead would hide all later ones until that time has come.
    pub(crate) fn record_backup(&mut self, journal: &mut ApplyJournal, backup: &LastBackup) {
        // A time in the future would hide that backups have stopped.
        let backup = LastBackup {
            taken_ms: backup.taken_ms.min(journal.proposed_at.ms()),
            ..backup.clone()
        };
        self.audit(
            journal,
            AuditEvent::BackupKept {
                backup: backup.clone(),
            },
        );
        if self
            .cluster
            .last_backup
            .as_ref()
            .is_none_or(|known| known.applied <= backup.applied)
        {
            journal.save(&backup);
            self.cluster.last_backup = Some(backup);
        }
    }

    /// Lowers the time of a backup from a clock that was ahead. It would hide that backups have stopped.
    pub(crate) fn correct_last_backup_time(&mut self, journal: &mut ApplyJournal) {
        let Some(mut backup) = self.cluster.last_backup.take() else {
            return;
        };
        let taken_ms = self.site_date.clamp_future_ms(backup.taken_ms);
        if taken_ms < backup.taken_ms {
            backup.taken_ms = taken_ms;
            journal.save(&backup);
        }
        self.cluster.last_backup = Some(backup);
    }

    pub fn last_backup(&self) -> Option<&LastBackup> {
        self.cluster.last_backup.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::fixture::apply;
    use crate::tests::state;

    #[test]
    fn the_newest_backup_is_remembered_and_none_is_from_the_future() {
        let mut state = state();
        let mut noted = |taken_ms, applied| {
            let node = "c1".parse().unwrap();
            let backup = LastBackup {
                node,
                taken_ms,
                applied,
                kept_as: "/srv/x".into(),
            };
            let at_ms = apply(&mut state, vec![Command::NoteBackup(backup)])
                .audit
                .decoded()[0]
                .at
                .ms();
            (state.last_backup().unwrap().taken_ms, at_ms)
        };
        assert_eq!(noted(0, 1).0, 0);
        let (taken, now) = noted(u64::MAX, 3);
        assert_eq!(taken, now);
        assert_eq!(
            noted(0, 2).0,
            taken,
            "one that was taken earlier and recorded later"
        );
        assert_eq!(noted(5, 4).0, 5, "the clock is right again");
    }
}
