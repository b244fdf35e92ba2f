//! Reseals the secrets in decisions under another master key.
//!
//! Both sites do that at the same time, with different bytes. Either result may win, but a secret that
//! was retired or destroyed meanwhile must stay so.

use izar_common::clock::Hlc;
use izar_common::id::Hash;
use izar_common::manifest::ModelManifest;
use izar_common::seal::WrappedKey;

use super::{KeyPairSecret, SiteSyncedSettingValue, VersionedSetting};
use crate::ReplicatedState;
use crate::base::journal::ApplyJournal;
use crate::base::names::{CrossSiteRowId, RewrappedKeyId, SettingId};
use crate::cluster::master_keys::ResealedSecret;

impl ReplicatedState {
    /// The keys that were carried over from earlier master keys, sealed.
    pub fn carried_keys(&self) -> impl Iterator<Item = (&RewrappedKeyId, &[u8])> {
        let first = SettingId::Carried(RewrappedKeyId::Model(Hash([0; 32])));
        let decisions = self.sites.decisions.range(first..);
        decisions.map_while(|(_, decision)| match &decision.setting {
            SiteSyncedSettingValue::Carried(carried, sealed) => Some((carried, &sealed[..])),
            _ => None,
        })
    }

    /// The key of an encrypted model, as it is wrapped now.
    pub fn model_key(&self, revision: Hash, manifest: &ModelManifest) -> Option<WrappedKey> {
        let mut wrapped = manifest.encryption.clone()?;
        if let Some(sealed) = self.carried_key(&RewrappedKeyId::Model(revision)) {
            wrapped.bytes = sealed.to_vec();
        }
        Some(wrapped)
    }

    /// The keys in the manifests of all models. It includes removed ones, which the other site can
    /// bring back.
    pub fn imported_model_keys(&self) -> impl Iterator<Item = (Hash, &WrappedKey)> {
        let decisions = self.sites.decisions.values();
        decisions.filter_map(|decision| match &decision.setting {
            SiteSyncedSettingValue::Model { model, .. } => {
                Some((model.revision, model.manifest.encryption.as_ref()?))
            }
            _ => None,
        })
    }

    pub(crate) fn reseal_secret(&mut self, journal: &mut ApplyJournal, resealed: &ResealedSecret) {
        let ResealedSecret {
            subject: setting_id,
            was,
            sealed,
        } = resealed;
        match setting_id {
            SettingId::Key(_) => {
                if let Some(mut decision) = self.sites.decisions.get(setting_id).cloned()
                    && decision.reseal_pair(was, sealed)
                {
                    self.head.version = self.head.version.max(decision.latest_version());
                    journal.queue_for_partner(CrossSiteRowId::Decision(setting_id.clone()));
                    self.apply_decision(journal, decision);
                }
            }
            SettingId::TextKey(id) => {
                if let Some(mut key) = self.config.text_keys.get(id).cloned()
                    && key.sealed == *was
                {
                    key.sealed.clone_from(sealed);
                    self.record_setting_value(
                        journal,
                        setting_id.clone(),
                        SiteSyncedSettingValue::TextKey(*id, Some(key.into())),
                    );
                }
            }
            SettingId::Carried(carried)
                if self.carried_key(carried).unwrap_or_default() == &was[..] =>
            {
                let setting = SiteSyncedSettingValue::Carried(carried.clone(), sealed.clone());
                self.record_setting_value(journal, setting_id.clone(), setting);
            }
            _ => {}
        }
    }

    pub(super) fn carried_key(&self, carried: &RewrappedKeyId) -> Option<&[u8]> {
        let setting_id = SettingId::Carried(carried.clone());
        match &self.sites.decisions.get(&setting_id)?.setting {
            SiteSyncedSettingValue::Carried(_, sealed) => Some(sealed),
            _ => None,
        }
    }
}

impl VersionedSetting {
    /// Whether these bytes are a valid secret of the key pair.
    pub(super) fn has_secret(&self, candidate: &[u8]) -> bool {
        let mut valid = self.secrets.values().filter_map(KeyPairSecret::as_valid);
        valid.any(|(_, sealed)| sealed == candidate)
    }

    /// Replaces a secret's bytes under its first hash. Returns whether it was there.
    fn reseal_pair(&mut self, old: &[u8], new: &[u8]) -> bool {
        if !self.has_secret(old) {
            return false;
        }
        for secret in self.secrets.values_mut() {
            if let KeyPairSecret::Valid { added, sealed } = secret {
                // The later one wins a merge. All move, so that they keep their order.
                *added = Hlc(added.0 + 1);
                if sealed[..] == *old {
                    *sealed = new.to_vec();
                }
            }
        }
        self.merge_unversioned(&self.setting.clone());
        true
    }
}
