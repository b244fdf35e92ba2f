//! Each rule finds its own fault and no other, and agrees with its twin for Prometheus.

use std::time::Duration;

use izar_cluster::metrics::ControllerMetrics;
use izar_cluster::problems::ServiceOutage;
use izar_common::wire::Extensible;
use izar_scheduler::fixture;
use izar_state::Standing;
use izar_state::cluster::alerts::Alert;
use izar_state::deployments::rollouts::{RolloutFailure, RolloutStatus};
use izar_state::sites::feed::ReplicationBacklog;

use super::*;
use crate::monitor::ControllerHealthReading;
use crate::monitor::downtime::Downtime;

const NOW_MS: u64 = 1_798_200_000_000;

/// A healthy site with one controller, and one agent with a worker and a GPU.
struct World {
    has_leader: bool,
    controller: Option<ControllerHealthReading>,
    agent: AgentView,
    crashes: u64,
    traffic: TrafficCounters,
    config: ReplicatedConfig,
    downtime: Option<Downtime>,
    alerts: AlertTable,
    settings: AlertSettings,
    partner: PartnerSiteReport,
    conflict: RecentCrossSiteConflict,
    last_backup_ms: Option<u64>,
    quota: QuotaUsage,
}

impl World {
    fn new() -> Self {
        let machine = Some(MachineStatus {
            certificate_expires: i64::MAX,
            disk_free_bytes: 50 << 30,
            disk_bytes: 100 << 30,
        });
        let mut world = Self {
            has_leader: true,
            crashes: 2,
            controller: Some(ControllerHealthReading {
                machine,
                ..ControllerHealthReading::default()
            }),
            agent: AgentView {
                machine,
                ..fixture::fleet("a1 m.0 ready 0 0 0", NOW_MS)
                    .agents
                    .pop_first()
                    .unwrap()
                    .1
            },
            traffic: TrafficCounters {
                answers: 1000,
                errors: 20,
                ..TrafficCounters::default()
            },
            config: ReplicatedConfig::default(),
            downtime: None,
            alerts: AlertTable::default(),
            settings: AlertSettings::default(),
            partner: PartnerSiteReport {
                site: "west".parse().unwrap(),
                connected: true,
                declared_lost: false,
                catching_up: false,
                joining: false,
                synchronous: true,
                outgoing: ReplicationBacklog::default(),
                incoming: None,
                pending_revocations: Vec::new(),
                pending_erasures: 0,
                conflicts: 0,
                repairs: 0,
                clock_ahead_ms: 0,
                problems: Vec::new(),
            },
            conflict: RecentCrossSiteConflict {
                subject: izar_state::sites::decisions::SettingId::Deployment("m".parse().unwrap()),
                field: "settings".into(),
                at_ms: NOW_MS - SITE_CONFLICT_ALERT_DURATION_MS,
            },
            last_backup_ms: Some(NOW_MS),
            quota: QuotaUsage {
                tenant: None,
                project: "risk".parse().ok(),
                key: None,
                unit: "calls".into(),
                period: "day".into(),
                used: 79,
                limit: 100,
                resets_ms: NOW_MS,
            },
        };
        let gpu = GpuStatus::new("gpu-1".parse().unwrap(), 0, GpuState::Healthy);
        world.report().health.gpus = vec![gpu];
        world.gpu().utilization_percent = Some(90);
        world.first_tokens(95, 5);
        world
    }

    fn report(&mut self) -> &mut izar_common::health::AgentReport {
        self.agent
            .report
            .as_mut()
            .map(std::sync::Arc::make_mut)
            .unwrap()
    }

    fn gpu(&mut self) -> &mut GpuStatus {
        &mut self.report().health.gpus[0]
    }

    fn controller(&mut self) -> &mut ControllerHealthReading {
        self.controller.as_mut().unwrap()
    }

