//! `[raft]`: how fast a leader is replaced, and how much of the log is kept.

use anyhow::{bail, ensure};
use schemars::JsonSchema;
use serde::Deserialize;

/// Bytes of log entries that are kept for a disconnected member, unless the configuration sets another limit.
pub const DEFAULT_RAFT_LOG_RETENTION_BYTES: u64 = 1 << 30;

/// Timing and log size of Raft.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RaftSettings {
    /// Length of a tick in milliseconds. Default 20, from 5 to 1000.
    pub tick_ms: u64,
    /// Ticks without a heartbeat until an election starts, plus about an eighth of that for each member
    /// with a lower id. After a late heartbeat it is 2.5 times as long, and after failed elections up to
    /// 20 times, for 3000 ticks.
    /// Default 25, at least 3 x `heartbeat_ticks`.
    pub election_ticks: usize,
    /// Ticks between heartbeats. Default 2.
    pub heartbeat_ticks: usize,
    /// Size of the log in MiB. A controller that was disconnected for longer than the log reaches
    /// back takes the whole state from another one. Default 1024, at least 1.
    pub log_mib: u64,
}

impl Default for RaftSettings {
    fn default() -> Self {
        Self {
            tick_ms: 20,
            election_ticks: 25,
            heartbeat_ticks: 2,
            log_mib: DEFAULT_RAFT_LOG_RETENTION_BYTES >> 20,
        }
    }
}

impl RaftSettings {
    pub(crate) fn check_ranges(&self) -> anyhow::Result<()> {
        ensure!(
            (5..=1000).contains(&self.tick_ms),
            "raft.tick_ms: {} is not in 5..=1000",
            self.tick_ms
        );
        ensure!(
            (1..=1 << 20).contains(&self.log_mib),
            "raft.log_mib: {} is not in 1..=1048576",
            self.log_mib
        );
        Ok(())
    }

    pub(crate) fn check_election(&self) -> anyhow::Result<()> {
        if self.heartbeat_ticks == 0 || self.election_ticks < 3 * self.heartbeat_ticks {
            bail!(
                "raft.election_ticks: {} is less than 3 x heartbeat_ticks ({})",
                self.election_ticks,
                self.heartbeat_ticks
            );
        }
        Ok(())
    }
}
