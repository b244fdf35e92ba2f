//! Knows which guards are down, also while no request asks them.
//!
//! A guard may charge for each check. So an idle one is only connected to, and only one that has failed
//! gets a fixed text, until it answers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures_util::future;

use super::{Guards, UNKNOWN};

/// A guard that nobody has asked for this long is probed.
const PROBE_EVERY: Duration = Duration::from_secs(10);
const PROBE_TEXT: &str = "ping";

/// How the last call to one guard went.
#[derive(Default)]
pub(super) struct Health {
    failure: ArcSwapOption<String>,
    was_asked: AtomicBool,
}

impl Health {
    /// Only changes are logged.
    pub fn note(&self, guard: &str, error: Option<&anyhow::Error>) {
        self.was_asked.store(true, Relaxed);
        let was_failing = self.is_failing();
        if let Some(error) = error {
            self.failure.store(Some(Arc::new(error.to_string())));
            if !was_failing {
                log::warn!(guard, error:% = format!("{error:#}"); "a guard gives no verdict");
            }
        } else if was_failing {
            self.failure.store(None);
            log::info!(guard; "a guard answers again");
        }
    }

    fn is_failing(&self) -> bool {
        self.failure.load().is_some()
    }
}

impl Guards {
    /// The guards that a project needs and that give no verdict, each with a sentence for operators.
    pub fn outages(&self) -> Vec<(String, String)> {
        let outage = |name: String| {
            let reason = match self.services.get(&name) {
                Some((_, health)) => health.failure.load_full()?.to_string(),
                None => UNKNOWN.to_owned(),
            };
            let cause = format!("guard {name} gives no verdict: {reason}");
            Some((name, cause))
        };
        self.in_use().into_iter().filter_map(outage).collect()
    }

    /// Probes the guards that are in use, for ever. Cancellation-safe.
    pub async fn watch(self: Arc<Self>) {
        loop {
            tokio::time::sleep(PROBE_EVERY).await;
            let probes = self.in_use().into_iter().map(|name| self.probe(name));
            future::join_all(probes).await;
        }
    }

    async fn probe(&self, name: String) {
        let Some((service, health)) = self.services.get(&name) else {
            return;
        };
        if health.was_asked.swap(false, Relaxed) {
            return;
        }
        if health.is_failing() {
            // The trial notes its own result.
            let _ = self.trial(&name, &mut PROBE_TEXT.to_owned()).await;
        } else if let Err(error) = service.connect().await {
            health.note(&name, Some(&error));
        }
        health.was_asked.store(false, Relaxed);
    }

    fn in_use(&self) -> BTreeSet<String> {
        let config = self.config.borrow().clone();
        let guards = config.controls.guards.values();
        guards.map(|guard| guard.0.service.clone()).collect()
    }
}