    fn lose(&mut self, kind: ExternalServiceKind) {
        self.controller()
            .outages
            .push(ServiceOutage::new(kind, "n".into(), "why".into()));
    }

    fn raise(&mut self, alarm: ControllerAlarm) {
        self.controller()
            .alarms
            .insert(alarm.name().into(), "why".into());
    }

    /// How many first tokens took just under 500 ms, and just over.
    fn first_tokens(&mut self, fast: u64, slow: u64) {
        let mut latencies = LatencyBucketCounts::default();
        latencies.record(Duration::from_millis(480), fast);
        latencies.record(Duration::from_millis(520), slow);
        self.traffic
            .scaled_first_token
            .insert("m".into(), latencies);
    }

    /// The names of the rules that hold, without `Izar`, each with its subject.
    fn findings(self) -> Vec<String> {
        self.subjects(|findings| findings.failing.into_keys().collect())
    }

    /// Like [`World::findings`], for the subjects that `select` takes from each rule's findings.
    fn subjects(self, select: fn(AlertRuleFindings) -> Vec<String>) -> Vec<String> {
        let node = "c1".parse().unwrap();
        let site = "east".parse().unwrap();
        let mut snapshot = SiteHealthSnapshot::default();
        snapshot
            .controllers
            .insert(NodeId::clone(&node), self.controller);
        snapshot
            .fleet
            .agents
            .insert("a1".parse().unwrap(), self.agent);
        snapshot.downtimes = [("m".parse().unwrap(), self.downtime)].into();
        for number in 1..=self.crashes {
            let crash = fixture::crash(number, &[(7, Default::default())]);
            snapshot.fleet.record_crash(&"a1".parse().unwrap(), crash);
        }
        let inputs = AlertRuleInputs {
            now_ms: NOW_MS,
            site: &site,
            node: &node,
            has_leader: self.has_leader,
            term: 1,
            snapshot: &snapshot,
            traffic: Some(&self.traffic),
            config: &self.config,
            partner: Some(&self.partner),
            conflicts: &[self.conflict],
            last_backup_ms: self.last_backup_ms,
            quotas: &[self.quota],
            alerts: &self.alerts,
        };
        let mut found = Vec::new();
        for rule in enabled_rules(&self.settings) {
            for subject in select(rule.evaluate(&inputs)) {
                found.push(format!("{} {subject}", &rule.name[4..]));
            }
        }
        found
    }
}

type Fault = fn(&mut World);

