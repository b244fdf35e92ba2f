//! A controller examines whether it has the KMS keys, weights, capacity, guards and providers that its site would need
//! without the other one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use izar_admin_types::ControllerStatus;
use izar_cluster::catalog;
use izar_cluster::sites::survival::shared_deployments;
use izar_common::blob::BlobStore;
use izar_common::id::{DeploymentId, Hash};
use izar_common::seal::WrappedKey;
use izar_common::tasks::spawn_blocking;
use izar_scheduler::planner;
use izar_state::access::removals::RemovedTenantOrProjectId;
use izar_state::{ReplicatedConfig, ReplicatedState};
use serde::{Deserialize, Serialize};

use super::ControlApi;
use super::findings::{KMS_LACK_PREFIX, SiteFindings, WEIGHTS_LACK_PREFIX};

/// How long a check waits for the latest state. A controller without a quorum would wait much longer.
const EXAM_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

const NO_QUORUM_MESSAGE: &str = "a controller is slow, or has no quorum";
const RECEIVING_MESSAGE: &str = "it has not received all of the other site's data yet";

/// How recent the calls to the KMS and to guards must be. Everything else is always current.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Freshness {
    /// An operator asks.
    Now,
    /// For the alert and the console.
    Routine,
}

/// What the judging site tells a controller that is to examine itself.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ExamRequest {
    freshness: Freshness,
    /// What it has wrapped under the tenants' current and earlier keys, by label. `None` if its own KMS fails, and
    /// that was accepted.
    samples: BTreeMap<String, Option<WrappedKey>>,
    /// The previous revisions that it remembers, if it can tell.
    previous: Option<BTreeSet<Hash>>,
    /// Its ready replicas. Without them, every replica counts.
    ready: Option<BTreeMap<DeploymentId, u32>>,
}

impl Freshness {
    fn max_kms_result_age(self) -> Duration {
        match self {
            // One command makes several checks.
            Self::Now => Duration::from_secs(1),
            Self::Routine => Duration::from_secs(300),
        }
    }
}

impl ExamRequest {
    /// The request for a controller whose partner cannot judge it. A partner that is slow may still tell its status.
    pub fn without_partner(freshness: Freshness, status: Option<&ControllerStatus>) -> Self {
        let ready = status.map(|status| {
            let deployments = status.deployments.iter();
            BTreeMap::from_iter(deployments.map(|one| (one.name.clone(), one.ready)))
        });
        Self {
            freshness,
            samples: BTreeMap::new(),
            previous: None,
            ready,
        }
    }
}

impl ControlApi {
    /// The request for the other site's controllers.
    pub(super) async fn exam_request(&self, freshness: Freshness) -> ExamRequest {
        let deps = &self.deps;
        let config = deps.raft.config().borrow().clone();
        let current = tenant_key_labels(&config);
        let labels = &current | &deps.keyring.stored_labels();
        let max_age = freshness.max_kms_result_age();
        let mut samples = BTreeMap::new();
        for (label, sample) in deps.keyring.wrap_samples(&labels, max_age).await {
            // An earlier key that this site lacks too may have been destroyed on purpose.
            if sample.failure.is_some() && !current.contains(&label) {
                continue;
            }
            let is_waived = |state: &ReplicatedState| {
                state.is_lack_accepted(&format!("{}/{KMS_LACK_PREFIX}{label}", state.site()))
            };
            if sample.wrapped.is_some() || deps.raft.state().read(is_waived) {
                samples.insert(label, sample.wrapped);
            }
        }
        ExamRequest {
            freshness,
            samples,
            previous: Some(deps.partner_link.own_previous_revisions(&config)),
            ready: Some(self.ready_replicas(&config)),
        }
    }

