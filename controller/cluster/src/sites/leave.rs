//! Takes this site out of service for a planned stop, and back into it. `state/sites/leave` has the rules.
//!
//! The phase is in the replicated state, so a leave needs neither the operator's connection nor a particular leader.
//! Every controller reports its start and the end of its requests, and the leader proposes the next phase when it is
//! due. Only timers and positions to wait for are in memory; a new leader begins them again, apart from the
//! grace period, which every controller times.

use std::time::Duration;

use izar_admin_types::site_standing::{SiteLeaveProgress, SiteLeaveStatus};
use izar_common::id::{NodeId, SiteId};
use izar_state::ReplicatedState;
use izar_state::partner::PartnerReplicationFeed;
use izar_state::partner::leaves::{SiteAdmission, SiteLeave, SiteLeaveObstacle, SiteLeavePhase};
use izar_state::sites::PartnerSiteCommand;
use izar_state::sites::feed::ReplicationBacklog;
use izar_state::sites::leave::SiteLeaveStep;
use tokio::time::{Instant, sleep, timeout};

use super::protocol::{PartnerRequest, PartnerRequestError, PartnerResponse};
use super::wait::wait_until;
use super::{PartnerSiteLink, propose};

/// How often a controller looks at a leave that is under way.
const LEAVE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often it looks for one without being woken, because a copy of the state can bring it too.
const NO_LEAVE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A leave is given up, and a return completed, when the partner has been unreachable for this long, because then no
/// site may be serving. It is longer than an election or a new connection takes.
const LEAVE_PARTNER_SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the operator's call waits for the partner to hear of a leave.
const LEAVE_ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a new leave waits for a return that is about to end, as when the sites leave in turn.
const RETURN_COMPLETION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a returning site refuses requests while it fetches what it has missed. The partner serves meanwhile.
const RETURN_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);

