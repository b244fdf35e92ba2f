//! Metrics about machines, of the controller and of its agents: when certificates expire, free disk
//! space, and differences between clocks.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use izar_admin::monitor::SiteHealthSnapshot;
use izar_admin_types::alerts::ControllerAlarm;
use izar_cluster::agents::AgentConnectionPool;
use izar_cluster::metrics::{ControllerMetrics, MetricKind};
use izar_cluster::problems::ProblemRegistry;
use izar_common::health::MachineStatus;
use izar_common::tls::DaemonCertificates;
use izar_common::{disk, logging};
use tokio::sync::watch;

/// Adds the metrics of this machine.
pub fn register_machine(
    metrics: &ControllerMetrics,
    certificates: Arc<DaemonCertificates>,
    disk: Arc<disk::DiskSpaceGauge>,
) {
    let help = "When the first certificate in a file expires, in Unix seconds.";
    metrics.register_labeled(
        "izar_certificate_expiry_timestamp_seconds",
        help,
        MetricKind::Gauge,
        move |samples| {
            for (file, expires) in certificates.expiries() {
                samples(&[("file", &file.to_string_lossy())], expires as f64);
            }
        },
    );
    let help = "Log lines that this controller dropped, because its log was not read in time.";
    metrics.register_scalar("izar_log_dropped_total", help, MetricKind::Counter, || {
        logging::dropped_count() as f64
    });
    let free = disk.clone();
    let help = "Free space on the disk with the data directory, at most a minute old.";
    metrics.register_labeled(
        "izar_disk_free_bytes",
        help,
        MetricKind::Gauge,
        move |samples| add_disk_sample(free.free_and_total_bytes().0, &free, samples),
    );
    let help = "Size of the disk with the data directory.";
    metrics.register_labeled("izar_disk_bytes", help, MetricKind::Gauge, move |samples| {
        add_disk_sample(disk.free_and_total_bytes().1, &disk, samples)
    });
}

/// Adds how far other controllers' clocks are ahead, from the last comparison.
pub fn register_clock(metrics: &ControllerMetrics, ahead_ms: Arc<AtomicU64>) {
    let help = "How far another controller's clock is ahead of this one, at most a minute ago.";
    metrics.register_scalar(
        "izar_clock_ahead_seconds",
        help,
        MetricKind::Gauge,
        move || ahead_ms.load(Relaxed) as f64 / 1000.0,
    );
}

/// Adds the alarms of this controller, and of the agents that can report them.
pub fn register_alarms(
    metrics: &ControllerMetrics,
    problems: ProblemRegistry,
    agents: AgentConnectionPool,
) {
    let is_raised = |causes: &[String]| f64::from(!causes.is_empty());
    let help = "1 while this controller raises an alarm; izar doctor names the cause.";
    metrics.register_labeled("izar_alarm", help, MetricKind::Gauge, move |samples| {
        for (kind, causes) in problems.alarm_causes() {
            samples(&[("kind", kind)], is_raised(&causes));
        }
    });
    let help = "1 while an agent raises an alarm; izar alerts list names the cause.";
    metrics.register_labeled(
        "izar_agent_alarm",
        help,
        MetricKind::Gauge,
        move |samples| {
            let all = agents.fleet().agents.into_iter();
            for (agent, view) in all.filter(|(_, view)| view.connected) {
                for (alarm, causes) in [
                    (ControllerAlarm::TaskFailing, &view.troubles.panics),
                    (ControllerAlarm::DataDamaged, &view.troubles.damage),
                ] {
                    samples(
                        &[("agent", agent.as_str()), ("kind", alarm.name())],
                        is_raised(causes),
                    );
                }
            }
        },
    );
}

/// Adds the external services that this controller cannot use.
pub fn register_external_services(metrics: &ControllerMetrics, problems: ProblemRegistry) {
    let help = "1 for an outside service that this controller cannot use.";
    metrics.register_labeled(
        "izar_neighbour_down",
        help,
        MetricKind::Gauge,
        move |samples| {
            for outage in problems.outages() {
                samples(
                    &[
                        ("kind", outage.kind.as_str()),
                        ("name", outage.name.as_str()),
                    ],
                    1.0,
                );
            }
        },
    );
}

/// Adds the result of comparing the controllers. Without a result, there is no sample.
pub fn register_comparison(
    metrics: &ControllerMetrics,
    snapshots: watch::Receiver<Arc<SiteHealthSnapshot>>,
) {
    let help = "Differences between the states or audit trails of the site's controllers.";
    metrics.register_labeled(
        "izar_controller_differences",
        help,
        MetricKind::Gauge,
        move |samples| {
            let comparison = snapshots.borrow().compare_fingerprints();
            if comparison.is_complete || !comparison.differences.is_empty() {
                samples(&[], comparison.differences.len() as f64);
            }
        },
    );
}

/// Adds the metrics that connected agents report.
pub fn register_agents(metrics: &ControllerMetrics, agents: &AgentConnectionPool) {
    let add = |name, help, number: fn(&MachineStatus) -> Option<f64>| {
        let agents = agents.clone();
        metrics.register_labeled(name, help, MetricKind::Gauge, move |samples| {
            for (agent, view) in agents
                .fleet()
                .agents
                .iter()
                .filter(|(_, view)| view.connected)
            {
                if let Some(value) = view.machine.as_ref().and_then(number) {
                    samples(&[("agent", agent.as_str())], value);
                }
            }
        });
    };
    let help = "When the first certificate of an agent expires, in Unix seconds.";
    add(
        "izar_agent_certificate_expiry_timestamp_seconds",
        help,
        |machine| Some(machine.certificate_expires as f64),
    );
    add(
        "izar_agent_disk_free_bytes",
        "Free space on the disk with an agent's data directory.",
        |machine| (machine.disk_bytes > 0).then_some(machine.disk_free_bytes as f64),
    );
    add(
        "izar_agent_disk_bytes",
        "Size of the disk with an agent's data directory.",
        |machine| (machine.disk_bytes > 0).then_some(machine.disk_bytes as f64),
    );
}

/// Adds the fall-backs of each worker.
pub fn register_fallbacks(metrics: &ControllerMetrics, agents: AgentConnectionPool) {
    let help = "Fast paths that a worker has replaced with slower kernels since it started.";
    metrics.register_labeled(
        "izar_worker_fallbacks",
        help,
        MetricKind::Gauge,
        move |samples| {
            let all = agents.fleet().agents.into_iter();
            for (agent, view) in all.filter(|(_, view)| view.connected) {
                for worker in view.workers() {
                    let labels = [
                        ("agent", agent.as_str()),
                        ("deployment", worker.deployment.as_str()),
                        ("worker", worker.worker.as_str()),
                    ];
                    let count = view
                        .kernel_fallbacks
                        .get(&worker.worker)
                        .map_or(0, Vec::len);
                    samples(&labels, count as f64);
                }
            }
        },
    );
}

/// Adds a sample, unless the disk has not been checked yet. An unknown disk must not look like a
/// full one.
fn add_disk_sample(
    bytes: u64,
    disk: &disk::DiskSpaceGauge,
    samples: izar_cluster::metrics::MetricSampleSink<'_>,
) {
    if disk.free_and_total_bytes().1 > 0 {
        samples(&[], bytes as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchecked_disk_has_no_sample() {
        add_disk_sample(0, &disk::DiskSpaceGauge::default(), &mut |_, value| {
            panic!("{value}")
        });
    }
}
