//! Reports who leads the cluster: as the status line for systemd, and as an error in the log when
//! there has been no leader for a while.
//!
//! An election takes only a moment and is not worth a message. But without a leader, the site
//! refuses changes, so the log gets one message when that lasts, and another when it is over.

use std::time::Duration;

use izar_common::{events, service};
use izar_consensus::raft::Leadership;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// An election takes less than a second, and the restart of a controller a few seconds.
const PATIENCE: Duration = Duration::from_secs(10);

/// Reports changes until the Raft driver ends.
pub async fn report(mut leadership: watch::Receiver<Leadership>) {
    let (mut since, mut reported) = (None, false);
    loop {
        let now = leadership.borrow_and_update().clone();
        service::status(&in_words(&now, reported));
        if now.leader.is_some() {
            if reported {
                log::info!(term = now.term; "the cluster has a leader again");
            }
            (since, reported) = (None, false);
        } else {
            since.get_or_insert_with(Instant::now);
        }
        let alarm = since.filter(|_| !reported).map(|since| since + PATIENCE);
        tokio::select! {
            changed = leadership.changed() => if changed.is_err() { return },
            () = sleep_until(alarm.unwrap_or_else(Instant::now)), if alarm.is_some() => {
                reported = true;
                log::error!(message_id = events::NO_QUORUM, seconds = PATIENCE.as_secs(); "no leader; the cluster cannot commit changes");
            }
        }
    }
}

fn in_words(now: &Leadership, no_quorum: bool) -> String {
    match &now.leader {
        Some(_) if now.here => format!("leader (term {})", now.term),
        Some(leader) => format!("following {leader} (term {})", now.term),
        None if no_quorum => "no quorum: a majority of the controllers is unreachable".to_owned(),
        None => "waiting for a leader".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_line_names_the_leader() {
        let mut lead = Leadership {
            leader: Some("c1".parse().unwrap()),
            term: 4,
            here: true,
            leaderless_since: None,
        };
        assert_eq!(in_words(&lead, false), "leader (term 4)");
        lead.here = false;
        assert_eq!(in_words(&lead, false), "following c1 (term 4)");
        lead.leader = None;
        assert_eq!(in_words(&lead, false), "waiting for a leader");
        assert!(in_words(&lead, true).starts_with("no quorum"));
    }
}
