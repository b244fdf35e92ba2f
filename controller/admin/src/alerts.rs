//! Alerts without Prometheus: rules are evaluated on every snapshot, and receivers are notified of changes.
//!
//! `rules` says what is wrong, `judge` when that becomes an alert, and `state/cluster/alerts` who knows about it.
//! The leader sends a notification first and records it afterwards. So none is lost, and one is repeated
//! if the leader changes between the two steps.

mod judge;
mod mail;
mod notification;
pub mod rules;
mod streak;
pub mod view;
mod webhook;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use anyhow::Context;
use futures_util::future;
use izar_admin_types::alerts::{self, Neighbour};
use izar_cluster::metrics::{Kind, Metrics};
use izar_cluster::problems::Problems;
use izar_cluster::sites::Sites;
use izar_common::clock::wall_ms;
use izar_common::id::{ClusterId, NodeId, SiteId};
use izar_common::tasks::spawn_blocking;
use izar_config::alerts::Settings;
use izar_consensus::raft::Raft;
use izar_state::calendar::Calendar;
use izar_state::cluster::alerts::{self as stored, Alert, Order};
use izar_state::command::Command;
use izar_state::reports;

use crate::monitor::{Monitor, Snapshot, TICK};
use judge::{Judge, Verdict};
use notification::{ALERT_LIMIT, Notification};
use rules::{Facts, NO_LEADER};

/// The longest time for one notification. Mail takes many round trips.
const LONGEST_SEND: Duration = Duration::from_secs(120);
/// The longest wait for an answer of a receiver.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a failed notification doubles, up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// The pause after a notification. Chat bots block senders of more than 20 messages a minute.
const PAUSE: Duration = Duration::from_secs(4);

/// What the alerts work with.
pub struct Parts {
    pub raft: Raft,
    pub sites: Sites,
    pub monitor: Monitor,
    pub problems: Problems,
    pub cluster: ClusterId,
    pub site: SiteId,
    /// Where browsers find the manual, if anywhere.
    pub manual_url: Option<String>,
}

/// The alerts of a controller.
pub struct Alerts {
    parts: Parts,
    settings: Settings,
    receivers: Vec<Arc<Receiver>>,
    judge: Mutex<Judge>,
    /// The alert that there is no leader. It cannot be replicated.
    local: Mutex<stored::Alerts>,
}

/// Where notifications go.
pub struct Receiver {
    /// Its key in the configuration, such as `mail.ops`.
    name: String,
    channel: Channel,
}

enum Channel {
    Mail(Box<mail::Mail>),
    Webhook(webhook::Webhook),
}

/// Reads the files of all receivers.
pub fn receivers(settings: &Settings) -> anyhow::Result<Vec<Arc<Receiver>>> {
    let mails = settings.mail.iter().map(|(name, settings)| {
        let mail = mail::Mail::new(settings).map(|mail| Channel::Mail(mail.into()));
        (format!("mail.{name}"), mail)
    });
    let webhooks = settings.webhooks.iter().map(|(name, settings)| {
        let webhook = webhook::Webhook::new(settings).map(Channel::Webhook);
        (format!("webhooks.{name}"), webhook)
    });
    let receiver = |(name, channel): (String, anyhow::Result<Channel>)| {
        let channel = channel.with_context(|| format!("alerts.{name}"))?;
        Ok(Arc::new(Receiver { name, channel }))
    };
    mails.chain(webhooks).map(receiver).collect()
}

impl Alerts {
    pub fn new(settings: Settings, receivers: Vec<Arc<Receiver>>, parts: Parts) -> Arc<Self> {
        let judge = Judge::new(rules::enabled(&settings), settings.keep_firing_s, wall_ms());
        Arc::new(Self {
            parts,
            settings,
            receivers,
            judge: Mutex::new(judge),
            local: Mutex::default(),
        })
    }

    /// Evaluates and notifies for ever. A receiver that hangs delays no other one. Cancellation-safe.
    pub async fn run(self: Arc<Self>) {
        let notifying = self.receivers.iter().map(|one| self.keep_notifying(one));
        tokio::join!(self.keep_evaluating(), future::join_all(notifying));
    }

    /// Every alert and silence, as this controller knows them. Needs no quorum.
    pub fn listing(&self) -> alerts::Listing {
        let mut known = self.parts.raft.state().read(|state| state.alerts().clone());
        known.alerts.extend(lock(&self.local).alerts.clone());
        let receivers = self.receivers.iter().map(|one| one.name.clone()).collect();
        let snapshot = self.snapshot();
        view::listing(&lock(&self.judge), &known, receivers, &snapshot, wall_ms())
    }

