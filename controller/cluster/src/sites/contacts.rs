//! Connections to the partner's controllers, and what each last said about itself.
//!
//! Both sites dial, and a connection serves both directions, so it is enough if one site can reach the other. No data
//! crosses a connection until pepper and master key have been compared. A controller that belongs to another life than
//! the accepted one is only watched.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_common::id::{NodeId, NodeRole};
use izar_common::quic::{ConnectionProfile, PeerConnectError, PeerConnection};
use izar_common::seal::PepperRotationSlot;
use izar_common::tasks;
use izar_state::sites::SiteLife;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::PartnerLinkShared;
use super::protocol::{
    self, MASTER_KEY_PROOF_AAD, PartnerControllerStatus, PartnerRequest, PartnerRequestError,
    PartnerResponse,
};

/// How often a controller's status is polled. A new leader must be found well within the time that clients wait for
/// acknowledgements.
const PARTNER_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// How often a controller is asked for its site's members.
const PARTNER_MEMBERS_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Pause before an address is dialled again.
const PARTNER_REDIAL_BACKOFF: Duration = Duration::from_millis(250);
/// Accepted connections: seven controllers, and room for those that are about to time out.
const MAX_INBOUND_PARTNER_CONNECTIONS: usize = 32;
/// A problem that has not recurred for this long is over. All retry intervals are shorter.
const PARTNER_LINK_PROBLEM_TTL: Duration = Duration::from_secs(4);

/// A connection to a controller that shares this site's secrets.
#[derive(Clone)]
pub(super) struct PartnerConnection {
    pub connection: PeerConnection,
    pub status: Arc<PartnerControllerStatus>,
    /// When `status` was requested.
    pub polled_at: Instant,
    /// The same in Unix milliseconds.
    pub polled_ms: u64,
    /// When it first named its life on this connection.
    pub life_seen_since: Instant,
    /// This site has accepted another life of the partner.
    pub is_other_life: bool,
    /// A lower bound on how far its clock is ahead of this one; negative if it is behind.
    pub ahead_ms: i64,
}

/// This controller's connections to the partner, and what it has received on them.
#[derive(Default)]
pub(super) struct PartnerSiteConnections {
    /// By the id of their connection.
    pub connections: watch::Sender<BTreeMap<usize, PartnerConnection>>,
    history: Mutex<PartnerContactHistory>,
}

/// What remains after connections have closed.
#[derive(Default)]
pub(super) struct PartnerContactHistory {
    /// The latest contact with the partner's leader.
    pub leader: Option<PartnerConnection>,
    /// When any of its controllers last responded, even with the wrong secrets.
    pub last_seen: Option<Instant>,
    /// Rivals that the replicated state does not list yet. That needs a quorum.
    pub unrecorded_rivals: BTreeSet<SiteLife>,
    /// The latest problem of each activity.
    problems: BTreeMap<String, PartnerLinkProblem>,
}

struct PartnerLinkProblem {
    message: String,
    reported_at: Instant,
}

impl PartnerConnection {
    /// Its life, if it knows a leader.
    pub fn running_life(&self) -> Option<SiteLife> {
        self.status.term.and(self.status.life)
    }

    /// Whether it belongs to the accepted life, and knows a leader.
    fn is_usable(&self) -> bool {
        !self.is_other_life && self.status.term.is_some()
    }
}

impl PartnerSiteConnections {
    /// One contact for each controller of the accepted life.
    pub fn by_node(&self) -> BTreeMap<NodeId, PartnerConnection> {
        let connections = self.connections.borrow();
        connections
            .values()
            .filter(|contact| !contact.is_other_life)
            .map(|contact| (contact.connection.peer().node.clone(), contact.clone()))
            .collect()
    }

    /// The partner's leader, or else a controller that can pass proposals on to it.
    pub fn best(&self) -> Option<PartnerConnection> {
        let connections = self.connections.borrow();
        let with_quorum = connections.values().filter(|contact| contact.is_usable());
        with_quorum
            .max_by_key(|contact| (contact.status.term, contact.status.leads))
            .cloned()
    }

    /// When the latest heartbeat was sent that a controller with a quorum has answered, if it is still connected.
    pub fn last_heartbeat(&self) -> Option<Instant> {
        let connections = self.connections.borrow();
        let with_quorum = connections.values().filter(|contact| contact.is_usable());
        with_quorum.map(|contact| contact.polled_at).max()
    }

