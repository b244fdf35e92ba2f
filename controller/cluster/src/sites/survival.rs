//! The link's part in "could this site carry on alone?": it carries the questions, which the admin API asks and
//! answers, and it knows which weights both sites should have.

use std::collections::BTreeSet;
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use futures_util::future::{self, BoxFuture};
use izar_common::id::Hash;
use izar_state::partner::PartnerReplicationFeed;
use izar_state::{Deployment, ReplicatedConfig, ReplicatedState};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::contacts::PartnerConnection;
use super::protocol::{self, PartnerRequest, PartnerRequestError, PartnerResponse};
use super::wait::{PARTNER_ACK_TIMEOUT, wait_until};
use super::{PartnerLinkShared, PartnerSiteLink};

/// Answers a question of the other site. Both are JSON; `None` means that this controller has no answer.
pub type SurvivalQuestionHandler =
    Box<dyn Fn(String) -> BoxFuture<'static, Option<String>> + Send + Sync>;

#[derive(Default)]
pub(super) struct SurvivalLinkState {
    handler: OnceLock<SurvivalQuestionHandler>,
    /// The previous revisions that the other site remembers. A rebuilt site has seen none of them.
    previous_there: Mutex<BTreeSet<Hash>>,
}

/// The deployments that both sites serve, whether they are asleep or not.
pub fn shared_deployments(config: &ReplicatedConfig) -> impl Iterator<Item = &Deployment> {
    let served_here = config.deployments.values();
    served_here.filter(|deployment| deployment.constraints.sites.len() != 1)
}

impl PartnerSiteLink {
    /// Sets the function that answers [`PartnerSiteLink::ask_all`] and [`PartnerSiteLink::ask_one`].
    pub fn set_survival_handler(&self, handler: SurvivalQuestionHandler) {
        if let Some(link) = &self.link {
            link.survival.handler.get_or_init(|| handler);
        }
    }

    /// Asks every controller of the partner that has a quorum. One that gives no answer in time yields `None`.
    pub async fn ask_all<T: DeserializeOwned>(
        &self,
        question: &impl Serialize,
        limit: Duration,
    ) -> Vec<Option<T>> {
        let contacts = self.link.iter().flat_map(|link| link.contacts.by_node());
        let questions: Vec<_> = contacts
            .filter(|(_, contact)| contact.status.term.is_some())
            .map(|(_, contact)| ask(contact, to_request(question), limit))
            .collect();
        future::join_all(questions).await
    }

    /// Asks the partner's leader, or else another controller that has a quorum.
    pub async fn ask_one<T: DeserializeOwned>(
        &self,
        question: &impl Serialize,
        limit: Duration,
    ) -> Option<T> {
        let contact = self.link.as_ref()?.contacts.best()?;
        ask(contact, to_request(question), limit).await
    }

    /// Waits briefly until the partner has all that operators have decided here so far. Returns whether it has.
    pub async fn confirm_decisions(&self) -> bool {
        let feed = PartnerReplicationFeed::Decisions;
        let progress = |state: &ReplicatedState| Some(*state.partner()?.feed(feed));
        let Some(before) = self.raft.state().read(progress) else {
            return false;
        };
        let has_arrived = |state: &ReplicatedState| {
            state.unacknowledged_count(feed) == 0
                || progress(state).is_some_and(|now| now.acknowledged >= before.head)
        };
        let arrival = wait_until(&self.raft, has_arrived);
        timeout(PARTNER_ACK_TIMEOUT, arrival).await.is_ok()
    }

    /// The revisions that the deployments of both sites could go back to, as far as this site knows: what each ran
    /// before, and the revision of its model that precedes the deployed one.
    pub fn own_previous_revisions(&self, config: &ReplicatedConfig) -> BTreeSet<Hash> {
        let mut previous = BTreeSet::new();
        for deployment in shared_deployments(config) {
            let id = &deployment.id;
            let state = self.raft.state();
            state.read(|state| previous.extend(state.previous_revisions(id).iter().copied()));
            previous.extend(preceding_revision(config, deployment.revision));
        }
        previous
    }

    /// Like [`PartnerSiteLink::own_previous_revisions`], with those that the other site has named.
    pub fn previous_revisions(&self, config: &ReplicatedConfig) -> BTreeSet<Hash> {
        let mut previous = self.own_previous_revisions(config);
        if let Some(link) = &self.link {
            previous.extend(link.survival.previous_there().iter().copied());
        }
        previous
    }

    /// Keeps the other site's [`PartnerSiteLink::own_previous_revisions`].
    pub fn learn_previous_revisions(&self, revisions: BTreeSet<Hash>) {
        if let Some(link) = &self.link {
            *link.survival.previous_there() = revisions;
        }
    }
}

impl PartnerLinkShared {
    pub(super) async fn answer_survival_question(
        &self,
        question: String,
    ) -> Result<PartnerResponse, PartnerRequestError> {
        let handler = self.survival.handler.get();
        let answer = handler.ok_or(PartnerRequestError::Unreachable)?(question).await;
        let response = answer.map(PartnerResponse::Json);
        response.ok_or(PartnerRequestError::Unreachable)
    }
}

impl SurvivalLinkState {
    fn previous_there(&self) -> MutexGuard<'_, BTreeSet<Hash>> {
        let previous = self.previous_there.lock();
        previous.expect("no panic while the revisions are held")
    }
}

fn to_request(question: &impl Serialize) -> PartnerRequest {
    PartnerRequest::Survival(serde_json::json!(question).to_string())
}

async fn ask<T: DeserializeOwned>(
    contact: PartnerConnection,
    request: PartnerRequest,
    limit: Duration,
) -> Option<T> {
    match timeout(limit, protocol::send_request(&contact.connection, &request)).await {
        Ok(Ok(PartnerResponse::Json(json))) => serde_json::from_str(&json).ok(),
        _ => None,
    }
}

fn preceding_revision(config: &ReplicatedConfig, revision: Hash) -> Option<Hash> {
    let current = config.models.get(&revision)?;
    let earlier = config.models.values().filter(|model| {
        model.registered < current.registered && model.manifest.name == current.manifest.name
    });
    Some(earlier.max_by_key(|model| model.registered)?.revision)
}
