//! Transfers leadership to a fitter member while this one cannot do a leader's work.
//!
//! Raft keeps a leader for as long as it sends heartbeats, even if its disk hangs or no agent reaches it. So each
//! member reports its fitness to the others. `policy` decides; this module gathers its inputs.

mod policy;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use izar_cluster::agents::AgentConnectionPool;
use izar_cluster::lifecycle::ControllerDrainer;
use izar_cluster::sites::PartnerSiteLink;
use izar_common::planted_bugs::PlantedBug;
use izar_common::wire::peer::ControllerLifecycle;
use izar_consensus::raft::{LEADERSHIP_TRANSFER_TIMEOUT, NotReadyReason, RaftHandle};
use izar_state::cluster::members::RaftMemberStage;

use crate::ClusterServices;
use policy::{
    LeadershipTransferDecision, LeadershipTransferPolicy, LocalMemberHealth, VoterFitness,
};

/// The time between two checks, and so the unit of the policy's limits.
const LEADER_FITNESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An agent counts for this long after its last report, so one that only reconnects is never missed.
const MAX_AGENT_REPORT_AGE: Duration = Duration::from_secs(5);

/// A handle to the loop that checks this member's fitness and transfers leadership. Cheap to clone.
#[derive(Clone)]
pub struct LeadershipTransferLoop {
    raft: RaftHandle,
    agents: AgentConnectionPool,
    partner_link: PartnerSiteLink,
    leaving: ControllerDrainer,
    has_pepper_mismatch: Arc<AtomicBool>,
}

impl LeadershipTransferLoop {
    pub(crate) fn new(raft: RaftHandle, cluster: &ClusterServices) -> Self {
        Self {
            raft,
            agents: cluster.agents.clone(),
            partner_link: cluster.partner_link.clone(),
            leaving: cluster.leaving.clone(),
            has_pepper_mismatch: Arc::default(),
        }
    }

    /// Notes whether this member's pepper differs from its site's. The other site would accept nothing from it.
    pub fn set_pepper_mismatch(&self, differs: bool) {
        self.has_pepper_mismatch.store(differs, Relaxed);
    }

    /// Cancellation-safe.
    pub(crate) async fn run(self) {
        let mut policy = LeadershipTransferPolicy::default();
        loop {
            let (fitness, decision) = policy.check(&self.local_health(), &self.reachable_voters());
            self.raft.report_fitness(fitness);
            if let Some(LeadershipTransferDecision { reason, candidates }) = decision
                && !PlantedBug::UnfitLeaderStays.is_planted()
            {
                log::warn!(reason:%; "this leader is unfit, and hands over");
                self.raft
                    .transfer_leadership(LEADERSHIP_TRANSFER_TIMEOUT, &candidates)
                    .await;
            }
            tokio::time::sleep(LEADER_FITNESS_CHECK_INTERVAL).await;
        }
    }

    fn local_health(&self) -> LocalMemberHealth {
        let raft = &self.raft;
        let leadership = raft.leadership().borrow().clone();
        let not_ready_reason = raft.not_ready_reason();
        LocalMemberHealth {
            is_leader: leadership.is_leader,
            is_serving: leadership.leader.is_some()
                && not_ready_reason.is_none()
                && !raft.rollback_recovery().is_recovering()
                && self.leaving.lifecycle() == ControllerLifecycle::Serves,
            is_timing_out: matches!(
                not_ready_reason,
                Some(NotReadyReason::Lagging | NotReadyReason::Stalled)
            ),
            has_pepper_mismatch: self.has_pepper_mismatch.load(Relaxed),
            progress: raft.apply_progress(),
            reachable_agents: self.agents.count_recently_seen(MAX_AGENT_REPORT_AGE),
            reaches_partner: self.partner_link.can_reach_partner(),
            unreachable_peers: raft.unreachable_peers().len(),
        }
    }

    /// The other voters that this member reaches.
    fn reachable_voters(&self) -> Vec<VoterFitness> {
        let membership = self.raft.membership();
        let unreachable_peers = self.raft.unreachable_peers();
        let mut reports = self.raft.peer_reports();
        reports.retain(|(node, report)| {
            let is_voter = membership
                .get(node)
                .is_some_and(|member| member.stage == RaftMemberStage::Voting);
            is_voter
                && !report.has_failed
                && unreachable_peers.iter().all(|(other, _)| other != node)
        });
        reports
            .into_iter()
            .map(|(node, report)| VoterFitness {
                node,
                fitness: report.fitness,
            })
            .collect()
    }
}
