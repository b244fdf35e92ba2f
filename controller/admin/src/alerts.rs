//! Alerts without Prometheus: rules are evaluated on every snapshot of the monitor, and receivers are notified of
//! changes.
//!
//! `rules` says what is wrong, `evaluator` decides when that becomes an alert, and `state/cluster/alerts` records which
//! receivers were notified. The leader sends a notification first and records it afterwards. So none is lost, and one
//! is repeated if the leader changes between the two steps.

mod evaluator;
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
use izar_admin_types::alerts::{self, ExternalServiceKind};
use izar_cluster::metrics::{ControllerMetrics, MetricKind};
use izar_cluster::problems::ProblemRegistry;
use izar_cluster::sites::PartnerSiteLink;
use izar_common::backoff::ExponentialBackoff;
use izar_common::clock::wall_ms;
use izar_common::id::{ClusterId, NodeId, SiteId};
use izar_common::tasks::spawn_blocking;
use izar_config::alerts::AlertSettings;
use izar_consensus::raft::RaftHandle;
use izar_state::calendar::ZonedDayCache;
use izar_state::cluster::alerts::{Alert, AlertCommand, AlertTable};
use izar_state::command::Command;
use izar_state::reports;

use crate::monitor::{HEALTH_SNAPSHOT_INTERVAL, SiteHealthMonitor, SiteHealthSnapshot};
use evaluator::{AlertEvaluator, AlertTransitions};
use notification::{AlertNotification, MAX_ALERTS_PER_NOTIFICATION};
use rules::{AlertRuleInputs, NO_LEADER_ALERT_NAME};

/// The longest time for one notification. Mail takes many round trips.
const NOTIFICATION_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest wait for one response of a receiver.
const ALERT_RECEIVER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The backoff after a failed notification doubles, up to this.
const MAX_NOTIFY_BACKOFF: Duration = Duration::from_secs(60);
/// The delay after a notification. Chat bots block senders of more than 20 messages a minute.
const MIN_NOTIFICATION_INTERVAL: Duration = Duration::from_secs(4);

/// What an [`AlertService`] is built from.
pub struct AlertServiceDeps {
    pub raft: RaftHandle,
    pub partner_link: PartnerSiteLink,
    pub monitor: SiteHealthMonitor,
    pub problems: ProblemRegistry,
    pub cluster: ClusterId,
    pub site: SiteId,
    /// Where browsers find the manual, if anywhere.
    pub manual_url: Option<String>,
}

/// Evaluates the alert rules on one controller, and notifies the receivers.
pub struct AlertService {
    deps: AlertServiceDeps,
    settings: AlertSettings,
    receivers: Vec<Arc<AlertReceiver>>,
    evaluator: Mutex<AlertEvaluator>,
    /// The alert that there is no leader. It cannot be replicated.
    local_alerts: Mutex<AlertTable>,
}

/// A mail or webhook destination of notifications.
pub struct AlertReceiver {
    /// Its key in the configuration, such as `mail.ops`.
    name: String,
    channel: NotificationChannel,
}

enum NotificationChannel {
    Mail(Box<mail::MailSender>),
    Webhook(webhook::WebhookSender),
}

/// Builds all configured receivers, and reads the files that their settings name.
pub fn load_receivers(settings: &AlertSettings) -> anyhow::Result<Vec<Arc<AlertReceiver>>> {
    let mails = settings.mail.iter().map(|(name, settings)| {
        let mail =
            mail::MailSender::new(settings).map(|mail| NotificationChannel::Mail(mail.into()));
        (format!("mail.{name}"), mail)
    });
    let webhooks = settings.webhooks.iter().map(|(name, settings)| {
        let webhook = webhook::WebhookSender::new(settings).map(NotificationChannel::Webhook);
        (format!("webhooks.{name}"), webhook)
    });
    let receiver = |(name, channel): (String, anyhow::Result<NotificationChannel>)| {
        let channel = channel.with_context(|| format!("alerts.{name}"))?;
        Ok(Arc::new(AlertReceiver { name, channel }))
    };
    mails.chain(webhooks).map(receiver).collect()
}

impl AlertService {
    pub fn new(
        settings: AlertSettings,
        receivers: Vec<Arc<AlertReceiver>>,
        deps: AlertServiceDeps,
    ) -> Arc<Self> {
        let evaluator = AlertEvaluator::new(
            rules::enabled_rules(&settings),
            settings.keep_firing_s,
            wall_ms(),
        );
        Arc::new(Self {
            deps,
            settings,
            receivers,
            evaluator: Mutex::new(evaluator),
            local_alerts: Mutex::default(),
        })
    }

    /// Evaluates and notifies for ever. A receiver that hangs delays no other one. Cancellation-safe.
    pub async fn run(self: Arc<Self>) {
        let notifying = self
            .receivers
            .iter()
            .map(|receiver| self.run_notification_loop(receiver));
        tokio::join!(self.run_evaluation_loop(), future::join_all(notifying));
    }