const FAULTS: &[(&str, Fault)] = &[
    ("FirstTokenSlow m", |w| w.first_tokens(94, 6)),
    ("ErrorRateHigh east", |w| w.traffic.errors = 21),
    ("GpuBusy a1/gpu0", |w| {
        w.gpu().utilization_percent = Some(91)
    }),
    ("QueueRefuses east", |w| w.traffic.refused = 1),
    ("QuotaNearlyUsed risk", |w| w.quota.used = 80),
    ("NoLeader c1", |w| w.has_leader = false),
    ("ControllerDown c1", |w| w.controller = None),
    ("AgentDown a1", |w| w.agent.connected = false),
    ("AgentCloned a1", |w| {
        (0..6).for_each(|_| w.agent.takeovers.record(w.agent.last_report_ms))
    }),
    ("WorkersFail m", |w| {
        w.report().workers[0].state = WorkerState::Backoff
    }),
    ("WorkerSlow m.0", |w| {
        w.agent.slow_workers = [("m.0".parse().unwrap(), "why".into())].into()
    }),
    ("WorkerFailsRequests m.0", |w| {
        w.agent.failing_workers = [("m.0".parse().unwrap(), "why".into())].into()
    }),
    ("RequestCrashesWorkers key7", |w| w.crashes = 3),
    ("ServerAvoided a1", |w| {
        let mut fleet = fixture::fleet("a1 m.0 ready 0 0 0", NOW_MS);
        let agent = "a1".parse().unwrap();
        for restarts in 1..=4 {
            w.report().workers[0].restarts = restarts;
            fleet.handle_report(&agent, w.report().clone(), NOW_MS);
        }
        w.agent.restarts = fleet.agents[&agent].restarts.clone();
    }),
    ("ChangeFailed m", |w| {
        w.config = fixture::config("m 1", "m.0@a1");
        let proven = w.config.deployments["m"].clone();
        let failure = Some(Extensible(RolloutFailure {
            of: proven.clone(),
            reason: "why".into(),
            is_reverted: false,
        }));
        let rollout = RolloutStatus {
            proven,
            failure,
            load_ms: None,
        };
        w.config.rollouts.insert(rollout.proven.id.clone(), rollout);
    }),
    ("ReplicasMissing m", |w| {
        w.config = fixture::config("m 2", "m.0@a1")
    }),
    ("DeploymentDown m", |w| {
        w.downtime = Some(Downtime {
            length: Duration::from_secs(901),
            is_overdue: true,
        })
    }),
    ("GpuQuarantined a1/gpu0", |w| {
        w.gpu().state = GpuState::Quarantined
    }),
    ("GpuCordoned a1/gpu0", |w| {
        w.gpu().state = GpuState::Cordoned
    }),
    ("GpuDegraded a1/gpu0", |w| {
        w.gpu().state = GpuState::Degraded
    }),
    ("GpuServerFault a1", |w| {
        w.report().health.fault = "a GPU is missing".into()
    }),
    ("BackupOld east", |w| w.last_backup_ms = None),
    ("CertificateExpires c1", |w| {
        w.controller().machine.as_mut().unwrap().certificate_expires = 1_799_000_000
    }),
    ("AgentCertificateExpires a1", |w| {
        w.agent.machine.as_mut().unwrap().certificate_expires = 0
    }),
    ("DiskNearlyFull c1", |w| {
        w.controller().machine.as_mut().unwrap().disk_free_bytes = 4 << 30
    }),
    ("AgentDiskNearlyFull a1", |w| {
        w.agent.machine.as_mut().unwrap().disk_free_bytes = 0
    }),
    ("ControllersDiffer east", |w| {
        w.controller().state_digests.diverged_signer = "c2".parse().ok()
    }),
    ("ObjectStoreFails c1", |w| {
        w.lose(ExternalServiceKind::ObjectStore)
    }),
    ("ClocksApart east", |w| w.controller().clock_ahead_ms = 501),
    ("PartnerUnreachable west", |w| w.partner.connected = false),
    ("PartnerLags west", |w| w.partner.outgoing.lag_ms = 10_001),
    ("PartnerMissesWithdrawals west", |w| {
        w.partner.pending_erasures = 1;
        w.partner.outgoing.lag_ms = 10_001;
    }),
    ("PartnerAwaited west", |w| w.partner.catching_up = true),
    ("PartnerClockDiffers west", |w| {
        w.partner.clock_ahead_ms = -501
    }),
    ("PartnerConflict deployment/m", |w| w.conflict.at_ms += 1),
    ("TaskFails c1", |w| w.raise(ControllerAlarm::TaskFailing)),
    ("AgentTaskFails a1", |w| {
        w.agent.troubles.panics.push("why".into())
    }),
    ("DataDamaged c1", |w| w.raise(ControllerAlarm::DataDamaged)),
    ("AgentDataDamaged a1", |w| {
        w.agent.troubles.damage.push("why".into())
    }),
    ("KmsFails c1", |w| w.lose(ExternalServiceKind::Kms)),
    ("DateUnconfirmed east", |w| {
        w.raise(ControllerAlarm::DateUnconfirmed)
    }),
    ("ControllerClockWrong c1", |w| {
        w.raise(ControllerAlarm::WrongClock)
    }),
    ("ControllerNotReady c1", |w| {
        w.raise(ControllerAlarm::NotReady)
    }),
    ("ControllerRolledBack c1", |w| {
        w.raise(ControllerAlarm::RolledBack)
    }),
    ("ControllerSecretWrong east", |w| {
        w.raise(ControllerAlarm::WrongSecret)
    }),
    ("StorageRefused east", |w| {
        w.raise(ControllerAlarm::StorageRefused)
    }),
    ("PartnerLifeUnconfirmed east", |w| {
        w.raise(ControllerAlarm::PartnerLifeUnconfirmed)
    }),
    ("SiteCannotCarryOn east", |w| {
        w.raise(ControllerAlarm::SiteNotSelfSufficient)
    }),
    ("BackupsForeign east", |w| {
        w.raise(ControllerAlarm::ForeignBackups)
    }),
    ("DataOverdue east", |w| {
        w.raise(ControllerAlarm::DataOverdue)
    }),
    ("GuardDown n", |w| w.lose(ExternalServiceKind::Guard)),
    ("ProviderDown n", |w| w.lose(ExternalServiceKind::Provider)),
    ("SyslogDown n", |w| w.lose(ExternalServiceKind::Syslog)),
    ("RedisDown n", |w| w.lose(ExternalServiceKind::Redis)),
    ("OidcDown n", |w| w.lose(ExternalServiceKind::Oidc)),
    ("ReceiverDown n", |w| {
        w.lose(ExternalServiceKind::AlertReceiver)
    }),
    ("TraceCollectorDown n", |w| {
        w.lose(ExternalServiceKind::TraceCollector)
    }),
];