/// Why this site does not leave. Nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum SiteLeaveRefusal {
    #[error("this site cannot leave: {0}")]
    State(#[from] SiteLeaveObstacle),
    #[error("this site cannot leave: site {0} is unreachable or has no quorum; see: izar sites")]
    Unreachable(SiteId),
    #[error("this site cannot leave: it is still returning from its last leave; see: izar sites")]
    Returning,
    #[error(transparent)]
    Failed(#[from] PartnerRequestError),
}

/// The positions of a site's feeds, by [`PartnerReplicationFeed`].
type FeedHeads = [u64; PartnerReplicationFeed::ALL.len()];

/// What the leader remembers about the current phase.
struct LeavePhaseWatch {
    step: (u64, SiteLeavePhase),
    began_at: Instant,
    partner_seen_at: Instant,
    /// The heads of this site's feeds and its last audit record, when its work had ended.
    last_changes: Option<(FeedHeads, u64)>,
    /// The heads of the partner's feeds, after it had ended this site's outage.
    partner_heads: Option<FeedHeads>,
}

impl PartnerSiteLink {
    /// Checks that this site may leave, as far as the link can tell. Returns the command that begins the leave, or
    /// `None` if one is under way.
    pub async fn prepare_leave(
        &self,
        grace_s: u32,
    ) -> Result<Option<PartnerSiteCommand>, SiteLeaveRefusal> {
        self.read_index().await?;
        let has_returned = |state: &ReplicatedState| {
            let mut leaves = state.own_leave().into_iter().chain(state.partner_leave());
            leaves.all(|leave| leave.phase != SiteLeavePhase::Returning)
        };
        let _ = timeout(
            RETURN_COMPLETION_TIMEOUT,
            wait_until(&self.raft, has_returned),
        )
        .await;
        match self.own_leave().map(|leave| leave.phase) {
            Some(SiteLeavePhase::Returning) => return Err(SiteLeaveRefusal::Returning),
            Some(_) => return Ok(None),
            None => {}
        }
        self.raft.state().read(ReplicatedState::check_may_leave)?;
        self.check_partner_reachable()?;
        let begin = SiteLeaveStep::Begin { grace_s };
        Ok(Some(PartnerSiteCommand::Leave(begin)))
    }

    /// The command that gives the leave under way another grace period, unless the site has closed already.
    pub fn prepare_grace_change(&self, grace_s: u32) -> Option<PartnerSiteCommand> {
        let leave = self.own_leave()?;
        let is_change = leave.phase < SiteLeavePhase::Closed && leave.grace_s != grace_s;
        is_change.then_some(PartnerSiteCommand::Leave(SiteLeaveStep::Begin { grace_s }))
    }

    /// Waits until the partner has heard of the leave that has just begun. Fails if the leave has ended instead.
    pub async fn confirm_leave(&self) -> Result<(), SiteLeaveRefusal> {
        let is_decided = |state: &ReplicatedState| {
            let leave = state.own_leave();
            leave.is_none_or(|leave| leave.phase != SiteLeavePhase::Announced)
        };
        let decision = wait_until(&self.raft, is_decided);
        let _ = timeout(LEAVE_ANNOUNCEMENT_TIMEOUT, decision).await;
        if self.own_leave().is_some() {
            return Ok(());
        }
        let partner = self.check_partner_reachable()?;
        Err(SiteLeaveObstacle::PartnerLeaves(partner).into())
    }

    /// This site's leave, as far as this controller has applied it.
    pub fn leave_status(&self) -> SiteLeaveStatus {
        let now_ms = self.raft.clock().now().ms();
        let running = self.running_members();
        let is_partner_reachable = self.can_reach_partner();
        let config = self.raft.config().borrow().clone();
        let served_here = config.deployments.values();
        let deployments_only_here = served_here
            .filter(|one| one.constraints.sites.len() == 1 && one.replicas > 0)
            .map(|one| one.id.clone())
            .collect();
        self.raft.state().read(|state| SiteLeaveStatus {
            site: state.site().clone(),
            partner: state.partner().map(|partner| partner.site.clone()),
            is_partner_reachable,
            deployments_only_here,
            leave: state.own_leave().map(|leave| SiteLeaveProgress {
                phase: leave.phase,
                grace_left_s: self
                    .gate
                    .grace_left(leave)
                    .map(|left| left.as_secs_f64().ceil() as u32),
                can_stop: state.is_handed_over(),
                running_answers: state.open_turn_count(),
                background_requests: state.unfinished_background_requests().len(),
                busy_controllers: running
                    .into_iter()
                    .filter(|_| leave.phase == SiteLeavePhase::Closed)
                    .filter(|node| !state.leave_reports().idle.contains(node))
                    .collect(),
                unsent: ReplicationBacklog::of(state, now_ms),
                unreadable_texts: state.unread_texts().map_or(0, |(count, _)| count),
            }),
        })
    }

    /// Does this controller's part of every leave. Cancellation-safe.
    pub(super) async fn follow_leaves(&self) {
        self.report_start().await;
        let mut watch: Option<LeavePhaseWatch> = None;
        loop {
            let begun = wait_until(&self.raft, |state| state.own_leave().is_some());
            let _ = timeout(NO_LEAVE_POLL_INTERVAL, begun).await;
            if let Some(leave) = self.own_leave() {
                // Followers time the grace period too, because any controller may be asked about it.
                self.gate.grace_left(&leave);
                let is_leader = self.raft.leadership().borrow().is_leader;
                watch = is_leader.then(|| LeavePhaseWatch::resume(watch.take(), &leave));
                let step = match (self.idle_report(&leave), &mut watch) {
                    (None, Some(watch)) => self.due_step(&leave, watch).await,
                    (report, _) => report,
                };
                if let Some(step) = step {
                    // If this fails, the step is still due in the next round.
                    let _ = propose(&self.raft, PartnerSiteCommand::Leave(step)).await;
                }
            }
            sleep(LEAVE_POLL_INTERVAL).await;
        }
    }

    /// Reports this controller's start, if a leave is older than it.
    async fn report_start(&self) {
        while self.read_index().await.is_err() {
            sleep(LEAVE_POLL_INTERVAL).await;
        }
        let Some(leave) = self.own_leave() else {
            return;
        };
        let report = PartnerSiteCommand::Leave(SiteLeaveStep::NoteStart {
            number: leave.number,
            node: self.raft.origin().node.clone(),
            members: self.raft.membership().voters().len() as u32,
        });
        while propose(&self.raft, report.clone()).await.is_err() {
            sleep(LEAVE_POLL_INTERVAL).await;
        }
    }

    fn idle_report(&self, leave: &SiteLeave) -> Option<SiteLeaveStep> {
        let node = self.raft.origin().node.clone();
        let is_reported = |state: &ReplicatedState| state.leave_reports().idle.contains(&node);
        // In this order, no request can begin after the count.
        let is_due = self.gate.admission() == SiteAdmission::Closed
            && self.gate.is_idle()
            && !self.raft.state().read(is_reported);
        is_due.then_some(SiteLeaveStep::NoteIdle {
            number: leave.number,
            node,
        })
    }

    /// The leader's next step, if it is due.
    async fn due_step(
        &self,
        leave: &SiteLeave,
        watch: &mut LeavePhaseWatch,
    ) -> Option<SiteLeaveStep> {
        if self.can_reach_partner() {
            watch.partner_seen_at = Instant::now();
        }
        let is_alone = watch.partner_seen_at.elapsed() > LEAVE_PARTNER_SILENCE_TIMEOUT;
        let elapsed = watch.began_at.elapsed();
        let state = self.raft.state();
        let is_due = match leave.phase {
            SiteLeavePhase::Returning => {
                is_alone || elapsed > RETURN_CATCH_UP_TIMEOUT || self.has_caught_up(watch).await
            }
            _ if is_alone && !state.read(ReplicatedState::is_handed_over) => {
                log::warn!("the other site is unreachable, so this site does not leave");
                return Some(SiteLeaveStep::Return);
            }
            SiteLeavePhase::Announced => state.read(ReplicatedState::is_leave_acknowledged),
            // Once this site refuses requests, the partner must not refuse strict ones on its account.
            SiteLeavePhase::Draining => {
                self.gate.grace_left(leave) == Some(Duration::ZERO)
                    && state.read(ReplicatedState::is_leave_acknowledged)
            }
            SiteLeavePhase::Closed => self.has_sent_everything(watch),
            SiteLeavePhase::Away | SiteLeavePhase::Over => false,
        };
        is_due.then_some(SiteLeaveStep::Advance {
            number: leave.number,
            from: leave.phase,
        })
    }

    /// Whether all work has ended, and the partner has what it stored. The backlog itself need not become empty,
    /// because operators and alerts keep writing records.
    fn has_sent_everything(&self, watch: &mut LeavePhaseWatch) -> bool {
        let is_idle = self.leave_status().leave.is_some_and(|progress| {
            progress.running_answers == 0
                && progress.background_requests == 0
                && progress.busy_controllers.is_empty()
        });
        if !is_idle || !self.gate.is_idle() {
            watch.last_changes = None;
            return false;
        }
        self.raft.state().read(|state| {
            let Some(partner) = state.partner() else {
                return false;
            };
            let now = (partner.feeds.map(|feed| feed.head), state.audit_seq());
            let (heads, last_record) = *watch.last_changes.get_or_insert(now);
            let mut feeds = partner.feeds.iter().zip(heads);
            feeds.all(|(feed, head)| feed.acknowledged >= head)
                && partner.trail_acknowledged >= last_record
                && state.unreturned_record_count() == 0
                && partner.is_initial_sync_done()
                && state.unread_texts().is_none()
        })
    }

    /// Whether the partner has ended this site's outage, and this site has all that was stored until then. The
    /// partner must also acknowledge promptly, or this site would open by refusing strict turns.
    async fn has_caught_up(&self, watch: &mut LeavePhaseWatch) -> bool {
        if self.raft.state().read(ReplicatedState::has_own_outage) {
            return false;
        }
        if watch.partner_heads.is_none()
            && let Some(link) = &self.link
            && let Ok(PartnerResponse::Standing(status)) =
                link.contacts.request(&PartnerRequest::Standing).await
        {
            watch.partner_heads = Some(status.heads);
        }
        self.raft.state().read(|state| {
            let known = state.partner().zip(watch.partner_heads);
            known.is_some_and(|(partner, heads)| {
                let mut feeds = partner.feeds.iter().zip(heads);
                !partner.is_behind && feeds.all(|(feed, head)| feed.received >= head)
            })
        })
    }

    fn check_partner_reachable(&self) -> Result<SiteId, SiteLeaveRefusal> {
        match self.report_without_problems() {
            Some(report) if report.connected => Ok(report.site),
            Some(report) => Err(SiteLeaveRefusal::Unreachable(report.site)),
            None => Err(SiteLeaveObstacle::NoPartner.into()),
        }
    }

    /// This site's controllers, without those that this one cannot reach.
    fn running_members(&self) -> Vec<NodeId> {
        let unreachable = self.raft.unreachable_peers();
        let mut nodes = self.raft.membership().nodes();
        nodes.retain(|node| unreachable.iter().all(|(other, _)| other != node));
        nodes
    }

    fn own_leave(&self) -> Option<SiteLeave> {
        self.raft.state().read(|state| state.own_leave().cloned())
    }
}

impl LeavePhaseWatch {
    /// Continues `earlier` if the leave is still in the same phase.
    fn resume(earlier: Option<Self>, leave: &SiteLeave) -> Self {
        let step = (leave.number, leave.phase);
        let same = earlier.filter(|earlier| earlier.step == step);
        same.unwrap_or_else(|| Self {
            step,
            began_at: Instant::now(),
            partner_seen_at: Instant::now(),
            last_changes: None,
            partner_heads: None,
        })
    }
}
