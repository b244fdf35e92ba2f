//! Checks a key again once this controller has caught up with the others.
//!
//! The first check uses this controller's state, which after a restart or a pause may be days old. So it is never
//! final, unless it finds the key revoked. A read catches up through the leader's read index. A turn has caught up when
//! its opening is committed, which costs it nothing more. A change is also checked by the log entry that makes it
//! (`izar_state::access::authority`).

use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_state::access::authority::CallerAndRequiredScope;
use izar_state::access::keys;
use izar_state::{ApiKey, ApiKeyCredential, ApiKeyStatus};

use super::ApiKeyAuthenticator;
use crate::admit::AdmittedRequest;
use crate::auth::{AccessRecheckInputs, ApiCaller};
use crate::error::Error;
use crate::models;

/// How long a controller looks for the others after its start, before it considers the quorum lost.
const STARTUP_QUORUM_TIMEOUT: Duration = Duration::from_secs(15);

/// How often a waiting request checks whether the quorum is lost.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How current this controller's state is after an attempt to catch up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateFreshness {
    /// It has everything that was acknowledged before the attempt.
    Current,
    /// It may be old, but there is no leader to ask.
    NoQuorum,
}

impl ApiKeyAuthenticator {
    /// Catches up, and returns the caller as it is now, if it may still make its request.
    pub async fn confirm_caller(&self, caller: &ApiCaller) -> Result<ApiCaller, Error> {
        self.raft.read_index().await?;
        self.recheck_caller(caller)
    }

    /// Like [`Self::confirm_caller`], but a project that prefers availability needs no quorum, unless this controller
    /// is recovering from an old copy of its data.
    pub async fn confirm_unless_no_quorum(&self, caller: &ApiCaller) -> Result<ApiCaller, Error> {
        if !caller.project.available || self.raft.rollback_recovery().is_recovering() {
            return self.confirm_caller(caller).await;
        }
        // A controller that lags behind a leader has a quorum, which may have revoked the key.
        if self.raft.wait_for_leader().await
            && let Err(error) = self.catch_up().await
            && self.raft.wait_for_leader().await
        {
            return Err(error);
        }
        self.recheck_caller(caller)
    }

