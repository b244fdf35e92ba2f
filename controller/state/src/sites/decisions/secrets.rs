//! Moves the secrets in decisions to another master key.
//!
//! Both sites do that at the same time, with different bytes. Either result may win, but a secret that
//! was retired or destroyed meanwhile must stay so.

use izar_common::clock::Hlc;
use izar_common::id::Hash;
use izar_common::manifest::Manifest;
use izar_common::seal::WrappedKey;

use super::{Decision, Secret, Setting};
use crate::State;
use crate::base::journal::Step;
use crate::base::names::{Carried, Name, Subject};
use crate::cluster::master_keys::Resealed;

impl State {
    /// The keys that were carried over from earlier master keys, sealed.
    pub fn carried_keys(&self) -> impl Iterator<Item = (&Carried, &[u8])> {
        let first = Subject::Carried(Carried::Model(Hash([0; 32])));
        let decisions = self.sites.decisions.range(first..);
        decisions.map_while(|(_, decision)| match &decision.setting {
            Setting::Carried(carried, sealed) => Some((carried, &sealed[..])),
            _ => None,
        })
    }

    /// The key of an encrypted model, as it is wrapped now.
    pub fn model_key(&self, revision: Hash, manifest: &Manifest) -> Option<WrappedKey> {
        let mut wrapped = manifest.encryption.clone()?;
        if let Some(sealed) = self.carried(&Carried::Model(revision)) {
            wrapped.bytes = sealed.to_vec();
        }
        Some(wrapped)
    }

    /// The keys in the manifests of all models. It includes removed ones, which the other site can
    /// bring back.
    pub fn imported_model_keys(&self) -> impl Iterator<Item = (Hash, &WrappedKey)> {
        let decisions = self.sites.decisions.values();
        decisions.filter_map(|decision| match &decision.setting {
            Setting::Model { model, .. } => {
                Some((model.revision, model.manifest.encryption.as_ref()?))
            }
            _ => None,
        })
    }

    pub(crate) fn reseal_secret(&mut self, step: &mut Step, resealed: &Resealed) {
        let Resealed {
            subject,
            was,
            sealed,
        } = resealed;
        match subject {
            Subject::Key(_) => {
                if let Some(mut decision) = self.sites.decisions.get(subject).cloned()
                    && decision.reseal_pair(was, sealed)
                {
                    self.head.version = self.head.version.max(decision.latest());
                    step.send(Name::Decision(subject.clone()));
                    self.enact(step, decision);
                }
            }
            Subject::TextKey(id) => {
                if let Some(mut key) = self.config.text_keys.get(id).cloned()
                    && key.sealed == *was
                {
                    key.sealed.clone_from(sealed);
                    self.decide_on(
                        step,
                        subject.clone(),
                        Setting::TextKey(*id, Some(key.into())),
                    );
                }
            }
            Subject::Carried(carried) if self.carried(carried).unwrap_or_default() == &was[..] => {
                let setting = Setting::Carried(carried.clone(), sealed.clone());
                self.decide_on(step, subject.clone(), setting);
            }
            _ => {}
        }
    }

    pub(super) fn carried(&self, carried: &Carried) -> Option<&[u8]> {
        let subject = Subject::Carried(carried.clone());
        match &self.sites.decisions.get(&subject)?.setting {
            Setting::Carried(_, sealed) => Some(sealed),
            _ => None,
        }
    }
}

impl Decision {
    /// Whether these bytes are a valid secret of the key pair.
    pub(super) fn has_secret(&self, wanted: &[u8]) -> bool {
        let mut valid = self.secrets.values().filter_map(Secret::valid);
        valid.any(|(_, sealed)| sealed == wanted)
    }

    /// Replaces a secret's bytes under its first hash. Returns whether it was there.
    fn reseal_pair(&mut self, was: &[u8], new: &[u8]) -> bool {
        if !self.has_secret(was) {
            return false;
        }
        for secret in self.secrets.values_mut() {
            if let Secret::Valid { added, sealed } = secret {
                // The later one wins a merge. All move, so that they keep their order.
                *added = Hlc(added.0 + 1);
                if sealed[..] == *was {
                    *sealed = new.to_vec();
                }
            }
        }
        self.merge_unversioned(&self.setting.clone());
        true
    }
}