#[test]
fn each_rule_finds_its_fault_just_beyond_its_threshold() {
    assert_eq!(World::new().findings(), [""; 0]);
    // No single moment shows that elections recur.
    assert_eq!(FAULTS.len() + 1, ALERT_RULES.len());
    for (expected, fault) in FAULTS {
        let mut world = World::new();
        fault(&mut world);
        let mut found = world.findings();
        if expected.starts_with("PartnerMisses") {
            assert_eq!(found.remove(0), "PartnerLags west");
        }
        assert_eq!(found, [*expected]);
    }
}

#[test]
fn planned_absences_and_stray_errors_raise_no_alert() {
    let mut world = World::new();
    world.traffic.answers = 4;
    world.traffic.errors = 4;
    world.agent.connected = false;
    world.partner.connected = false;
    world.config.cordon_states = [("a1".parse().unwrap(), Standing::Cordoned)].into();
    world.partner.declared_lost = true;
    assert_eq!(world.findings(), [""; 0]);
}

#[test]
fn a_long_prompt_gets_more_time_for_its_first_token_unless_that_is_turned_off() {
    for (prompt_tokens, first_token_ms, allow_for_long_prompts, is_slow) in [
        (10, 450, true, false),
        (10, 550, true, true),
        (100_000, 45_000, true, false),
        (100_000, 55_000, true, true),
        (100_000, 450, false, false),
        (100_000, 550, false, true),
    ] {
        let metrics = ControllerMetrics::default();
        metrics.record_first_token("m", Duration::from_millis(first_token_ms), prompt_tokens);
        let mut world = World::new();
        world.traffic = TrafficCounters::from_metrics(&metrics);
        world.settings.allow_for_long_prompts = allow_for_long_prompts;
        let expected = Vec::from_iter(is_slow.then_some("FirstTokenSlow m"));
        assert_eq!(world.findings(), expected, "{first_token_ms} ms");
    }
}

#[test]
fn a_deployment_that_may_still_be_loading_neither_fires_its_alert_nor_resolves_it() {
    let loading = || {
        let mut world = World::new();
        world.downtime = Some(Downtime {
            length: Duration::ZERO,
            is_overdue: false,
        });
        world
    };
    assert_eq!(loading().findings(), [""; 0]);

    let mut world = loading();
    let name = AlertId {
        rule: DEPLOYMENT_DOWN_RULE.into(),
        subject: "m".into(),
    };
    let alert = Alert::new(name.clone(), String::new(), 0);
    world.alerts.alerts.insert(name, alert);
    let undecided = world.subjects(|findings| findings.no_data.into_keys().collect());
    assert!(undecided.contains(&"DeploymentDown m".to_owned()));
}