    /// Sends a request to the best contact. Gives up if the partner elects another leader meanwhile.
    pub async fn request(
        &self,
        request: &PartnerRequest,
    ) -> Result<PartnerResponse, PartnerRequestError> {
        let mut connections = self.connections.subscribe();
        let PartnerConnection {
            connection, status, ..
        } = self.best().ok_or(PartnerRequestError::Unreachable)?;
        let elected = connections.wait_for(|connections| {
            connections
                .values()
                .any(|other| !other.is_other_life && other.status.term > status.term)
        });
        tokio::select! {
            response = protocol::send_request(&connection, request) => response,
            _ = elected => Err(PartnerRequestError::Unreachable),
        }
    }

    /// Records a problem for `izar sites`, and logs it if it is new.
    pub fn report_problem(&self, activity: &str, problem: impl ToString) {
        let problem = problem.to_string();
        let before = self.history().problems.insert(
            activity.to_owned(),
            PartnerLinkProblem {
                message: problem.clone(),
                reported_at: Instant::now(),
            },
        );
        let is_new = before.is_none_or(|old| {
            old.message != problem || old.reported_at.elapsed() > 10 * PARTNER_LINK_PROBLEM_TTL
        });
        if is_new {
            log::warn!(activity, problem; "problem with the other site");
        }
    }

    pub fn problems(&self) -> Vec<String> {
        let history = self.history();
        let current = history
            .problems
            .iter()
            .filter(|(_, problem)| problem.reported_at.elapsed() < PARTNER_LINK_PROBLEM_TTL);
        current
            .map(|(activity, problem)| format!("{activity}: {}", problem.message))
            .collect()
    }

    pub fn history(&self) -> MutexGuard<'_, PartnerContactHistory> {
        self.history
            .lock()
            .expect("no panic while the history is held")
    }
}

impl PartnerLinkShared {
    /// Dials the partner's controllers, and serves the connections. Cancellation-safe.
    pub(super) async fn dial_all(self: &Arc<Self>) {
        self.controllers
            .run_dialers(|address| self.clone().dial(address))
            .await;
    }

    /// Accepts connections, and serves them. Cancellation-safe.
    pub(super) async fn accept_all(self: &Arc<Self>) {
        let mut accepted = JoinSet::new();
        while let Some(connection) = self.endpoint.accept().await {
            while accepted.try_join_next().is_some() {}
            if connection.peer().role == NodeRole::Controller
                && accepted.len() < MAX_INBOUND_PARTNER_CONNECTIONS
            {
                accepted.spawn(tasks::reporting_panic(
                    "partner-connection",
                    self.clone().run_connection(connection),
                ));
            }
        }
    }

    async fn dial(self: Arc<Self>, address: SocketAddr) {
        const UNREACHABLE_PARTNER_HINT: &str = "no answer; check that the controller is running and that UDP passes in both directions";
        const PARTNER_SITE_MISMATCH_HINT: &str =
            "both sites need the same CA and cluster name, and must name each other in [partner]";
        let activity = format!("connecting to {address}");
        while self.controllers.addresses_to_dial().contains(&address) {
            match self
                .endpoint
                .connect(address, NodeRole::Controller, None, ConnectionProfile::Raft)
                .await
            {
                Ok(connection) => {
                    self.contacts.history().problems.remove(&activity);
                    self.clone().run_connection(connection).await;
                }
                Err(_) if !self.should_be_reachable(address) => {
                    sleep(PARTNER_MEMBERS_POLL_INTERVAL).await
                }
                Err(PeerConnectError::Unreachable { .. }) if self.is_silence_planned() => {}
                Err(PeerConnectError::Unreachable { .. }) => self
                    .contacts
                    .report_problem(&activity, UNREACHABLE_PARTNER_HINT),
                Err(
                    PeerConnectError::WrongPeer { reason, .. }
                    | PeerConnectError::Refused { reason, .. },
                ) => {
                    self.contacts.report_problem(
                        &activity,
                        format!("{reason}; {PARTNER_SITE_MISMATCH_HINT}"),
                    );
                }
            }
            sleep(PARTNER_REDIAL_BACKOFF).await;
        }
    }

