//! Connections to the partner's controllers, and what each last said about itself.
//!
//! Both sites dial, and a connection serves both directions, so it is enough if one site can reach the
//! other. No data crosses a connection until pepper and master key have been compared. A *stranger*, which
//! belongs to another life than the accepted one, is only watched.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use izar_common::clock::wall_ms;
use izar_common::id::{NodeId, Role};
use izar_common::quic::{ConnectError, Connection, Profile};
use izar_common::seal::Under;
use izar_common::tasks;
use izar_common::wire::level;
use izar_state::sites::Life;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::Link;
use super::protocol::{self, Answer, Failure, PROOF, Request, Standing};

/// How often a controller's standing is polled. A new leader must be found well within the time
/// that clients wait for acknowledgements.
const HEARTBEAT: Duration = Duration::from_millis(500);
/// How often a controller is asked for its site's members.
const MEMBERS_EVERY: Duration = Duration::from_secs(3);
/// Pause before an address is dialled again.
const REDIAL: Duration = Duration::from_millis(250);
/// Accepted connections: seven controllers, and room for those that are about to time out.
const CONNECTIONS: usize = 32;
/// A problem that has not recurred for this long is over. All retry intervals are shorter.
const PROBLEM_LASTS: Duration = Duration::from_secs(4);

/// A connection to a controller that shares this site's secrets.
#[derive(Clone)]
pub(super) struct Contact {
    pub connection: Connection,
    pub standing: Arc<Standing>,
    /// When `standing` was requested.
    pub asked: Instant,
    /// When it first named its life on this connection.
    pub since: Instant,
    /// This site has accepted another life of the partner.
    pub is_stranger: bool,
    /// A lower bound on how far its clock is ahead of this one; negative if it is behind.
    pub ahead_ms: i64,
}

/// What this controller has heard from the partner.
#[derive(Default)]
pub(super) struct Contacts {
    /// By the id of their connection.
    pub known: watch::Sender<BTreeMap<usize, Contact>>,
    history: Mutex<History>,
}

/// What remains after connections have closed.
#[derive(Default)]
pub(super) struct History {
    /// The latest contact with the partner's leader.
    pub leader: Option<Contact>,
    /// When any of its controllers last answered, even with the wrong secrets.
    pub alive: Option<Instant>,
    /// Rivals that the replicated state does not list yet. That needs a quorum and feature level 3.
    pub unrecorded_rivals: BTreeSet<Life>,
    /// The latest problem of each activity, and its time.
    problems: BTreeMap<String, (String, Instant)>,
}

impl Contact {
    /// Its life, if it knows a leader.
    pub fn running_life(&self) -> Option<Life> {
        self.standing.term.and(self.standing.life)
    }
}

impl Contacts {
    /// One contact for each controller of the accepted life.
    pub fn all(&self) -> BTreeMap<NodeId, Contact> {
        let known = self.known.borrow();
        known
            .values()
            .filter(|contact| !contact.is_stranger)
            .map(|contact| (contact.connection.peer().node.clone(), contact.clone()))
            .collect()
    }

    /// The partner's leader, or else a controller that can pass proposals on to it.
    pub fn best(&self) -> Option<Contact> {
        let known = self.known.borrow();
        let with_quorum = known
            .values()
            .filter(|contact| !contact.is_stranger && contact.standing.term.is_some());
        with_quorum
            .max_by_key(|contact| (contact.standing.term, contact.standing.leads))
            .cloned()
    }

    /// Sends a request to the best contact. Gives up if the partner elects another leader meanwhile.
    pub async fn ask(&self, request: &Request) -> Result<Answer, Failure> {
        let mut known = self.known.subscribe();
        let Contact {
            connection,
            standing,
            ..
        } = self.best().ok_or(Failure::Unreachable)?;
        let elected = known.wait_for(|known| {
            known
                .values()
                .any(|other| !other.is_stranger && other.standing.term > standing.term)
        });
        tokio::select! {
            answer = protocol::ask(&connection, request) => answer,
            _ = elected => Err(Failure::Unreachable),
        }
    }

    /// Notes a problem for `izar sites`, and logs it if it is new.
    pub fn complain(&self, activity: &str, problem: impl ToString) {
        let problem = problem.to_string();
        let before = self
            .history()
            .problems
            .insert(activity.to_owned(), (problem.clone(), Instant::now()));
        if before.is_none_or(|(old, at)| old != problem || at.elapsed() > 10 * PROBLEM_LASTS) {
            log::warn!(activity, problem; "problem with the other site");
        }
    }

    pub fn problems(&self) -> Vec<String> {
        let history = self.history();
        let current = history
            .problems
            .iter()
            .filter(|(_, (_, at))| at.elapsed() < PROBLEM_LASTS);
        current
            .map(|(activity, (problem, _))| format!("{activity}: {problem}"))
            .collect()
    }

    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history
            .lock()
            .expect("no panic while the history is held")
    }
}

impl Link {
    /// Dials the partner's controllers, and serves the connections. Cancellation-safe.
    pub(super) async fn dial_all(self: &Arc<Self>) {
        self.controllers
            .follow(|address| self.clone().dial(address))
            .await;
    }