#[test]
fn a_key_is_named_with_every_deployment_that_it_has_crashed() {
    let mut snapshot = SiteHealthSnapshot::default();
    for (number, deployment) in [(1, "m"), (2, "m"), (3, "spare")] {
        let mut crash = fixture::crash(number, &[(7, Default::default())]);
        crash.deployment = deployment.parse().unwrap();
        snapshot.fleet.record_crash(&"a1".parse().unwrap(), crash);
    }
    let inputs = AlertRuleInputs {
        now_ms: NOW_MS,
        site: &"east".parse().unwrap(),
        node: &"c1".parse().unwrap(),
        has_leader: true,
        term: 1,
        snapshot: &snapshot,
        traffic: None,
        config: &ReplicatedConfig::default(),
        partner: None,
        conflicts: &[],
        last_backup_ms: None,
        quotas: &[],
        alerts: &AlertTable::default(),
    };
    let mut found = AlertRuleFindings::default();
    crashing_request(&inputs, 0.0, &mut found);
    assert_eq!(found.failing["key7"], "m, spare");
}

#[test]
fn each_rule_has_a_twin_for_prometheus() {
    let file = include_str!("../../../../../ansible/roles/monitoring/files/alerts.yml");
    for rule in ALERT_RULES.iter() {
        let mut twins = file.split("- alert: ");
        let twin = twins.find(|twin| twin.starts_with(&format!("{}\n", rule.name)));
        let twin = twin.unwrap_or_else(|| panic!("{} is missing", rule.name));
        let time = match rule.for_s {
            0 => String::new(),
            // Prometheus needs a longer window, and the wait must outlast it.
            _ if rule.name == "IzarErrorRateHigh" => "for: 3m".to_owned(),
            s if s % 3600 == 0 => format!("for: {}h", s / 3600),
            s if s % 60 == 0 => format!("for: {}m", s / 60),
            s => format!("for: {s}s"),
        };
        let threshold = match rule.threshold {
            AlertThreshold::None => String::new(),
            AlertThreshold::Seconds(s) if s >= 86_400.0 => format!(" {} * 86400", s / 86_400.0),
            AlertThreshold::Seconds(limit) | AlertThreshold::Ratio(limit) => format!(" {limit}"),
        };
        for part in [&time, &threshold, rule.severity.as_str()] {
            assert!(twin.contains(part), "`{part}` is not in {twin}");
        }
        assert_eq!(twin.contains("for: "), rule.for_s > 0, "{twin}");
        let recurring = format!("izar_recurring_failures{{rule=\"{}\"}}", rule.name);
        assert_eq!(
            twin.contains(&recurring),
            counts_recurrences(rule.name),
            "{twin}"
        );
    }
}

#[test]
fn rules_can_be_changed_and_disabled() {
    let text = "[rules]\nIzarFirstTokenSlow = { threshold = 2 }\nIzarGpuBusy = { enabled = false }";
    let rules = enabled_rules(&izar_common::config::parse("test.toml".as_ref(), text).unwrap());
    assert_eq!(
        (rules[0].threshold, rules[0].for_s),
        (AlertThreshold::Seconds(2.0), 300)
    );
    assert_eq!(rules.len(), ALERT_RULES.len() - 1);
}

#[test]
fn the_configuration_knows_exactly_these_rules() {
    let configurable = izar_config::alerts::rules::ALERT_RULE_DEFAULTS.iter();
    let names = ALERT_RULES.iter().map(|rule| rule.name);
    assert!(names.eq(configurable.map(|(name, ..)| *name)));
}
