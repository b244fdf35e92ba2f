//! The decisions that forbid something, and how a restored site takes them from the list next to its backup.

use super::{KeyPairSecret, SiteSyncedSettingValue, VersionedSetting};
use crate::ReplicatedState;
use crate::access::keys::ApiKeyStatus;
use crate::base::journal::ApplyJournal;
use crate::base::names::{CrossSiteRowId, SettingId};

impl ReplicatedState {
    pub(crate) fn prohibiting_decisions(&self) -> impl Iterator<Item = &VersionedSetting> {
        self.sites.decisions.values().filter(|decision| {
            decision.revokes_credential()
                || matches!(
                    decision.setting,
                    SiteSyncedSettingValue::Hold(_, Some(_))
                        | SiteSyncedSettingValue::Provider(_, _, None)
                )
        })
    }

    pub(crate) fn copy_prohibiting_decisions(&self, copy: &mut Self) {
        let decisions = self.prohibiting_decisions();
        copy.sites.decisions = decisions.map(|one| (one.subject(), one.clone())).collect();
    }

    /// Merges one of another state's `prohibiting_decisions`.
    pub(crate) fn merge_prohibiting_decision(
        &mut self,
        journal: &mut ApplyJournal,
        listed: &VersionedSetting,
    ) {
        // The leader has repeated its list before it yielded to the other site, whose settings now count.
        if self.has_yielded_after_restore() {
            return;
        }
        let setting_id = listed.subject();
        let old = self.sites.decisions.get(&setting_id);
        let mut merged = old.unwrap_or(listed).clone();
        merged.merge(listed);

        let is_needed = match (&setting_id, old) {
            // A key's other changes are lost, like all settings.
            (SettingId::Key(_), Some(old)) => merged.revocation_rank() > old.revocation_rank(),
            // The other site may bring back a key that is newer than the backup, without knowing that it is revoked.
            (SettingId::Key(id), None) => {
                self.config.keys.contains_key(id)
                    || (self.partner().is_some() && merged.revocation_rank().is_revoked)
            }
            _ => old != Some(&merged),
        };
        if is_needed {
            self.head.version = self.head.version.max(merged.latest_version());
            journal.queue_for_partner(CrossSiteRowId::Decision(setting_id));
            self.apply_decision(journal, merged);
        }
    }
}

/// How much of a key is gone for good. A merge never lowers it.
#[derive(PartialEq, PartialOrd)]
struct KeyRevocationRank {
    /// A deleted key is revoked, too.
    is_revoked: bool,
    retired_secrets: usize,
}

impl VersionedSetting {
    fn revocation_rank(&self) -> KeyRevocationRank {
        let is_active = matches!(
            &self.setting,
            SiteSyncedSettingValue::Key(_, Some(key)) if key.status == ApiKeyStatus::Active
        );
        let secrets = self.secrets.values();
        KeyRevocationRank {
            is_revoked: !is_active,
            retired_secrets: secrets
                .filter(|secret| **secret == KeyPairSecret::Retired)
                .count(),
        }
    }
}
