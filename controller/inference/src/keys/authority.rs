//! Checks a key again once this controller has caught up with the others.
//!
//! The first check uses what this controller knows, which after a restart or a pause may be days old.
//! So it is never final, unless it finds the key revoked. A read catches up by asking the leader. A turn
//! has caught up when its opening is committed, which costs it nothing more. Changes are also checked by
//! the entry that makes them (`izar_state::access::authority`).

use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_state::access::authority::Authority;
use izar_state::access::keys;
use izar_state::{Credential, Key, KeyStatus};

use super::Keys;
use crate::admit::Admitted;
use crate::auth::{Caller, Grant};
use crate::error::Error;
use crate::models;

/// How long a controller looks for the others after its start, before it takes the quorum for lost.
const START_TIMEOUT: Duration = Duration::from_secs(15);

/// How often a waiting request checks whether the quorum is lost.
const QUORUM_INTERVAL: Duration = Duration::from_millis(100);

/// What this controller's state is worth after an attempt to catch up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// It has everything that was acknowledged before the attempt.
    Current,
    /// It may be old, but there is nobody to ask.
    NoQuorum,
}

impl Keys {
    /// Catches up, and returns the caller as it is now, if it may still make its request.
    pub async fn confirm(&self, caller: &Caller) -> Result<Caller, Error> {
        self.raft.read_index().await?;
        self.recheck(caller)
    }

    /// Like [`Self::confirm`], but a project that prefers availability needs no quorum, except on an old copy.
    pub async fn confirm_or_serve(&self, caller: &Caller) -> Result<Caller, Error> {
        if !caller.project.available || self.raft.old_copy().is_recovering() {
            return self.confirm(caller).await;
        }
        // A controller that lags behind a leader has a quorum, which may have revoked the key.
        if self.raft.wait_for_leader().await
            && let Err(error) = self.catch_up().await
            && self.raft.wait_for_leader().await
        {
            return Err(error);
        }
        self.recheck(caller)
    }

    /// Catches up, unless the quorum is lost. It fails while this controller is starting, or lags.
    pub async fn catch_up(&self) -> Result<Freshness, Error> {
        let quorum_lost = async {
            while self.is_starting() || self.raft.wait_for_leader().await {
                tokio::time::sleep(QUORUM_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = quorum_lost => Ok(Freshness::NoQuorum),
            read = self.raft.read_index() => Ok(read.map(|()| Freshness::Current)?),
        }
    }

    /// Whether this controller has just started, and has not heard of a leader yet.
    pub fn is_starting(&self) -> bool {
        !self.has_met_leader() && self.started.elapsed() < START_TIMEOUT
    }

    fn has_met_leader(&self) -> bool {
        let since = self.leadership.borrow().leaderless_since;
        since.is_none_or(|since| since > self.started)
    }

    /// Catches up after a key was refused, because it may be new, extended or rotated. `Ok` means that the
    /// check is to be repeated. `known` is the key, if this controller has it.
    pub async fn reconsider(&self, known: Option<&Key>, refusal: Error) -> Result<(), Error> {
        let may_be_outdated = matches!(
            refusal,
            Error::WrongKey | Error::WrongSignature | Error::ExpiredKey | Error::OutOfScope { .. }
        );
        if !may_be_outdated || known.is_some_and(|key| key.status == KeyStatus::Revoked) {
            return Err(refusal);
        }
        match (self.catch_up().await?, known) {
            (Freshness::Current, _) => Ok(()),
            (Freshness::NoQuorum, Some(_)) if self.raft.has_caught_up() => Err(refusal),
            // Clients do not retry a 401 or a 403.
            (Freshness::NoQuorum, Some(_)) => Err(outdated_keys()),
            (Freshness::NoQuorum, None) => Err(Error::Unavailable {
                reason: "this controller does not know the key, and has no quorum to ask; use another controller".into(),
            }),
        }
    }

    /// The error for a request that was refused before its turn opened, and so before catching up. Even a
    /// refusal tells something, such as which models exist.
    pub async fn confirm_refusal(&self, caller: &Authority, refusal: Error) -> Error {
        // Shedding load must stay cheap.
        if refusal.row().status >= 429 || refusal == Error::WrongKey {
            return refusal;
        }
        let known = || Caller::of(caller.key.as_ref()?, &self.config()).ok();
        let models = || Some(known()?.policies().map(|policy| policy.models.clone()));
        let needs_quorum = || known().is_some_and(|caller| !caller.project.available);
        let before = models();
        match self.catch_up().await {
            Err(unavailable) => return unavailable,
            Ok(Freshness::NoQuorum) if !self.raft.has_caught_up() && needs_quorum() => {
                return outdated_keys();
            }
            Ok(_) => {}
        }
        let state = self.raft.state();
        if let Err(rejection) = state.read(|state| state.check_authority(caller, wall_ms())) {
            return rejection.into();
        }
        if models() != before {
            return Error::Unavailable {
                reason: "the models that its key may use have just changed; retry".into(),
            };
        }
        refusal
    }

    /// Returns the caller as this controller knows it now, if it may still make its request.
    pub fn recheck(&self, caller: &Caller) -> Result<Caller, Error> {
        let mut current = Caller::of(&caller.key.id, &self.config())?;
        current.nonce = caller.nonce;
        current.replica = caller.replica.clone();
        if let Some(grant) = caller.grant {
            let find = |at| {
                self.find_secret(&caller.key, at, &current.key)
                    .ok_or(Error::WrongSignature)
            };
            let secret = grant.secret.map(find).transpose()?;
            current.allow(Grant { secret, ..grant }, wall_ms())?;
        }
        Ok(current)
    }

    /// Like [`Self::recheck`], with the model of a turn. Every turn passes here, so the usual case
    /// copies nothing.
    pub(crate) fn recheck_turn(&self, request: &Admitted) -> Result<(), Error> {
        let caller = &request.caller;
        if caller.grant.is_none() {
            return Ok(());
        }
        if self.config.borrow().applied == caller.config_index {
            return caller.check_expiry(wall_ms());
        }
        let current = self.recheck(caller)?;
        // An alias that has moved since the request arrived is no reason to refuse it.
        if current.policies().map(|now| &now.models) == caller.policies().map(|then| &then.models) {
            return Ok(());
        }
        // A hosted model has its own check, just before anything is sent.
        if request.served.hosted.is_some() {
            return Ok(());
        }
        models::check_scope(&self.config(), &current, request.served.deployment.as_str())
    }

    /// The position in `current` of the secret that `earlier` has at `at`; `None` if it was retired.
    fn find_secret(&self, earlier: &Key, at: usize, current: &Key) -> Option<usize> {
        let (Credential::Pair { secrets: before }, Credential::Pair { secrets }) =
            (&earlier.credential, &current.credential)
        else {
            return None;
        };
        if before == secrets {
            return Some(at);
        }
        // A new master key changes the sealed bytes, but not the secret.
        let access_key = keys::access_key(&current.id);
        let open = |sealed: &[u8]| self.keyring.pair_secret(&access_key, sealed);
        let used = Some(open(before.get(at)?)?);
        secrets.iter().position(|sealed| open(sealed) == used)
    }
}

fn outdated_keys() -> Error {
    Error::Unavailable {
        reason: "this controller has not caught up since its start, and has no quorum to ask; use another controller".into(),
    }
}