    /// Catches up, unless the quorum is lost. It fails while this controller is starting, or lags.
    pub async fn catch_up(&self) -> Result<StateFreshness, Error> {
        let quorum_lost = async {
            while self.is_starting() || self.raft.wait_for_leader().await {
                tokio::time::sleep(QUORUM_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = quorum_lost => Ok(StateFreshness::NoQuorum),
            read = self.raft.read_index() => Ok(read.map(|()| StateFreshness::Current)?),
        }
    }

    /// Whether this controller has just started, and has not seen a leader yet.
    pub fn is_starting(&self) -> bool {
        !self.has_seen_leader() && self.started_at.elapsed() < STARTUP_QUORUM_TIMEOUT
    }

    fn has_seen_leader(&self) -> bool {
        let since = self.leadership.borrow().leaderless_since;
        since.is_none_or(|since| since > self.started_at)
    }

    /// Catches up after a key was refused, because it may be new, extended or rotated. `Ok` means that the check is to
    /// be repeated. `known_key` is the key, if this controller has it.
    pub async fn catch_up_after_refusal(
        &self,
        known_key: Option<&ApiKey>,
        refusal: Error,
    ) -> Result<(), Error> {
        let may_be_outdated = matches!(
            refusal,
            Error::InvalidApiKey
                | Error::WrongSignature
                | Error::ExpiredApiKey
                | Error::OutOfScope { .. }
        );
        if !may_be_outdated || known_key.is_some_and(|key| key.status == ApiKeyStatus::Revoked) {
            return Err(refusal);
        }
        match (self.catch_up().await?, known_key) {
            (StateFreshness::Current, _) => Ok(()),
            (StateFreshness::NoQuorum, Some(_)) if self.raft.has_caught_up() => Err(refusal),
            // Clients do not retry a 401 or a 403.
            (StateFreshness::NoQuorum, Some(_)) => Err(outdated_keys_error()),
            (StateFreshness::NoQuorum, None) => Err(Error::Unavailable {
                reason: "this controller does not know the key, and has no quorum to ask; use another controller".into(),
            }),
        }
    }

    /// Turns the refusal of an unknown key into an error at which clients move on, if the other site may know the key.
    pub fn retryable_if_partner_may_know(
        &self,
        known_key: Option<&ApiKey>,
        refusal: Error,
    ) -> Error {
        if refusal == Error::InvalidApiKey && known_key.is_none() && self.may_lack_partner_keys() {
            return Error::Unavailable {
                reason: "this site does not know the key, and has not met the other site yet; check the key, or use the other site".into(),
            };
        }
        refusal
    }

    /// Whether this site began empty, and has not received the other site's keys.
    pub(crate) fn may_lack_partner_keys(&self) -> bool {
        self.raft.is_partner_configured()
            && self
                .raft
                .state()
                .read(|state| state.may_lack_partner_keys())
    }

    /// The error for a request that was refused before its turn opened, and so before catching up. The key is checked
    /// again, because even a refusal reveals something, such as which models exist.
    pub async fn recheck_key_on_error(
        &self,
        caller: &CallerAndRequiredScope,
        refusal: Error,
    ) -> Error {
        // Shedding load must stay cheap.
        if refusal.http_spec().status >= 429 || refusal == Error::InvalidApiKey {
            return refusal;
        }
        let known_caller = || ApiCaller::from_key_id(caller.key.as_ref()?, &self.config()).ok();
        let allowed_models = || {
            Some(
                known_caller()?
                    .policies()
                    .map(|policy| policy.models.clone()),
            )
        };
        let needs_quorum = || known_caller().is_some_and(|caller| !caller.project.available);
        let models_before = allowed_models();
        match self.catch_up().await {
            Err(unavailable) => return unavailable,
            Ok(StateFreshness::NoQuorum) if !self.raft.has_caught_up() && needs_quorum() => {
                return outdated_keys_error();
            }
            Ok(_) => {}
        }
        let state = self.raft.state();
        if let Err(rejection) = state.read(|state| state.check_authority(caller, wall_ms())) {
            return rejection.into();
        }
        if allowed_models() != models_before {
            return Error::Unavailable {
                reason: "the models that its key may use have just changed; retry".into(),
            };
        }
        refusal
    }

    /// Returns the caller as this controller knows it now, if it may still make its request.
    pub fn recheck_caller(&self, caller: &ApiCaller) -> Result<ApiCaller, Error> {
        let mut current = ApiCaller::from_key_id(&caller.key.id, &self.config())?;
        current.nonce = caller.nonce;
        current.pinned_replica = caller.pinned_replica.clone();
        if let Some(grant) = caller.grant {
            let find = |at| {
                self.find_secret_index(&caller.key, at, &current.key)
                    .ok_or(Error::WrongSignature)
            };
            let secret_index = grant.secret_index.map(find).transpose()?;
            current.authorize(
                AccessRecheckInputs {
                    secret_index,
                    ..grant
                },
                wall_ms(),
            )?;
        }
        Ok(current)
    }

    /// Like [`Self::recheck_caller`], but also checks the turn's model. Every turn passes here, so the usual case
    /// copies nothing.
    pub(crate) fn recheck_turn(&self, request: &AdmittedRequest) -> Result<(), Error> {
        let caller = &request.caller;
        if caller.grant.is_none() {
            return Ok(());
        }
        if self.config.borrow().applied == caller.config_index {
            return caller.check_expiry(wall_ms());
        }
        let current = self.recheck_caller(caller)?;
        // An alias that has moved since the request arrived is no reason to refuse it.
        if current.policies().map(|now| &now.models) == caller.policies().map(|then| &then.models) {
            return Ok(());
        }
        // A hosted model has its own check, just before anything is sent.
        if request.model.hosted.is_some() {
            return Ok(());
        }
        models::check_scope(&self.config(), &current, request.model.deployment.as_str())
    }

    /// The index in `current` of the secret that `earlier` has at `at`; `None` if it was retired.
    fn find_secret_index(&self, earlier: &ApiKey, at: usize, current: &ApiKey) -> Option<usize> {
        let (ApiKeyCredential::Pair { secrets: before }, ApiKeyCredential::Pair { secrets }) =
            (&earlier.credential, &current.credential)
        else {
            return None;
        };
        if before == secrets {
            return Some(at);
        }
        // A new master key changes the sealed bytes, but not the secret.
        let access_key = keys::access_key(&current.id);
        let open = |sealed: &[u8]| self.keyring.open_pair_secret(&access_key, sealed);
        let used_secret = Some(open(before.get(at)?)?);
        secrets
            .iter()
            .position(|sealed| open(sealed) == used_secret)
    }
}

fn outdated_keys_error() -> Error {
    Error::Unavailable {
        reason: "this controller has not caught up since its start, and has no quorum to ask; use another controller".into(),
    }
}