    pub(super) async fn examine(&self, mut request: ExamRequest) -> SiteFindings {
        let deps = &self.deps;
        if deps.raft.leadership().borrow().leader.is_none() {
            return SiteFindings::unexamined(NO_QUORUM_MESSAGE);
        }
        let caught_up = tokio::time::timeout(EXAM_CATCH_UP_TIMEOUT, self.linearizable_config());
        let Ok(Ok(config)) = caught_up.await else {
            return SiteFindings::unexamined(NO_QUORUM_MESSAGE);
        };
        let (is_receiving, is_new) = deps.raft.state().read(|state| {
            let mut feeds = state.partner().into_iter().flat_map(|one| one.feeds);
            let has_all_rows = feeds.all(|feed| feed.has_reached_head);
            (
                !has_all_rows && !state.is_partner_lost(),
                state.is_warming_up(),
            )
        });
        // A new site without the other's settings would seem to need nothing.
        if config.is_catching_up || (is_receiving && is_new) {
            return SiteFindings::unexamined(RECEIVING_MESSAGE);
        }
        if let Some(previous) = request.previous.take() {
            deps.partner_link.learn_previous_revisions(previous);
        }

        let is_draining = *deps.health.watch_draining().borrow();
        let is_unfit = config.admission.reason().is_some()
            || is_draining
            || deps.audit.is_full()
            || deps.health.unavailable_reason().is_some();
        let mut findings = SiteFindings {
            is_examined: true,
            out_of_service: is_unfit.then(|| "none of its controllers takes requests".to_owned()),
            ..SiteFindings::default()
        };
        if is_receiving {
            findings.note_unchecked(RECEIVING_MESSAGE);
        }
        self.examine_keys(&config, &request, &mut findings).await;
        if is_new || request.freshness == Freshness::Now {
            deps.guards.probe_now().await;
        }
        self.examine_services(&config, &mut findings);

        let (store, listed) = (deps.blob_store.clone(), config.clone());
        let absent = spawn_blocking(move || absent_revisions(&listed, &store)).await;
        let absent = absent.expect("looking for files does not panic");
        self.examine_deployments(&config, &request, &absent, &mut findings);
        self.examine_other_weights(&config, &absent, &mut findings);
        findings
    }

    /// Unwraps the other site's samples, the keys of encrypted models, and the keys that have failed in real use.
    async fn examine_keys(
        &self,
        config: &ReplicatedConfig,
        request: &ExamRequest,
        findings: &mut SiteFindings,
    ) {
        let keyring = &self.deps.keyring;
        let labels = tenant_key_labels(config);
        let max_age = request.freshness.max_kms_result_age();
        let mut keys = self.remember_samples(request, &labels);
        let manifests = config.models.values().map(|model| &model.manifest);
        let of_models = manifests.filter_map(|manifest| manifest.encryption.clone());
        keys.extend(of_models.filter(|key| key.kms_key.is_some()));
        for label in &labels {
            keys.extend(keyring.unreadable_keys(label));
            if !request.samples.contains_key(label) {
                findings.note_unchecked(&format!(
                    "the other site has wrapped nothing under key {label}"
                ));
            }
        }

        let node = &self.deps.raft.origin().node;
        for (label, sample) in keyring.wrap_samples(&labels, max_age).await {
            if let Some(error) = sample.failure {
                let cause = format!("on controller {node}, {error}");
                findings.add(format!("{KMS_LACK_PREFIX}{label}"), cause, true);
            }
        }
        let results = keyring.try_unwrapping(&keys, max_age).await;
        for (key, result) in keys.iter().zip(results) {
            let label = key.kms_key.as_deref().unwrap_or_default();
            match result {
                Some(Ok(())) => {}
                Some(Err(error)) => {
                    let cause = format!(
                        "controller {node} cannot unwrap a data key, so the sites may have different keys named {label}: {error}"
                    );
                    findings.add(format!("{KMS_LACK_PREFIX}{label}"), cause, true);
                }
                None => findings.note_unchecked("not all KMS keys have been tried yet"),
            }
        }
    }

    /// The other site's latest sample for each of these labels, and for the earlier keys that it names now.
    fn remember_samples(
        &self,
        request: &ExamRequest,
        labels: &BTreeSet<String>,
    ) -> Vec<WrappedKey> {
        let known = &mut self.remembered().partner_samples;
        let samples = request.samples.iter();
        known.extend(samples.filter_map(|(label, key)| Some((label.clone(), key.clone()?))));
        known.retain(|label, _| labels.contains(label) || request.samples.contains_key(label));
        known.values().cloned().collect()
    }

    /// Checks the guards that projects name, and the hosted models that routes name.
    fn examine_services(&self, config: &ReplicatedConfig, findings: &mut SiteFindings) {
        let deps = &self.deps;
        let node = &deps.raft.origin().node;
        for (name, cause) in deps.guards.outages() {
            let cause = format!("on controller {node}, {cause}");
            findings.add(format!("guard/{name}"), cause, true);
        }
        for name in config
            .routes
            .values()
            .flat_map(|route| route.hosted_models())
        {
            let hosted = deps.models.hosted_models().get(name);
            let cause = match hosted.map(|model| model.last_probe()) {
                None => format!("the settings of controller {node} have no hosted model {name}"),
                Some(Some(Err(cause))) => {
                    format!("the hosted model {name} fails its probe: the provider {cause}")
                }
                Some(_) => continue,
            };
            findings.add(format!("provider/{name}"), cause, true);
        }
    }

