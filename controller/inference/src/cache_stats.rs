//! Reports how the answer cache is used.

use izar_admin_types::AnswerCacheStats;
use izar_cluster::metrics::{ControllerMetrics, MetricKind};

use crate::cache::AnswerCache;

/// Counts the lookups since the start.
pub fn collect_stats(metrics: &ControllerMetrics, cache: &AnswerCache) -> AnswerCacheStats {
    let count = |result| metrics.cache_lookups.with_labels(&[result]).get();
    AnswerCacheStats {
        hits: count("hit"),
        misses: count("miss"),
        redis_up: cache.is_redis_up(),
    }
}

/// Adds the metrics of the answer cache.
pub fn register_cache_metrics(metrics: &ControllerMetrics, cache: &AnswerCache) {
    let cache_for_size = cache.clone();
    let cache_for_redis = cache.clone();
    let help = "Bytes of the answers that are cached in memory.";
    metrics.register_scalar("izar_cache_bytes", help, MetricKind::Gauge, move || {
        cache_for_size.memory_bytes() as f64
    });
    if cache.is_redis_up().is_some() {
        let help = "Whether the Redis server of the answer cache responds.";
        metrics.register_scalar("izar_cache_redis_up", help, MetricKind::Gauge, move || {
            f64::from(cache_for_redis.is_redis_up() == Some(true))
        });
    }
}