    /// The rules that are enabled.
    pub fn rules(&self) -> Vec<alerts::RuleView> {
        let judge = lock(&self.judge);
        judge.rules.iter().map(alerts::RuleView::from).collect()
    }

    /// Adds the metric of recurring failures, most of which Prometheus would miss between its scrapes.
    pub fn measure(self: &Arc<Self>, metrics: &Metrics) {
        // The alerts hold the metrics, through the monitor.
        let alerts = Arc::downgrade(self);
        let help = "Failures in a row of something that keeps failing and recovering.";
        metrics.numbers(
            "izar_recurring_failures",
            help,
            Kind::Gauge,
            move |samples| {
                let Some(alerts) = alerts.upgrade() else {
                    return;
                };
                let recurring = lock(&alerts.judge).recurring();
                for (name, failures) in recurring {
                    // To a follower with a bad network, everything seems to fail.
                    let is_confirmed = alerts.leads()
                        || alerts.parts.raft.state().read(|state| {
                            state
                                .alerts()
                                .alerts
                                .get(&name)
                                .is_some_and(Alert::is_firing)
                        });
                    if is_confirmed {
                        let labels = [
                            ("rule", name.rule.as_str()),
                            ("subject", name.subject.as_str()),
                        ];
                        samples(&labels, failures.into());
                    }
                }
            },
        );
    }

    /// Resolves the alerts about an agent that is gone for good, if this controller leads. Returns whether
    /// there were any.
    pub async fn forget(&self, agent: &NodeId) -> bool {
        let is_about_it = |alert: &&Alert| {
            alert.is_firing() && rules::agent_of(&alert.name) == Some(agent.as_str())
        };
        let resolve: Vec<_> = self.parts.raft.state().read(|state| {
            let found = state.alerts().alerts.values().filter(is_about_it);
            found.map(|alert| alert.name.clone()).collect()
        });
        let fire = Vec::new();
        !resolve.is_empty() && self.leads() && self.propose(Order::Update { fire, resolve }).await
    }

    /// Sends a test notification to every receiver.
    pub async fn test(&self) -> Vec<alerts::Tested> {
        let test = async |receiver: &Arc<Receiver>| alerts::Tested {
            receiver: receiver.name.clone(),
            error: self.send(receiver, Vec::new()).await.unwrap_or_else(Some),
        };
        future::join_all(self.receivers.iter().map(test)).await
    }

    async fn keep_evaluating(&self) {
        let mut snapshots = self.parts.monitor.snapshots();
        while snapshots.changed().await.is_ok() {
            let snapshot = snapshots.borrow_and_update().clone();
            let Verdict { fire, resolve } = self.evaluate(&snapshot);
            if self.leads() && !(fire.is_empty() && resolve.is_empty()) {
                let (fired, resolved) = (fire.len(), resolve.len());
                // After a failure, the next evaluation comes to the same verdict.
                if self.propose(Order::Update { fire, resolve }).await {
                    log::info!(fired, resolved; "alerts changed");
                }
            }
        }
    }

    /// Updates the local alert, and returns what must change in the replicated ones.
    fn evaluate(&self, snapshot: &Snapshot) -> Verdict {
        let (raft, now_ms) = (&self.parts.raft, wall_ms());
        let window = Duration::from_secs(self.settings.window_s);
        let recent = snapshot.history.recent(window);
        let (known, last_backup_ms) = raft.state().read(|state| {
            let last_backup_ms = state.last_backup().map(|backup| backup.taken_ms);
            (state.alerts().clone(), last_backup_ms)
        });
        let config = raft.config().borrow().clone();
        let has_leader = raft.leadership().borrow().leader.is_some();
        let term = raft.leadership().borrow().term;
        let partner = self.parts.sites.numbers();
        let conflicts: Vec<_> = raft
            .state()
            .read(|state| state.recent_conflicts().cloned().collect());
        let quotas = raft
            .state()
            .read(|state| reports::quotas(state, &Calendar::default(), now_ms));

        let mut judge = lock(&self.judge);
        judge.observe(&Facts {
            now_ms,
            site: &self.parts.site,
            node: &raft.origin().node,
            has_leader,
            term,
            snapshot,
            traffic: recent.as_ref().map(|recent| &recent.traffic),
            config: &config,
            partner: partner.as_ref(),
            conflicts: &conflicts,
            last_backup_ms,
            quotas: &quotas,
            known: &known,
        });

        let mut local = lock(&self.local);
        let mut verdict = judge.verdict(&local, now_ms, |rule| rule == NO_LEADER);
        // Of the controllers that can reach each other, only the first one speaks.
        let first = snapshot.readings().next().map(|(node, _)| node);
        verdict.fire.retain(|_| first == Some(&raft.origin().node));
        local.silences = known.silences.clone();
        local.update(&verdict.fire, &verdict.resolve, now_ms);
        local.remove_expired(now_ms);

        judge.verdict(&known, now_ms, |rule| rule != NO_LEADER)
    }