    /// Accepts connections, and serves them. Cancellation-safe.
    pub(super) async fn accept_all(self: &Arc<Self>) {
        let mut accepted = JoinSet::new();
        while let Some(connection) = self.endpoint.accept().await {
            while accepted.try_join_next().is_some() {}
            if connection.peer().role == Role::Controller && accepted.len() < CONNECTIONS {
                accepted.spawn(tasks::job(
                    "partner-connection",
                    self.clone().attend(connection),
                ));
            }
        }
    }

    async fn dial(self: Arc<Self>, address: SocketAddr) {
        const NO_ANSWER: &str = "no answer; check that the controller is running and that UDP passes in both directions";
        const MISMATCH: &str =
            "both sites need the same CA and cluster name, and must name each other in [partner]";
        let activity = format!("connecting to {address}");
        while self.controllers.wanted().contains(&address) {
            match self
                .endpoint
                .connect(address, Role::Controller, None, Profile::Raft)
                .await
            {
                Ok(connection) => {
                    self.contacts.history().problems.remove(&activity);
                    self.clone().attend(connection).await;
                }
                Err(_) if !self.is_missed(address) => sleep(MEMBERS_EVERY).await,
                Err(ConnectError::Unreachable { .. }) => {
                    self.contacts.complain(&activity, NO_ANSWER)
                }
                Err(
                    ConnectError::WrongPeer { reason, .. } | ConnectError::Refused { reason, .. },
                ) => {
                    self.contacts
                        .complain(&activity, format!("{reason}; {MISMATCH}"));
                }
            }
            sleep(REDIAL).await;
        }
    }

    /// Whether it is a problem that nothing answers at an address. Its controller may have been removed,
    /// or be connected in another way.
    fn is_missed(&self, address: SocketAddr) -> bool {
        let connected = self.contacts.all();
        self.controllers.changed_list().is_none_or(|list| {
            list.addresses
                .iter()
                .any(|(node, listed)| *listed == address && !connected.contains_key(node))
        })
    }

    /// Learns the partner's members from one of them. Never returns.
    async fn follow_members(&self, connection: &Connection) {
        loop {
            if connection.level() >= level::SECOND
                && self.check_accepted(connection.stable_id()).await.is_ok()
                && let Ok(Answer::Controllers(list)) =
                    protocol::ask(connection, &Request::Controllers).await
            {
                self.controllers.learn(list.0);
            }
            sleep(MEMBERS_EVERY).await;
        }
    }

    /// Uses a connection until it closes.
    async fn attend(self: Arc<Self>, connection: Connection) {
        self.contacts.history().alive = Some(Instant::now());
        let serving = async {
            tokio::select! {
                biased;
                () = self.drill_begins() => {}
                () = self.serve(&connection) => {}
                () = self.follow(&connection) => {}
                () = self.follow_members(&connection) => {}
            }
        };
        // After a panic, too, the connection is closed, and dialled again.
        let _ = tasks::attempt("partner-session", serving).await;
        connection.close("done");
        self.contacts
            .known
            .send_modify(|known| drop(known.remove(&connection.stable_id())));
    }

    async fn follow(&self, connection: &Connection) {
        loop {
            let mut pause = HEARTBEAT;
            match self.greet(connection).await {
                Ok(contact) => {
                    if contact.standing.leads && !contact.is_stranger {
                        self.contacts.history().leader = Some(contact.clone());
                    }
                    if contact.standing.term.is_none() {
                        // An election is under way.
                        pause /= 5;
                    }
                    self.contacts
                        .known
                        .send_modify(|known| drop(known.insert(connection.stable_id(), contact)));
                }
                Err(Failure::Unreachable) => return,
                Err(failure) => self
                    .contacts
                    .complain(&format!("controller {}", connection.peer().node), failure),
            }
            self.contacts.history().alive = Some(Instant::now());
            sleep(pause).await;
        }
    }

    async fn greet(&self, connection: &Connection) -> Result<Contact, Failure> {
        let (asked, asked_ms) = (Instant::now(), wall_ms());
        let Answer::Standing(standing) = protocol::ask(connection, &Request::Standing).await?
        else {
            return Err(Failure::Version);
        };
        if self.master_key.open(PROOF, &standing.proof).is_err() {
            return Err(Failure::other(
                "it has another master key, so nothing is replicated; give both sites the same one",
            ));
        }
        if self.pepper.under(standing.pepper) == Under::Unknown {
            return Err(Failure::other(
                "it has another pepper, so nothing is replicated; give both sites the same one",
            ));
        }

        let state = self.raft.state();
        let accepted = state.read(|state| state.partner()?.met.last().copied());
        let is_stranger = accepted.is_some() && accepted != standing.life;
        if !is_stranger {
            self.endpoint.revoke(standing.revoked.iter().cloned());
        }
        let since = match self.contacts.known.borrow().get(&connection.stable_id()) {
            Some(before) if before.standing.life == standing.life => before.since,
            _ => Instant::now(),
        };

        // It read its clock at some time between the question and the answer.
        let nearest_ms = standing.now_ms.max(asked_ms).min(wall_ms());
        let ahead_ms = standing.now_ms.wrapping_sub(nearest_ms).cast_signed();
        Ok(Contact {
            connection: connection.clone(),
            standing: standing.into(),
            asked,
            since,
            is_stranger,
            ahead_ms,
        })
    }
}
