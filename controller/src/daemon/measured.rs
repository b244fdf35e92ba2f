//! Metrics about machines, of the controller and of its agents: when certificates expire, free disk
//! space, and differences between clocks.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use izar_admin::monitor::Snapshot;
use izar_admin_types::alerts::Alarm;
use izar_cluster::agents::Agents;
use izar_cluster::metrics::{Kind, Metrics};
use izar_cluster::problems::Problems;
use izar_common::health::Machine;
use izar_common::tls::Certificates;
use izar_common::wire::level;
use izar_common::{disk, logging};
use tokio::sync::watch;

/// Adds the metrics of this machine.
pub fn machine(metrics: &Metrics, certificates: Arc<Certificates>, disk: Arc<disk::Seen>) {
    let help = "When the first certificate in a file expires, in Unix seconds.";
    metrics.numbers(
        "izar_certificate_expiry_timestamp_seconds",
        help,
        Kind::Gauge,
        move |samples| {
            for (file, expires) in certificates.expiries() {
                samples(&[("file", &file.to_string_lossy())], expires as f64);
            }
        },
    );
    let help = "Log lines that this controller dropped, because its log was not read in time.";
    metrics.number("izar_log_dropped_total", help, Kind::Counter, || {
        logging::dropped() as f64
    });
    let free = disk.clone();
    let help = "Free space on the disk with the data directory, at most a minute old.";
    metrics.numbers("izar_disk_free_bytes", help, Kind::Gauge, move |samples| {
        one(free.bytes().0, &free, samples)
    });
    let help = "Size of the disk with the data directory.";
    metrics.numbers("izar_disk_bytes", help, Kind::Gauge, move |samples| {
        one(disk.bytes().1, &disk, samples)
    });
}

/// Adds how far other controllers' clocks are ahead, from the last comparison.
pub fn clock(metrics: &Metrics, ahead_ms: Arc<AtomicU64>) {
    let help = "How far another controller's clock is ahead of this one, at most a minute ago.";
    metrics.number("izar_clock_ahead_seconds", help, Kind::Gauge, move || {
        ahead_ms.load(Relaxed) as f64 / 1000.0
    });
}

/// Adds the alarms of this controller, and of the agents that can report them.
pub fn alarms(metrics: &Metrics, problems: Problems, agents: Agents) {
    let is_raised = |causes: &[String]| f64::from(!causes.is_empty());
    let help = "1 while this controller raises an alarm; izar doctor names the cause.";
    metrics.numbers("izar_alarm", help, Kind::Gauge, move |samples| {
        for (kind, causes) in problems.watched() {
            samples(&[("kind", kind)], is_raised(&causes));
        }
    });
    let help = "1 while an agent raises an alarm; izar alerts list names the cause.";
    metrics.numbers("izar_agent_alarm", help, Kind::Gauge, move |samples| {
        let all = agents.fleet().agents.into_iter();
        for (agent, view) in all.filter(|(_, view)| view.connected && view.level >= level::THIRD) {
            for (alarm, causes) in [
                (Alarm::Task, &view.troubles.panics),
                (Alarm::Damage, &view.troubles.damage),
            ] {
                samples(
                    &[("agent", agent.as_str()), ("kind", alarm.name())],
                    is_raised(causes),
                );
            }
        }
    });
}

/// Adds the neighbours that this controller cannot use.
pub fn neighbours(metrics: &Metrics, problems: Problems) {
    let help = "1 for an outside service that this controller cannot use.";
    metrics.numbers("izar_neighbour_down", help, Kind::Gauge, move |samples| {
        for outage in problems.outages() {
            samples(
                &[
                    ("kind", outage.kind.as_str()),
                    ("name", outage.name.as_str()),
                ],
                1.0,
            );
        }
    });
}

/// Adds the result of comparing the controllers. Without a result, there is no sample.
pub fn comparison(metrics: &Metrics, snapshots: watch::Receiver<Arc<Snapshot>>) {
    let help = "Differences between the states or audit trails of the site's controllers.";
    metrics.numbers(
        "izar_controller_differences",
        help,
        Kind::Gauge,
        move |samples| {
            let comparison = snapshots.borrow().compare();
            if comparison.is_complete || !comparison.differences.is_empty() {
                samples(&[], comparison.differences.len() as f64);
            }
        },
    );
}

/// Adds the metrics that connected agents report.
pub fn agents(metrics: &Metrics, agents: &Agents) {
    let add = |name, help, number: fn(&Machine) -> Option<f64>| {
        let agents = agents.clone();
        metrics.numbers(name, help, Kind::Gauge, move |samples| {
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

/// Adds the fall-backs of each worker. Agents that are too old to report them have no samples.
pub fn fall_backs(metrics: &Metrics, agents: Agents) {
    let help = "Fast paths that a worker has replaced with slower kernels since it started.";
    metrics.numbers("izar_worker_fallbacks", help, Kind::Gauge, move |samples| {
        let all = agents.fleet().agents.into_iter();
        for (agent, view) in all.filter(|(_, view)| view.connected && view.level >= level::SECOND) {
            for worker in view.workers() {
                let labels = [
                    ("agent", agent.as_str()),
                    ("deployment", worker.deployment.as_str()),
                    ("worker", worker.worker.as_str()),
                ];
                let count = view.fall_backs.get(&worker.worker).map_or(0, Vec::len);
                samples(&labels, count as f64);
            }
        }
    });
}

/// Adds a sample, unless the disk has not been checked yet. An unknown disk must not look like a
/// full one.
fn one(bytes: u64, disk: &disk::Seen, samples: izar_cluster::metrics::Samples<'_>) {
    if disk.bytes().1 > 0 {
        samples(&[], bytes as f64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchecked_disk_has_no_sample() {
        one(0, &disk::Seen::default(), &mut |_, value| panic!("{value}"));
    }
}
