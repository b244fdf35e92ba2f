//! Calibrates in this process, and reports that it advances.
//!
//! A layer of a large model takes minutes, so a thread repeats the last report whenever there was progress within the
//! layer. It is silent otherwise, so that the agent can end a calibration that hangs.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use izar_common::chat::TokenId;
use izar_common::wire::worker::CalibrationProgress;
use izar_kernels::cpu::cores;
use izar_kernels::startup::{self, ModelStartupEvent};
use izar_models::calibration::{self, ImportanceMatrix};
use izar_models::{Error, LAYER_PROGRESS_COUNTER};

use crate::split::ModelLoadSpec;

/// Far below the minutes after which a load counts as hung.
const CALIBRATION_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

const PROGRESS_LOCK_MESSAGE: &str = "reporting does not panic";

/// Computes the matrix with this process's threads.
pub fn calibrate_and_report(
    spec: &ModelLoadSpec,
    passages: &[Vec<TokenId>],
) -> Result<ImportanceMatrix, Error> {
    let source = Arc::new(spec.open_weights()?);
    let latest = Mutex::new(CalibrationProgress::default());
    let on_progress = |done_layers: usize, layers: usize| {
        let mut latest = latest.lock().expect(PROGRESS_LOCK_MESSAGE);
        *latest = CalibrationProgress {
            done_layers: done_layers as u32,
            layers: layers as u32,
        };
        startup::report(ModelStartupEvent::Calibrating(*latest));
    };

    // This is as much work as a long prompt, so the agent's workers share their cores as they do for steps.
    let _core_claim = cores::claim();
    std::thread::scope(|scope| {
        let (_is_running, has_ended) = sync_channel(0);
        let latest = &latest;
        scope.spawn(move || send_heartbeats(latest, &has_ended));
        calibration::run(&source, passages, &on_progress)
    })
}

/// Returns when the sender of `has_ended` is dropped.
fn send_heartbeats(latest: &Mutex<CalibrationProgress>, has_ended: &Receiver<()>) {
    let mut last_count = LAYER_PROGRESS_COUNTER.load(Relaxed);
    while has_ended.recv_timeout(CALIBRATION_HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let count = LAYER_PROGRESS_COUNTER.load(Relaxed);
        if count != last_count {
            // The lock keeps the reports in order.
            let latest = latest.lock().expect(PROGRESS_LOCK_MESSAGE);
            startup::report(ModelStartupEvent::Calibrating(*latest));
        }
        last_count = count;
    }
}
