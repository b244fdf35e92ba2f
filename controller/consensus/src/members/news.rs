//! Tells controllers about changes of members that the log cannot bring them.
//!
//! One that was away may not know the leader, or that it was removed. One without data has only its
//! configuration. So controllers exchange their newest lists, all of which are committed. A
//! list may come from a sender that is not known yet, so it is sealed under the master key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use futures_util::future;
use izar_common::durable;
use izar_common::id::{NodeId, Role};
use izar_common::quic::{self, Connection, Endpoint, Profile, Receiver, Sender};
use izar_common::seal::MasterKey;
use izar_common::wire::handshake::Open;
use izar_common::wire::level;
use izar_common::wire::peer::SealedMembers;
use izar_state::cluster::members::{Membership, Stage};
use tokio::time::{sleep, timeout};

use crate::raft::{Member, Options, Raft, roster};

/// The time between two exchanges, and the limit of each.
const INTERVAL: Duration = Duration::from_secs(2);
/// The context under which lists are sealed.
const CONTEXT: &[u8] = b"members";

/// Exchanges lists with the other controllers, and saves the newest. Cancellation-safe.
pub async fn run(raft: Raft, options: Options, endpoint: Arc<Endpoint>, key: Arc<MasterKey>) {
    // Saving waits for no peer: a member that is behind stops soon after the news, and then needs the file.
    tokio::join!(
        keep_saving(&raft, &options),
        keep_exchanging(&raft, &options, &endpoint, &key)
    );
}

async fn keep_saving(raft: &Raft, options: &Options) {
    let (mut lists, file) = (raft.watch_members(), options.data_dir.join(roster::FILE));
    loop {
        let list = lists.borrow_and_update().clone();
        if list.version > 0
            && let Err(error) = durable::save_json(&file, &*list).await
        {
            log::warn!(error:%; "cannot save the list of controllers");
        }
        let _ = lists.changed().await;
    }
}

/// A settled site makes no exchanges.
async fn keep_exchanging(raft: &Raft, options: &Options, endpoint: &Endpoint, key: &MasterKey) {
    // The version that each controller has answered with.
    let mut confirmed: BTreeMap<NodeId, u64> = BTreeMap::new();
    for round in 0_usize.. {
        let list = raft.members();
        let is_leaderless = raft.leadership().borrow().leader.is_none();
        let mut asked: Vec<Member> = Vec::new();
        if list.version > 0 || is_leaderless {
            let voters = list
                .at(Stage::Voting)
                .filter(|one| one.node != options.node);
            let untold = voters.filter(|one| confirmed.get(&one.node) != Some(&list.version));
            asked.extend(untold.map(Member::from));
        }
        // It may have missed something; a member without a vote never notices that its leader is gone.
        if is_leaderless || !list.voters().contains(&raft.id()) {
            let mut sources = raft.peers();
            sources.extend(
                options
                    .members
                    .iter()
                    .filter(|one| one.node != options.node)
                    .cloned(),
            );
            let next = sources.get(round % sources.len().max(1));
            let next = next.filter(|one| !asked.contains(one)).cloned();
            asked.extend(next);
        }

        let own = raft.whole_members();
        let own = own.as_deref();
        let exchanges = asked.into_iter().map(|member| async move {
            let connecting = connect(raft, endpoint, &member);
            let theirs = exchange(connecting, key, &member.node, own).await?;
            raft.hear_of(&theirs);
            Some((member.node, theirs.version))
        });
        let answers = future::join_all(exchanges).await;
        confirmed.extend(answers.into_iter().flatten());
        sleep(INTERVAL).await;
    }
}

/// Answers on a stream that a controller opened with `Open::Members`.
pub async fn serve(
    raft: &Raft,
    key: &MasterKey,
    mut tx: Sender,
    mut rx: Receiver,
) -> anyhow::Result<()> {
    if let Some(list) = timeout(INTERVAL, receive(key, &mut rx)).await?? {
        raft.hear_of(&list);
    }
    send(key, raft.whole_members().as_deref(), &mut tx).await
}