    async fn keep_notifying(&self, receiver: &Arc<Receiver>) {
        let mut retry = TICK;
        loop {
            let result = self.notify(receiver).await;
            let describe = |error| format!("cannot notify {}: {error}", receiver.name);
            let problem = result.as_ref().err().map(describe);
            self.parts
                .problems
                .note_neighbour(Neighbour::Receiver, &receiver.name, problem);
            let pause = match result {
                Ok(0) => TICK / 4,
                Ok(_) => PAUSE,
                Err(_) => retry,
            };
            retry = (2 * pause).clamp(TICK, LONGEST_PAUSE);
            tokio::time::sleep(pause).await;
        }
    }

    /// Sends what a receiver does not know yet, and returns the number of alerts.
    async fn notify(&self, receiver: &Arc<Receiver>) -> Result<usize, String> {
        let due = |known: &stored::Alerts| -> Vec<Alert> {
            let due = known.due(&receiver.name, wall_ms());
            due.take(ALERT_LIMIT).cloned().collect()
        };
        let replicated = || self.parts.raft.state().read(|state| due(state.alerts()));
        let local = due(&lock(&self.local));
        let is_local = !local.is_empty();
        let alerts = if is_local {
            local
        } else if self.leads() && !replicated().is_empty() && self.is_current().await {
            replicated()
        } else {
            Vec::new()
        };
        if alerts.is_empty() {
            return Ok(0);
        }

        let changes: Vec<_> = alerts.iter().map(Alert::change).collect();
        let count = changes.len();
        let refused = self.send(receiver, alerts).await?;
        let addresses = format!("{}.to", receiver.name);
        self.parts.problems.note(&addresses, refused);
        if is_local {
            lock(&self.local).notified(&receiver.name, &changes);
        } else {
            let (receiver, alerts) = (receiver.name.clone(), changes);
            let order = Order::Notified { receiver, alerts };
            while !self.propose(order.clone()).await {
                tokio::time::sleep(TICK / 4).await;
            }
        }
        Ok(count)
    }

    /// After a success, returns a warning if some of the receiver's addresses were refused.
    async fn send(
        &self,
        receiver: &Arc<Receiver>,
        alerts: Vec<Alert>,
    ) -> Result<Option<String>, String> {
        let notification = Notification {
            cluster: self.parts.cluster.clone(),
            site: self.parts.site.clone(),
            language: self.settings.language,
            manual_url: self.parts.manual_url.clone(),
            alerts,
            now_ms: wall_ms(),
        };
        let receiver = receiver.clone();
        let sent = spawn_blocking(move || match &receiver.channel {
            Channel::Mail(mail) => mail.send(&notification),
            Channel::Webhook(webhook) => webhook.send(&notification).map(|()| None),
        });
        let sent = tokio::time::timeout(LONGEST_SEND, sent).await;
        let sent = sent.map_err(|_| "the server is too slow; check its load".to_owned())?;
        let sent = sent.unwrap_or_else(|panic| Err(panic.into()));
        sent.map_err(|error| format!("{error:#}"))
    }

    fn leads(&self) -> bool {
        self.parts.raft.leadership().borrow().here
    }

    /// Whether this controller has applied everything that earlier leaders recorded, and still leads.
    async fn is_current(&self) -> bool {
        self.parts.raft.read_index().await.is_ok() && self.leads()
    }

    async fn propose(&self, order: Order) -> bool {
        let proposed = self.parts.raft.propose(Command::Alerts(order));
        proposed.await.is_ok()
    }

    fn snapshot(&self) -> Arc<Snapshot> {
        self.parts.monitor.snapshots().borrow().clone()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic while alerts are held")
}