    /// Whether it is a problem that nothing responds at an address. Its controller may have been removed, or be
    /// connected in another way.
    fn should_be_reachable(&self, address: SocketAddr) -> bool {
        let connected = self.contacts.by_node();
        self.controllers.changed_list().is_none_or(|list| {
            list.addresses
                .iter()
                .any(|(node, listed)| *listed == address && !connected.contains_key(node))
        })
    }

    /// Learns the partner's members from one of them. Never returns.
    async fn poll_members(&self, connection: &PeerConnection) {
        loop {
            if self.check_accepted(connection.stable_id()).await.is_ok()
                && let Ok(PartnerResponse::Controllers(list)) =
                    protocol::send_request(connection, &PartnerRequest::Controllers).await
            {
                self.controllers.learn(list.0);
            }
            sleep(PARTNER_MEMBERS_POLL_INTERVAL).await;
        }
    }

    /// Uses a connection until it closes.
    async fn run_connection(self: Arc<Self>, connection: PeerConnection) {
        self.contacts.history().last_seen = Some(Instant::now());
        let serving = async {
            tokio::select! {
                biased;
                () = self.wait_for_drill() => {}
                () = self.serve(&connection) => {}
                () = self.run_heartbeats(&connection) => {}
                () = self.poll_members(&connection) => {}
            }
        };
        // After a panic, too, the connection is closed, and dialled again.
        let _ = tasks::catching_panic("partner-session", serving).await;
        connection.close("done");
        self.contacts
            .connections
            .send_modify(|connections| drop(connections.remove(&connection.stable_id())));
    }

    async fn run_heartbeats(&self, connection: &PeerConnection) {
        loop {
            let mut interval = PARTNER_HEARTBEAT_INTERVAL;
            match self.poll_status(connection).await {
                Ok(contact) => {
                    if contact.status.leads && !contact.is_other_life {
                        self.contacts.history().leader = Some(contact.clone());
                    }
                    if contact.status.term.is_none() {
                        // An election is under way.
                        interval /= 5;
                    }
                    self.contacts.connections.send_modify(|connections| {
                        drop(connections.insert(connection.stable_id(), contact))
                    });
                }
                Err(PartnerRequestError::Unreachable) => return,
                Err(failure) => {
                    self.notice_own_retirement(&failure).await;
                    let activity = format!("controller {}", connection.peer().node);
                    self.contacts.report_problem(&activity, failure);
                }
            }
            self.contacts.history().last_seen = Some(Instant::now());
            sleep(interval).await;
        }
    }

    async fn poll_status(
        &self,
        connection: &PeerConnection,
    ) -> Result<PartnerConnection, PartnerRequestError> {
        self.check_not_retired()?;
        let polled_at = Instant::now();
        let polled_ms = wall_ms();
        let PartnerResponse::Standing(status) =
            protocol::send_request(connection, &PartnerRequest::Standing).await?
        else {
            return Err(PartnerRequestError::Version);
        };
        if self
            .master_key
            .open(MASTER_KEY_PROOF_AAD, &status.proof)
            .is_err()
        {
            return Err(PartnerRequestError::other(
                "it has another master key, so nothing is replicated; give both sites the same one",
            ));
        }
        if self.pepper.generation_of(status.pepper) == PepperRotationSlot::Unknown {
            return Err(PartnerRequestError::other(
                "it has another pepper, so nothing is replicated; give both sites the same one",
            ));
        }

        let state = self.raft.state();
        let accepted = state.read(|state| state.partner()?.met.last().copied());
        let is_other_life = accepted.is_some() && accepted != status.life;
        if !is_other_life {
            self.endpoint.revoke(status.revoked.iter().cloned());
        }
        let life_seen_since = match self
            .contacts
            .connections
            .borrow()
            .get(&connection.stable_id())
        {
            Some(before) if before.status.life == status.life => before.life_seen_since,
            _ => Instant::now(),
        };

        // The other controller read its clock at some time between the request and the response.
        let nearest_ms = status.now_ms.max(polled_ms).min(wall_ms());
        let ahead_ms = status.now_ms.wrapping_sub(nearest_ms).cast_signed();
        Ok(PartnerConnection {
            connection: connection.clone(),
            status: status.into(),
            polled_at,
            polled_ms,
            life_seen_since,
            is_other_life,
            ahead_ms,
        })
    }
}
