//! Keeps `/readyz` of a rebuilt site at 503 while it lacks what the other site's clients need, and ends its warm-up.
//!
//! A site is only held back in favour of a controller that is ready and is not warming up itself. So this rule never
//! leaves both sites unready.

use std::collections::BTreeSet;
use std::time::Duration;

use izar_admin_types::survival::SiteLack;
use izar_cluster::sites::survival::shared_deployments;
use izar_inference::health::WarmUpHold;
use izar_state::ReplicatedState;
use izar_state::command::Command;
use izar_state::sites::PartnerSiteCommand;
use izar_state::sites::survival::SiteWarmUp;

use super::ControlApi;

/// How often a site that warms up asks whether the other one is ready.
const WARM_UP_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The lacks of this site that make requests fail.
struct FailingLacks {
    lacks: Vec<SiteLack>,
    /// Whether there can be no others, as far as the other site is able to tell.
    is_complete: bool,
}

impl ControlApi {
    /// Cancellation-safe.
    pub(super) async fn follow_warm_up(&self) {
        let state = self.deps.raft.state();
        loop {
            if let Some(warm_up) = state.read(|state| state.warm_up().cloned()) {
                self.advance_warm_up(&warm_up).await;
            }
            tokio::time::sleep(WARM_UP_POLL_INTERVAL).await;
        }
    }

    /// Whether clients may be waiting for this site's next check.
    pub(super) fn is_held_back(&self) -> bool {
        let is_warming_up = self.deps.raft.state().read(ReplicatedState::is_warming_up);
        is_warming_up && self.deps.partner_link.can_reach_partner()
    }

    async fn advance_warm_up(&self, warm_up: &SiteWarmUp) {
        let failing = self.failing_lacks(warm_up);
        let statuses = self.partner_statuses().await;
        // The other site tells nothing until it has accepted this life.
        let has_substitute = (failing.is_none() && statuses.is_empty())
            || statuses.iter().any(|one| one.ready && !one.warming_up);
        let open = failing.iter().flat_map(|failing| &failing.lacks);
        let open: Vec<_> = open.filter(|lack| !lack.accepted).collect();
        let is_complete = failing.as_ref().is_some_and(|failing| failing.is_complete);

        self.deps.health.set_warm_up_hold(if !has_substitute {
            WarmUpHold::None
        } else if !open.is_empty() {
            WarmUpHold::Lacks(open.iter().map(|lack| lack.name.clone()).collect())
        } else if is_complete || warm_up.awaited.is_some() {
            WarmUpHold::None
        } else {
            WarmUpHold::Unchecked
        });

        // Beside a site that serves nothing, no replica seems to be lacking.
        let is_comparable = statuses.iter().any(|one| one.ready) || self.answers_all_deployments();
        let is_leader = self.deps.raft.leadership().borrow().is_leader;
        if is_leader && is_complete && open.is_empty() && is_comparable {
            // Accepted lacks stay awaited, so that taking an acceptance back has an effect.
            let accepted = failing.iter().flat_map(|failing| &failing.lacks);
            let lacks: BTreeSet<_> = accepted.map(|lack| lack.name.clone()).collect();
            if warm_up.awaited.as_ref() != Some(&lacks) {
                let life = warm_up.life;
                let command = Command::Sites(PartnerSiteCommand::AwaitLacks { life, lacks });
                // If this fails, the next round tries again.
                let _ = self.deps.raft.propose(command).await;
            }
        }
    }

    /// `None` until this site has been examined.
    fn failing_lacks(&self, warm_up: &SiteWarmUp) -> Option<FailingLacks> {
        let [site, _] = self.judged_sites()?;
        let findings = self.remembered().latest.as_ref()?.own.clone();
        if !findings.is_examined {
            return None;
        }
        let state = self.deps.raft.state();
        let cannot_be_judged = state.read(ReplicatedState::is_partner_lost);
        let is_complete = findings.unchecked.is_none() || cannot_be_judged;
        let mut lacks = self.to_verdict(site, findings).lacks;
        lacks.retain(|lack| lack.fails_requests && warm_up.awaits(&lack.name));
        Some(FailingLacks { lacks, is_complete })
    }

    fn answers_all_deployments(&self) -> bool {
        let config = self.deps.raft.config().borrow().clone();
        let answering = self.deps.health.readiness().deployments;
        let mut deployments = shared_deployments(&config);
        deployments.all(|one| one.replicas == 0 || answering.contains(&one.id.to_string()))
    }
}
