//! The lacks that operators have accepted: things that a site would need to carry on alone, and may do without. The
//! decision is their only row.

use super::{SettingId, SiteSyncedSettingValue};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;

impl ReplicatedState {
    /// The names of the accepted lacks of both sites, sorted.
    pub fn accepted_lacks(&self) -> impl Iterator<Item = &str> {
        let first = SettingId::AcceptedLack(String::new());
        let decisions = self.sites.decisions.range(first..);
        decisions.filter_map(|(_, decision)| match &decision.setting {
            SiteSyncedSettingValue::AcceptedLack(lack, true) => Some(lack.as_str()),
            _ => None,
        })
    }

    pub fn is_lack_accepted(&self, lack: &str) -> bool {
        self.accepted_lacks().any(|accepted| accepted == lack)
    }

    /// Whether a lack is accepted, or once was.
    pub fn has_decided_on_lack(&self, lack: &str) -> bool {
        let id = SettingId::AcceptedLack(lack.to_owned());
        self.sites.decisions.contains_key(&id)
    }

    pub(crate) fn accept_lack(&mut self, journal: &mut ApplyJournal, lack: &str, accepted: bool) {
        let setting = SiteSyncedSettingValue::AcceptedLack(lack.to_owned(), accepted);
        self.record_setting_value(journal, SettingId::AcceptedLack(lack.to_owned()), setting);
    }
}
