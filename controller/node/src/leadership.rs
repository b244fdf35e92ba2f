//! Reports who leads the cluster: as the status line for systemd, and as an error in the log when
//! there has been no leader for a while.
//!
//! An election takes only a moment and is not worth a message. But without a leader, the site
//! refuses changes, so the log gets one message when that lasts, and another when it is over.

use std::time::Duration;

use izar_common::{events, service};
use izar_consensus::raft::LeadershipStatus;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// An election takes less than a second, and the restart of a controller a few seconds.
const LOG_NO_LEADER_ERROR_AFTER: Duration = Duration::from_secs(10);

/// Reports changes until Raft stops.
pub async fn report_changes(mut leadership: watch::Receiver<LeadershipStatus>) {
    let mut leaderless_since = None;
    let mut has_logged_error = false;
    loop {
        let status = leadership.borrow_and_update().clone();
        service::set_status(&status_line(&status, has_logged_error));
        if status.leader.is_some() {
            if has_logged_error {
                log::info!(term = status.term; "the cluster has a leader again");
            }
            leaderless_since = None;
            has_logged_error = false;
        } else {
            leaderless_since.get_or_insert_with(Instant::now);
        }
        let error_at = leaderless_since
            .filter(|_| !has_logged_error)
            .map(|leaderless_since| leaderless_since + LOG_NO_LEADER_ERROR_AFTER);
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            () = sleep_until(error_at.unwrap_or_else(Instant::now)), if error_at.is_some() => {
                has_logged_error = true;
                log::error!(message_id = events::NO_QUORUM, seconds = LOG_NO_LEADER_ERROR_AFTER.as_secs(); "no leader; the cluster cannot commit changes");
            }
        }
    }
}

fn status_line(status: &LeadershipStatus, no_quorum: bool) -> String {
    match &status.leader {
        Some(_) if status.is_leader => format!("leader (term {})", status.term),
        Some(leader) => format!("following {leader} (term {})", status.term),
        None if no_quorum => "no quorum: a majority of the controllers is unreachable".to_owned(),
        None => "waiting for a leader".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_line_names_the_leader() {
        let mut lead = LeadershipStatus {
            leader: Some("c1".parse().unwrap()),
            term: 4,
            is_leader: true,
            leaderless_since: None,
        };
        assert_eq!(status_line(&lead, false), "leader (term 4)");
        lead.is_leader = false;
        assert_eq!(status_line(&lead, false), "following c1 (term 4)");
        lead.leader = None;
        assert_eq!(status_line(&lead, false), "waiting for a leader");
        assert!(status_line(&lead, true).starts_with("no quorum"));
    }
}
