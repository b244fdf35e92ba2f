//! The metric from which Prometheus warns before a quota runs out.

use izar_cluster::metrics::{ControllerMetrics, MetricKind};
use izar_common::clock::wall_ms;
use izar_state::calendar::ZonedDayCache;
use izar_state::{SharedReplicatedState, reports};

/// Adds the quotas that are at least half used. All of them could be 40,000 series.
pub fn register_metrics(metrics: &ControllerMetrics, state: SharedReplicatedState) {
    let calendar = ZonedDayCache::default();
    let help = "The used part of a quota, once it is half or more.";
    metrics.register_labeled(
        "izar_quota_used_ratio",
        help,
        MetricKind::Gauge,
        move |samples| {
            for quota in state.read(|state| reports::list_quotas(state, &calendar, wall_ms())) {
                let ratio = quota.used as f64 / quota.limit as f64;
                if quota.limit > 0 && ratio >= 0.5 {
                    let key = quota.key.as_ref().map_or("", |key| key.as_str());
                    let project = quota.project.as_ref().map_or("", |id| id.as_str());
                    let labels = [
                        ("tenant", quota.tenant.as_ref().map_or("", |id| id.as_str())),
                        ("project", project),
                        ("key", key),
                        ("unit", quota.unit.as_str()),
                        ("period", quota.period.as_str()),
                    ];
                    samples(&labels, ratio);
                }
            }
        },
    );
}
