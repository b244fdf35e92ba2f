//! Reports how the answer cache is used.

use izar_admin_types::CacheUse;
use izar_cluster::metrics::{Kind, Metrics};

use crate::cache::Cache;

/// Counts the lookups since the start.
pub fn report(metrics: &Metrics, cache: &Cache) -> CacheUse {
    let count = |result| metrics.cache_lookups.with(&[result]).get();
    CacheUse {
        hits: count("hit"),
        misses: count("miss"),
        redis_up: cache.is_redis_up(),
    }
}

/// Adds the metrics of the answer cache.
pub fn measure_cache(metrics: &Metrics, cache: &Cache) {
    let (sized, linked) = (cache.clone(), cache.clone());
    let help = "Bytes of the answers that are cached in memory.";
    metrics.number("izar_cache_bytes", help, Kind::Gauge, move || {
        sized.bytes() as f64
    });
    if cache.is_redis_up().is_some() {
        let help = "Whether the Redis server of the answer cache responds.";
        metrics.number("izar_cache_redis_up", help, Kind::Gauge, move || {
            f64::from(linked.is_redis_up() == Some(true))
        });
    }
}
