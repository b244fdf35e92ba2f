//! The sketches of a worker's prefix cache. Follows `agent/engine/src/serve.rs`, and `job.rs` and `worker.rs` in
//! `agent/external/src`.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

use izar_common::chat::{JobEvent, WorkerJob};
use izar_common::prefix::{MIN_PREFIX_SKETCH_INTERVAL, PrefixCacheSketch, PromptBlocks};
use izar_external::prefix_cache::{PrefixCacheEstimate, ReusedTokens};

use crate::engine::{Engine, EngineKind, EngineProfile};

pub struct CacheSketcher {
    source: SketchSource,
    next_sketch_at: Instant,
}

enum SketchSource {
    /// Izar's engine knows its cache.
    Engine { sketched_version: u64 },
    Estimate {
        estimate: PrefixCacheEstimate,
        jobs: BTreeMap<u64, RecordedJob>,
    },
}

struct RecordedJob {
    blocks: Rc<PromptBlocks>,
    /// What its cached tokens will be compared with.
    reused: Option<ReusedTokens>,
}

impl CacheSketcher {
    pub fn new(profile: &EngineProfile, now: Instant) -> Self {
        let mut estimate = PrefixCacheEstimate::default();
        if profile.kind == EngineKind::ExternalWithMetrics {
            estimate.suggest_capacity(profile.cache_tokens.into());
        }
        let source = match profile.kind {
            EngineKind::Izar => SketchSource::Engine {
                sketched_version: 0,
            },
            _ => SketchSource::Estimate {
                estimate,
                jobs: BTreeMap::new(),
            },
        };
        Self {
            source,
            next_sketch_at: now,
        }
    }

    pub fn add_job(&mut self, id: u64, job: &WorkerJob, blocks: Rc<PromptBlocks>) {
        if let SketchSource::Estimate { estimate, jobs } = &mut self.source {
            let reused = estimate
                .record(&blocks)
                .filter(|_| job.delivered.is_empty());
            jobs.insert(id, RecordedJob { blocks, reused });
        }
    }

    /// `last_event` is `None` if the job was cancelled.
    pub fn end_job(&mut self, id: u64, last_event: Option<&JobEvent>) {
        if let SketchSource::Estimate { estimate, jobs } = &mut self.source
            && let (Some(job), Some(event)) = (jobs.remove(&id), last_event)
        {
            if let (Some(reused), JobEvent::Done { usage, .. }) = (job.reused, event) {
                estimate.correct(reused, usage.cached_tokens);
            }
            // The real worker adds the answer's blocks here, but no simulated prompt repeats an answer.
            estimate.record(&job.blocks);
        }
    }

    /// Returns a sketch if the cache has changed, and the last one is old enough.
    pub fn take_sketch(&mut self, engine: &Engine, now: Instant) -> Option<PrefixCacheSketch> {
        if now < self.next_sketch_at {
            return None;
        }
        let sketch = match &mut self.source {
            SketchSource::Engine { sketched_version } => {
                let cache = &engine.batch.prefix_cache;
                super::replace_if_changed(sketched_version, cache.version())?;
                cache.sketch()
            }
            SketchSource::Estimate { estimate, .. } => {
                estimate.has_changed().then(|| estimate.take_sketch())?
            }
        };
        self.next_sketch_at = now + MIN_PREFIX_SKETCH_INTERVAL;
        Some(sketch)
    }
}
