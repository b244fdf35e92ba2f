//! The agent's line in `systemctl status`: how many controllers are connected and how many workers
//! are ready. The readiness probe in `containers/izar-container` reads it too.

use std::time::Duration;

use izar_common::controllers::KnownControllers;
use izar_common::health::{WorkerReport, WorkerState};
use izar_common::service;
use tokio::sync::watch;

use crate::worker::WorkerSupervisor;

/// The line changes at most this often: workers change with every step.
const MIN_SYSTEMD_STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Updates the line until the agent stops.
pub async fn update_status_line(
    mut sessions: watch::Receiver<usize>,
    controllers: KnownControllers,
    workers: WorkerSupervisor,
) {
    let mut changes = workers.changes();
    let mut last_line = String::new();
    let mut controller_changes = controllers.subscribe();
    loop {
        changes.mark_unchanged();
        let line = status_line(
            *sessions.borrow_and_update(),
            controllers.current_addresses().len(),
            &workers.reports(),
        );
        if line != last_line {
            service::set_status(&line);
            last_line = line;
        }
        tokio::time::sleep(MIN_SYSTEMD_STATUS_INTERVAL).await;
        let changed = tokio::select! {
            changed = sessions.changed() => changed,
            changed = changes.changed() => changed,
            changed = controller_changes.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

fn status_line(sessions: usize, controllers: usize, workers: &[WorkerReport]) -> String {
    let ready = workers
        .iter()
        .filter(|worker| worker.state == WorkerState::Ready)
        .count();
    format!(
        "{sessions} of {controllers} controllers connected; {ready} of {} workers ready",
        workers.len()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_counts_controllers_and_ready_workers() {
        assert_eq!(
            status_line(2, 3, &[]),
            "2 of 3 controllers connected; 0 of 0 workers ready"
        );
    }
}
