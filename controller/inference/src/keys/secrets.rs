//! Whether this controller has its site's pepper and master key.
//!
//! With another pepper, it would answer valid keys with 401, which no client retries. So it refuses
//! clients instead. It keeps running, because the site may need its vote, and because a site that has lost
//! its pepper needs the admin socket to create new keys.

use izar_common::seal::PepperRotationSlot;
use izar_state::access::keys::FORMAT0_PEPPER_ID;
use izar_state::cluster::members::RaftMemberStage;
use izar_state::{ApiKeyCredential, ApiKeyStatus};

use super::ApiKeyAuthenticator;
use crate::error::Error;

const PEPPER_MISMATCH_MESSAGE: &str = "this controller has another pepper than the other controllers, so it refuses clients; give it their secrets.pepper, and restart it";
const LOST_PEPPER_MESSAGE: &str = "this controller has another pepper than the site's API keys were created with, so it refuses clients; restore secrets.pepper and restart it, or create new keys if the pepper is lost";

/// The facts that show whether this controller has the right pepper.
#[derive(Debug, Clone, Copy, Default)]
struct PepperMismatchEvidence {
    has_usable_keys: bool,
    has_unusable_keys: bool,
    /// Most voters use a pepper that this controller does not accept.
    is_outvoted: bool,
}

impl ApiKeyAuthenticator {
    /// Compares the secrets again. `master_key` is the fingerprint of this controller's.
    pub fn check_secrets(&self, master_key: &str) {
        let pepper_problem = self.pepper_evidence().problem();
        let problem = pepper_problem
            .map(str::to_owned)
            .or_else(|| self.master_key_mismatch("this controller", master_key));
        if self.misconfiguration.send_replace(problem.clone()) != problem
            && let Some(reason) = problem
        {
            log::error!(reason; "this controller has a wrong secret");
        }
    }

    /// Why this controller refuses clients, as of the last comparison.
    pub fn misconfiguration(&self) -> Option<String> {
        self.misconfiguration.borrow().clone()
    }

    /// Turns the refusal of a key into an error that clients retry, if this controller has the wrong pepper or master
    /// key. The client's key may well be valid then.
    pub fn retryable_if_misconfigured(&self, error: Error) -> Error {
        match (error, self.misconfiguration()) {
            (Error::InvalidApiKey, Some(reason)) => Error::Unavailable { reason },
            (error, _) => error,
        }
    }

    /// Fails if a key that is created here would not work at the other controllers.
    pub fn check_shared_pepper(&self) -> Result<(), String> {
        match self.misconfiguration() {
            Some(reason) if reason == PEPPER_MISMATCH_MESSAGE => Err(reason),
            _ => Ok(()),
        }
    }

    /// Describes the other controllers that cannot start because of their master keys.
    pub fn peers_with_wrong_secrets(&self) -> Vec<String> {
        let reports = self.raft.peer_reports().into_iter();
        reports
            .filter(|(_, report)| report.has_failed)
            .filter_map(|(node, report)| {
                self.master_key_mismatch(
                    &format!("controller {node}"),
                    &report.secrets.as_ref()?.master_key,
                )
            })
            .collect()
    }

    fn master_key_mismatch(&self, controller_name: &str, fingerprint: &str) -> Option<String> {
        let keys = &self.config().master_keys;
        let usable = keys.target.as_ref().or(keys.in_use.first())?;
        (!keys.in_use.contains(fingerprint)).then(|| {
            format!("{controller_name} has another master key ({fingerprint}) than its site; set the key {usable} as its secrets.master_key, and restart it")
        })
    }

    fn pepper_evidence(&self) -> PepperMismatchEvidence {
        let is_unknown = |name| self.pepper.generation_of(name) == PepperRotationSlot::Unknown;
        let mut evidence = PepperMismatchEvidence::default();
        for key in self.config().keys.values() {
            if let ApiKeyCredential::Bearer { pepper, .. } = key.credential
                && key.status == ApiKeyStatus::Active
                && pepper != FORMAT0_PEPPER_ID
            {
                evidence.has_unusable_keys |= is_unknown(pepper);
                evidence.has_usable_keys |= !is_unknown(pepper);
            }
        }
        let reports = self.raft.peer_reports();
        let secrets = reports
            .iter()
            .filter_map(|(_, report)| report.secrets.as_ref());
        let differing_peers = secrets.filter(|theirs| is_unknown(theirs.pepper)).count();
        evidence.is_outvoted = differing_peers
            > self
                .raft
                .membership()
                .in_stage(RaftMemberStage::Voting)
                .count()
                / 2;
        evidence
    }
}

impl PepperMismatchEvidence {
    fn problem(self) -> Option<&'static str> {
        match (self.has_usable_keys, self.has_unusable_keys) {
            (true, false) => None,
            _ if self.is_outvoted => Some(PEPPER_MISMATCH_MESSAGE),
            (false, true) => Some(LOST_PEPPER_MESSAGE),
            // Keys that were left behind by a change of the pepper work at no controller.
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_decide_about_a_pepper_and_the_majority_breaks_a_tie() {
        let verdicts = |has_usable_keys, has_unusable_keys| {
            [false, true].map(|is_outvoted| {
                PepperMismatchEvidence {
                    has_usable_keys,
                    has_unusable_keys,
                    is_outvoted,
                }
                .problem()
            })
        };
        assert_eq!(verdicts(true, false), [None, None]);
        assert_eq!(
            verdicts(false, true),
            [Some(LOST_PEPPER_MESSAGE), Some(PEPPER_MISMATCH_MESSAGE)]
        );
        assert_eq!(verdicts(true, true), [None, Some(PEPPER_MISMATCH_MESSAGE)]);
        assert_eq!(
            verdicts(false, false),
            [None, Some(PEPPER_MISMATCH_MESSAGE)]
        );
    }
}