    /// Checks the weights and the replicas of the deployments of both sites. Replicas that are not ready are only
    /// lacking if the other site has them, or if there is no room for them.
    fn examine_deployments(
        &self,
        config: &ReplicatedConfig,
        request: &ExamRequest,
        absent: &BTreeMap<Hash, String>,
        findings: &mut SiteFindings,
    ) {
        let fleet = self.deps.agents.fleet();
        let answering = self.deps.health.readiness().deployments;
        let ready_here = self.ready_replicas(config);
        let mut awake = config.clone();
        awake.asleep.clear();
        for deployment in shared_deployments(config) {
            let (id, wanted) = (&deployment.id, deployment.replicas);
            let ready = ready_here.get(id).copied().unwrap_or(0);
            let there = request.ready.as_ref();
            let ready_there = there.map_or(wanted, |there| there.get(id).copied().unwrap_or(0));
            let loads_on_demand = config.options_of(id).idle_after_s.is_some();
            let is_answered_there = wanted > 0 && (ready_there > 0 || loads_on_demand);
            let is_answered = answering.iter().any(|name| name == id.as_str());

            let saved = config.saved_deployment(deployment);
            let revisions = deployment.revisions().chain(saved.revisions());
            let weights: Vec<_> = revisions
                .filter_map(|revision| {
                    Some(format!("{WEIGHTS_LACK_PREFIX}{}", absent.get(&revision)?))
                })
                .collect();
            for name in &weights {
                let cause = format!("no controller has the weights of deployment {id}");
                findings.add(name.clone(), cause, is_answered_there && ready == 0);
            }

            let no_room = planner::blocked_reason(&awake, &fleet, deployment);
            let cannot_answer = !is_answered || (ready == 0 && no_room.is_some());
            let cause = if let Some(reason) = no_room {
                format!("there is no room for deployment {id}: {reason}")
            } else if ready < wanted.min(ready_there) && !(loads_on_demand && ready == 0) {
                format!("deployment {id} has {ready} of {wanted} replicas ready")
            } else if cannot_answer && is_answered_there {
                format!("deployment {id} cannot answer yet")
            } else {
                continue;
            };
            let fails_requests = cannot_answer && is_answered_there;
            findings
                .add(format!("capacity/{id}"), cause, fails_requests)
                .explained_by = weights;
        }
    }

    /// Sorts the remaining absent weights into previous revisions, which are lacking, and others.
    fn examine_other_weights(
        &self,
        config: &ReplicatedConfig,
        absent: &BTreeMap<Hash, String>,
        findings: &mut SiteFindings,
    ) {
        let previous = self.deps.partner_link.previous_revisions(config);
        for (revision, weights) in absent {
            let name = format!("{WEIGHTS_LACK_PREFIX}{weights}");
            if previous.contains(revision) {
                let cause = "no controller has the weights of this previous revision";
                findings.add(name, cause.to_owned(), false);
            } else if !findings.lacks.contains_key(&name) {
                findings.other_weights.insert(weights.clone());
            }
        }
    }

    fn ready_replicas(&self, config: &ReplicatedConfig) -> BTreeMap<DeploymentId, u32> {
        let counts = planner::ready_replica_counts(config, &self.deps.agents.fleet());
        let by_name = counts
            .into_iter()
            .map(|(one, ready)| (one.id.clone(), ready));
        by_name.collect()
    }
}

fn tenant_key_labels(config: &ReplicatedConfig) -> BTreeSet<String> {
    let tenants = config.tenants.values().filter(|tenant| {
        let removal = RemovedTenantOrProjectId::Tenant(tenant.id.clone());
        !config.removals.contains(&removal)
    });
    tenants
        .filter_map(|tenant| tenant.kms_key.clone())
        .collect()
}

/// The revisions of which a file is neither on this controller nor in its object store, each as `MODEL@REVISION`.
/// Blocks on disk I/O.
fn absent_revisions(config: &ReplicatedConfig, store: &BlobStore) -> BTreeMap<Hash, String> {
    let models = config.models.values();
    let absent = models.filter(|model| !catalog::has_all_files(store, &model.manifest));
    absent
        .map(|model| (model.revision, model.short_name()))
        .collect()
}
