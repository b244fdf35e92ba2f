//! The agent's line in `systemctl status`: how many controllers are connected and how many workers
//! are ready. The readiness probe in `containers/izar-container` reads it too.

use std::time::Duration;

use izar_common::controllers::Known;
use izar_common::health::{WorkerReport, WorkerState};
use izar_common::service;
use tokio::sync::watch;

use crate::worker::Workers;

/// The line changes at most this often: workers change with every step.
const GAP: Duration = Duration::from_secs(1);

/// Updates the line until the agent stops.
pub async fn report(mut sessions: watch::Receiver<usize>, controllers: Known, workers: Workers) {
    let (mut changes, mut shown) = (workers.changes(), String::new());
    let mut lists = controllers.changes();
    loop {
        changes.mark_unchanged();
        let line = status_line(
            *sessions.borrow_and_update(),
            controllers.current().len(),
            &workers.report(),
        );
        if line != shown {
            service::status(&line);
            shown = line;
        }
        tokio::time::sleep(GAP).await;
        let changed = tokio::select! {
            changed = sessions.changed() => changed,
            changed = changes.changed() => changed,
            changed = lists.changed() => changed,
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