/// Finds the members for a controller that must copy the state before it can start.
pub(crate) struct Search {
    configured: Options,
    newest: Option<Membership>,
}

impl Search {
    pub fn new(options: &Options) -> anyhow::Result<Self> {
        Ok(Self {
            configured: options.clone(),
            newest: roster::saved(options)?,
        })
    }

    /// The options with the members as far as they are known. Others that are joining are left out: they
    /// have never asked for a vote, and may have no state.
    pub fn options(&self) -> Options {
        let mut options = self.configured.clone();
        let Some(list) = self.newest.as_ref().filter(|_| !self.is_stranger()) else {
            return options;
        };
        let members = list
            .iter()
            .filter(|one| one.stage != Stage::Joining || one.node == options.node)
            .map(|one| {
                let mut configured = self.configured.members.iter();
                // Before the first change, each file has its own addresses.
                let own = configured.find(|own| list.version == 0 && own.node == one.node);
                Member {
                    address: own.map_or(one.address, |own| own.address),
                    ..one.into()
                }
            });
        options.members = members.collect();
        options
    }

    /// Whether the site is known not to have this controller.
    pub fn is_stranger(&self) -> bool {
        let lacks = |list: &Membership| list.get(&self.configured.node).is_none();
        self.newest.as_ref().is_some_and(lacks)
    }

    /// Asks all known members for their lists. Returns whether that has changed [`Search::options`].
    pub async fn ask(&mut self, endpoint: &Endpoint, key: &MasterKey) -> bool {
        let before = self.options().members;
        let configured = self.configured.members.iter();
        let asked: Vec<_> = configured
            .filter(|member| !before.contains(member))
            .chain(&before)
            .filter(|member| member.node != self.configured.node)
            .map(|member| exchange(dial(endpoint, member), key, &member.node, None))
            .collect();
        let lists = future::join_all(asked).await.into_iter().flatten();
        self.newest = lists
            .chain(self.newest.take())
            .max_by_key(|list| (list.life, list.version));
        self.options().members != before
    }
}

/// Sends a list to a controller, and returns the one that it has.
async fn exchange(
    connecting: impl Future<Output = anyhow::Result<Connection>>,
    key: &MasterKey,
    node: &NodeId,
    own: Option<&Membership>,
) -> Option<Membership> {
    let asking = async {
        let connection = connecting.await?;
        ensure!(connection.level() >= level::SECOND, "it is too old");
        let (mut tx, mut rx) = connection.open_bi(Open::Members).await?;
        send(key, own, &mut tx).await?;
        receive(key, &mut rx).await
    };
    timeout(INTERVAL, asking)
        .await
        .ok()?
        .unwrap_or_else(|error| {
            log::debug!(node:%, error:%; "a controller did not send its list of members");
            None
        })
}

/// Raft already tries every known address of a member.
async fn connect(raft: &Raft, endpoint: &Endpoint, member: &Member) -> anyhow::Result<Connection> {
    match raft.connection_to(&member.node).await {
        Some(connection) => Ok(connection),
        None => dial(endpoint, member).await,
    }
}

async fn dial(endpoint: &Endpoint, member: &Member) -> anyhow::Result<Connection> {
    let Member { node, address, .. } = member;
    let connecting = endpoint.connect(*address, Role::Controller, Some(node), Profile::Requests);
    Ok(connecting.await?)
}

async fn send(key: &MasterKey, list: Option<&Membership>, tx: &mut Sender) -> anyhow::Result<()> {
    let sealed = key.seal(CONTEXT, &serde_json::to_vec(&list)?);
    tx.send(&SealedMembers(sealed)).await?;
    quic::finish(tx);
    Ok(())
}

async fn receive(key: &MasterKey, rx: &mut Receiver) -> anyhow::Result<Option<Membership>> {
    let SealedMembers(sealed) = rx.expect().await?;
    Ok(serde_json::from_slice(&key.open(CONTEXT, &sealed)?)?)
}
