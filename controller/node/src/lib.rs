//! A controller without its HTTP side: a member of its Raft group, with the loops that keep its data whole,
//! age it and replicate it.
//!
//! The daemon adds the APIs, and `tests/simulation` adds clients, so both run the same wiring. This crate
//! decides only who leads. It uses `izar-cluster` and the crates below that, and knows no requests.
#![forbid(unsafe_code)]

mod background;
mod cluster;
mod damage;
mod expiry;
mod keys;
mod leadership;
mod member;
mod peers;
mod succession;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use anyhow::Context;
use izar_admin_types::alerts::Alarm;
use izar_cluster::dates::Dates;
use izar_cluster::objects::Bucket;
use izar_cluster::problems::Problems;
use izar_cluster::rotation::{self, ResealIndexes, Rotation};
use izar_common::quic::Endpoint;
use izar_common::tls::NodeTls;
use izar_config::Config;
use izar_consensus::{members, raft, rejoin};

pub use background::Background;
pub use cluster::Cluster;
pub use keys::Keys;
pub use member::Member;
pub use peers::Answer;
pub use succession::Succession;

/// How long the last calls may take to be recorded at a stop.
const LAST_CALLS: Duration = Duration::from_millis(500);

/// A running node.
pub struct Node {
    pub member: Member,
    pub cluster: Cluster,
    pub dates: Dates,
    pub succession: Succession,
    /// How far the fastest other clock is ahead of this one.
    pub clock_ahead_ms: Arc<AtomicU64>,
    /// The copies of the state that are on their way to other controllers.
    pub sending: rejoin::Sending,
    /// Its loops. The caller may add its own.
    pub background: Background,
    pub problems: Problems,
}

/// What a node is started with, besides its configuration.
pub struct Parts<'a> {
    pub keys: Keys,
    pub tls: &'a NodeTls,
    pub endpoint: Endpoint,
    pub bucket: Option<Bucket>,
    pub problems: Problems,
}

/// Why a controller stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Asked,
    /// It missed more than the others have in their logs, and must start again with another one's state.
    Behind,
    /// Its data directory is an old copy, and it must start again.
    RolledBack,
    /// It was removed from its site, and stops for good.
    Removed,
}

impl Node {
    /// Opens or fills the data directory, and joins the group. The caller then calls [`Node::serve_peers`].
    pub async fn start(config: &Config, parts: Parts<'_>) -> anyhow::Result<Self> {
        let Parts {
            keys,
            tls,
            endpoint,
            bucket,
            problems,
        } = parts;
        let background = Background::default();
        let member = Member::start(config, keys, Arc::new(endpoint)).await?;
        member.follow_group(&background);
        let cluster = Cluster::start(config, &member, tls, bucket, &background, &problems).await?;
        member.watch_data(config, &background, &problems);

        let clock_ahead_ms = Arc::new(AtomicU64::new(0));
        let dates = Dates::new(
            member.raft.clone(),
            member.options.audit_ms,
            clock_ahead_ms.clone(),
        );
        background.restarting("clocks", dates.clone(), Dates::run);
        let watched_dates = dates.clone();
        problems.watch(Alarm::DateUnconfirmed, move || watched_dates.trouble());
        let watched_dates = dates.clone();
        problems.watch(Alarm::DataOverdue, move || watched_dates.overdue());
        let watched_dates = dates.clone();
        problems.watch(Alarm::WrongClock, move || watched_dates.own_trouble());

        let succession = Succession::new(member.raft.clone(), &cluster);
        background.restarting("succession", succession.clone(), Succession::run);

        Ok(Self {
            member,
            cluster,
            dates,
            succession,
            clock_ahead_ms,
            sending: rejoin::Sending::default(),
            background,
            problems,
        })
    }

    /// Starts this controller's part in replacing the master key.
    pub fn start_rotation(&self, reseal_indexes: ResealIndexes) -> Rotation {
        let member = &self.member;
        let rotation = Rotation::new(rotation::Parts {
            raft: member.raft.clone(),
            sites: self.cluster.sites.clone(),
            master_key: member.keys.master.clone(),
            held: member.keys.held.clone(),
            keyring: self.cluster.keyring.clone(),
            problems: self.problems.clone(),
            data_dir: member.options.data_dir.clone(),
            reseal_indexes,
        });
        self.background
            .restarting("rotation", rotation.clone(), Rotation::run);
        rotation
    }

    /// Starts the loops that wait until the controller serves.
    pub fn start_upkeep(&self) {
        self.member.start_upkeep(&self.background);
        let leaving = self.cluster.leaving.clone();
        self.background
            .restarting("leaving", leaving, |leaving| async move {
                leaving.watch().await
            });
    }

    /// Waits for what the site has missed from the other one. A member that must restart first cannot get it.
    pub async fn catch_up(&self) {
        tokio::select! {
            () = self.cluster.sites.catch_up() => {}
            _ = self.must_end() => {}
        }
    }

    /// Resolves when this controller must stop although nobody has asked. Cancellation-safe.
    pub async fn must_end(&self) -> End {
        let raft = &self.member.raft;
        tokio::select! {
            () = raft.behind() => End::Behind,
            () = raft.old_copy().needs_restart() => End::RolledBack,
            () = members::removed(raft) => End::Removed,
        }
    }

    /// Hands over leadership, waits for `drain` to end the requests, then closes connections and storage.
    pub async fn stop(self, end: End, drain: impl Future<Output = ()>) -> anyhow::Result<()> {
        let Self {
            member, cluster, ..
        } = &self;
        let noted = match end {
            End::Removed => members::note_removal(&member.options).await,
            _ => Ok(()),
        };
        cluster.leaving.stop();
        if let Some(leader) = cluster.leaving.hand_over().await {
            log::debug!(leader:%; "handed over leadership");
        }
        drain.await;

        let _ = tokio::time::timeout(LAST_CALLS, cluster.audit.record_calls()).await;
        cluster.agents.stop().await;
        member.driver.shutdown().await;
        self.background.end.cancel();
        tokio::join!(member.endpoint.close(), cluster.sites.close());
        self.background.ended().await;
        self.problems.close();

        if end == End::Behind {
            raft::rebuild::set_behind(&member.options)?;
        }
        noted.context("record the removal in the data directory")
    }
}
