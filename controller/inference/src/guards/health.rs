//! Tracks which guards are down, even while no request uses them.
//!
//! A guard may charge for each check. So the probe of an idle guard only opens a connection. Only a guard that has
//! failed gets a fixed text, until it responds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use futures_util::future;

use super::{GUARD_NOT_CONFIGURED_MESSAGE, GuardService, GuardServiceRegistry};

/// A guard that no request has used for this long is probed.
const GUARD_PROBE_INTERVAL: Duration = Duration::from_secs(10);
const GUARD_PROBE_TEXT: &str = "ping";

/// How the last call to one guard went.
#[derive(Default)]
pub(super) struct GuardHealth {
    failure: ArcSwapOption<String>,
    was_called: AtomicBool,
}

impl GuardHealth {
    /// Records the result of a call. Only changes of state are logged.
    pub fn record_result(&self, guard: &str, error: Option<&anyhow::Error>) {
        self.was_called.store(true, Relaxed);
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

impl GuardServiceRegistry {
    /// The guards that a project needs and that give no verdict, each with a sentence for operators.
    pub fn outages(&self) -> Vec<(String, String)> {
        let outage = |name: String| {
            let reason = match self.services.get(&name) {
                Some(service) => service.health.failure.load_full()?.to_string(),
                None => GUARD_NOT_CONFIGURED_MESSAGE.to_owned(),
            };
            let cause = format!("guard {name} gives no verdict: {reason}");
            Some((name, cause))
        };
        self.names_in_use().into_iter().filter_map(outage).collect()
    }

    /// Probes the guards that are in use, for ever. Cancellation-safe.
    pub async fn run_probes(self: Arc<Self>) {
        loop {
            tokio::time::sleep(GUARD_PROBE_INTERVAL).await;
            let probes = self.names_in_use().into_iter().map(|name| self.probe(name));
            future::join_all(probes).await;
        }
    }

    /// Probes the guards that are in use now, even those that were just called.
    pub async fn probe_now(&self) {
        for service in self.services.values() {
            service.health.was_called.store(false, Relaxed);
        }
        let probes = self.names_in_use().into_iter().map(|name| self.probe(name));
        future::join_all(probes).await;
    }

    async fn probe(&self, name: String) {
        let Some(GuardService { client, health }) = self.services.get(&name) else {
            return;
        };
        if health.was_called.swap(false, Relaxed) {
            return;
        }
        if health.is_failing() {
            // `test_text` records its own result.
            let _ = self
                .test_text(&name, &mut GUARD_PROBE_TEXT.to_owned())
                .await;
        } else if let Err(error) = client.check_reachable().await {
            health.record_result(&name, Some(&error));
        }
        health.was_called.store(false, Relaxed);
    }

    fn names_in_use(&self) -> BTreeSet<String> {
        let config = self.config.borrow().clone();
        let guards = config.external_services.guards.values();
        guards.map(|guard| guard.0.service.clone()).collect()
    }
}