    /// Every alert and silence, as this controller knows them. Needs no quorum.
    pub fn listing(&self) -> alerts::AlertListing {
        let mut alert_table = self.deps.raft.state().read(|state| state.alerts().clone());
        alert_table
            .alerts
            .extend(lock(&self.local_alerts).alerts.clone());
        let receivers = self
            .receivers
            .iter()
            .map(|receiver| receiver.name.clone())
            .collect();
        let snapshot = self.snapshot();
        view::listing(
            &lock(&self.evaluator),
            &alert_table,
            receivers,
            &snapshot,
            wall_ms(),
        )
    }

    /// The rules that are enabled.
    pub fn rules(&self) -> Vec<alerts::AlertRuleView> {
        let evaluator = lock(&self.evaluator);
        evaluator
            .rules
            .iter()
            .map(alerts::AlertRuleView::from)
            .collect()
    }

    /// Adds the monitor's metric, and that of recurring failures, most of which Prometheus would miss between scrapes.
    pub fn register_metrics(self: &Arc<Self>, metrics: &ControllerMetrics) {
        self.deps.monitor.register_metrics(metrics);

        // The service holds the metrics, through the monitor, so a strong reference would be a cycle.
        let alerts = Arc::downgrade(self);
        let help = "Failures in a row of something that keeps failing and recovering.";
        metrics.register_labeled(
            "izar_recurring_failures",
            help,
            MetricKind::Gauge,
            move |samples| {
                let Some(alerts) = alerts.upgrade() else {
                    return;
                };
                let recurring = lock(&alerts.evaluator).recurring_failures();
                for (name, failures) in recurring {
                    // To a follower with a bad network, everything seems to fail.
                    let is_confirmed = alerts.is_leader()
                        || alerts.deps.raft.state().read(|state| {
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
    pub async fn resolve_agent_alerts(&self, agent: &NodeId) -> bool {
        let is_about_agent = |alert: &&Alert| {
            alert.is_firing() && rules::agent_of(&alert.name) == Some(agent.as_str())
        };
        let resolve: Vec<_> = self.deps.raft.state().read(|state| {
            let found = state.alerts().alerts.values().filter(is_about_agent);
            found.map(|alert| alert.name.clone()).collect()
        });
        let fire = Vec::new();
        !resolve.is_empty()
            && self.is_leader()
            && self.propose(AlertCommand::Update { fire, resolve }).await
    }

    /// Sends a test notification to every receiver.
    pub async fn test_receivers(&self) -> Vec<alerts::AlertReceiverTestResult> {
        let test = async |receiver: &Arc<AlertReceiver>| alerts::AlertReceiverTestResult {
            receiver: receiver.name.clone(),
            error: self.send(receiver, Vec::new()).await.unwrap_or_else(Some),
        };
        future::join_all(self.receivers.iter().map(test)).await
    }

    async fn run_evaluation_loop(&self) {
        let mut snapshots = self.deps.monitor.snapshots();
        while snapshots.changed().await.is_ok() {
            let snapshot = snapshots.borrow_and_update().clone();
            let AlertTransitions { fire, resolve } = self.evaluate(&snapshot);
            if self.is_leader() && !(fire.is_empty() && resolve.is_empty()) {
                let fired = fire.len();
                let resolved = resolve.len();
                // After a failure, the next evaluation finds the same transitions.
                if self.propose(AlertCommand::Update { fire, resolve }).await {
                    log::info!(fired, resolved; "alerts changed");
                }
            }
        }
    }

    /// Updates the local alert, and returns what must change in the replicated ones.
    fn evaluate(&self, snapshot: &SiteHealthSnapshot) -> AlertTransitions {
        let raft = &self.deps.raft;
        let now_ms = wall_ms();
        let window = Duration::from_secs(self.settings.window_s);
        let recent = snapshot.history.recent(window);
        let (replicated_alerts, last_backup_ms) = raft.state().read(|state| {
            let last_backup_ms = state.last_backup().map(|backup| backup.taken_ms);
            (state.alerts().clone(), last_backup_ms)
        });
        let config = raft.config().borrow().clone();
        let has_leader = raft.leadership().borrow().leader.is_some();
        let term = raft.leadership().borrow().term;
        let partner = self.deps.partner_link.report_without_problems();
        let conflicts: Vec<_> = raft
            .state()
            .read(|state| state.recent_conflicts().cloned().collect());
        let quotas = raft
            .state()
            .read(|state| reports::list_quotas(state, &ZonedDayCache::default(), now_ms));

        let mut evaluator = lock(&self.evaluator);
        evaluator.evaluate_rules(&AlertRuleInputs {
            now_ms,
            site: &self.deps.site,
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
            alerts: &replicated_alerts,
        });

        let mut local_alerts = lock(&self.local_alerts);
        let mut transitions =
            evaluator.transitions(&local_alerts, now_ms, |rule| rule == NO_LEADER_ALERT_NAME);
        // Of the controllers that can reach each other, only the first one fires the local alert.
        let first_node = snapshot.readings().next().map(|(node, _)| node);
        transitions
            .fire
            .retain(|_| first_node == Some(&raft.origin().node));
        local_alerts.silences = replicated_alerts.silences.clone();
        local_alerts.update(&transitions.fire, &transitions.resolve, now_ms);
        local_alerts.remove_expired(now_ms);

        evaluator.transitions(&replicated_alerts, now_ms, |rule| {
            rule != NO_LEADER_ALERT_NAME
        })
    }

    async fn run_notification_loop(&self, receiver: &Arc<AlertReceiver>) {
        let mut backoff = ExponentialBackoff::new(HEALTH_SNAPSHOT_INTERVAL, MAX_NOTIFY_BACKOFF);
        loop {
            let result = self.notify(receiver).await;
            let describe = |error| format!("cannot notify {}: {error}", receiver.name);
            let problem = result.as_ref().err().map(describe);
            self.deps.problems.set_service_outage(
                ExternalServiceKind::AlertReceiver,
                &receiver.name,
                problem,
            );
            if result.is_ok() {
                backoff.reset();
            }
            let delay = match result {
                Ok(0) => HEALTH_SNAPSHOT_INTERVAL / 4,
                Ok(_) => MIN_NOTIFICATION_INTERVAL,
                Err(_) => backoff.next_delay(),
            };
            tokio::time::sleep(delay).await;
        }
    }

    /// Sends the changes that a receiver has not been notified of yet, and returns the number of alerts.
    async fn notify(&self, receiver: &Arc<AlertReceiver>) -> Result<usize, String> {
        let due = |alert_table: &AlertTable| -> Vec<Alert> {
            let due = alert_table.pending_for(&receiver.name, wall_ms());
            due.take(MAX_ALERTS_PER_NOTIFICATION).cloned().collect()
        };
        let replicated = || self.deps.raft.state().read(|state| due(state.alerts()));
        let local = due(&lock(&self.local_alerts));
        let is_local = !local.is_empty();
        let alerts = if is_local {
            local
        } else if self.is_leader() && !replicated().is_empty() && self.is_up_to_date_leader().await
        {
            replicated()
        } else {
            Vec::new()
        };
        if alerts.is_empty() {
            return Ok(0);
        }

        let changes: Vec<_> = alerts.iter().map(Alert::last_change).collect();
        let count = changes.len();
        let refused = self.send(receiver, alerts).await?;
        let addresses = format!("{}.to", receiver.name);
        self.deps.problems.set_problem(&addresses, refused);
        if is_local {
            lock(&self.local_alerts).mark_notified(&receiver.name, &changes);
        } else {
            let receiver = receiver.name.clone();
            let alerts = changes;
            let command = AlertCommand::Notified { receiver, alerts };
            while !self.propose(command.clone()).await {
                tokio::time::sleep(HEALTH_SNAPSHOT_INTERVAL / 4).await;
            }
        }
        Ok(count)
    }

    /// After a success, returns a warning if some of the receiver's addresses were refused.
    async fn send(
        &self,
        receiver: &Arc<AlertReceiver>,
        alerts: Vec<Alert>,
    ) -> Result<Option<String>, String> {
        let notification = AlertNotification {
            cluster: self.deps.cluster.clone(),
            site: self.deps.site.clone(),
            language: self.settings.language,
            manual_url: self.deps.manual_url.clone(),
            alerts,
            now_ms: wall_ms(),
        };
        let receiver = receiver.clone();
        let sent = spawn_blocking(move || match &receiver.channel {
            NotificationChannel::Mail(mail) => mail.send(&notification),
            NotificationChannel::Webhook(webhook) => webhook.send(&notification).map(|()| None),
        });
        let sent = tokio::time::timeout(NOTIFICATION_TIMEOUT, sent).await;
        let sent = sent.map_err(|_| "the server is too slow; check its load".to_owned())?;
        let sent = sent.unwrap_or_else(|panic| Err(panic.into()));
        sent.map_err(|error| format!("{error:#}"))
    }

    fn is_leader(&self) -> bool {
        self.deps.raft.leadership().borrow().is_leader
    }

    /// Whether this controller has applied everything that earlier leaders recorded, and still leads.
    async fn is_up_to_date_leader(&self) -> bool {
        self.deps.raft.read_index().await.is_ok() && self.is_leader()
    }

    async fn propose(&self, command: AlertCommand) -> bool {
        let proposed = self.deps.raft.propose(Command::Alerts(command));
        proposed.await.is_ok()
    }

    fn snapshot(&self) -> Arc<SiteHealthSnapshot> {
        self.deps.monitor.snapshots().borrow().clone()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic while alerts are held")
}
