//! What an agent reports about its GPUs: their readings, their state, and what that means for the
//! server.
//!
//! The agent decides about a GPU's state, because it is closest and can react fast. Controllers
//! remember what must outlive the agent (`GpuHealthHold`). Counters are those of the driver; values that it
//! does not know are absent.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::id::GpuId;

/// The most GPUs that one server reports. Reports must fit into their frame, and no server has
/// more.
pub const MAX_GPUS_PER_SERVER: usize = 64;

/// The longest reason in bytes, so that 64 GPUs fit into a report.
pub const MAX_GPU_HEALTH_REASON_BYTES: usize = 240;

/// Truncates a reason to the length that a report allows.
pub fn truncate_reason(mut text: String) -> String {
    if text.len() > MAX_GPU_HEALTH_REASON_BYTES {
        let end = (0..=MAX_GPU_HEALTH_REASON_BYTES)
            .rev()
            .find(|end| text.is_char_boundary(*end))
            .unwrap_or(0);
        text.truncate(end);
    }
    text
}

/// A GPU's state.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum GpuState {
    /// It has not been read yet.
    Unknown,
    Healthy,
    /// Something is wrong, so it gets less work.
    Degraded,
    /// It gets no work, and its running answers continue elsewhere.
    Cordoned,
    /// Cordoned, and being reset.
    Resetting,
    /// Cordoned, and its server is being restarted.
    Rebooting,
    /// It is back after a fault, and gets a quarter of the work until it has been healthy for a
    /// while.
    Probation,
    /// Presumably broken: only an operator can release it.
    Quarantined,
}

impl GpuState {
    pub const ALL: [Self; 8] = [
        Self::Unknown,
        Self::Healthy,
        Self::Degraded,
        Self::Cordoned,
        Self::Resetting,
        Self::Rebooting,
        Self::Probation,
        Self::Quarantined,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Cordoned => "cordoned",
            Self::Resetting => "resetting",
            Self::Rebooting => "rebooting",
            Self::Probation => "probation",
            Self::Quarantined => "quarantined",
        }
    }

    /// Percentage of a healthy GPU's work that it should get.
    pub fn work_share_percent(self) -> u8 {
        match self {
            Self::Healthy => 100,
            Self::Degraded => 50,
            Self::Probation => 25,
            Self::Unknown
            | Self::Cordoned
            | Self::Resetting
            | Self::Rebooting
            | Self::Quarantined => 0,
        }
    }
}

impl fmt::Display for GpuState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The repair that a GPU needs.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum RequiredGpuRepair {
    None,
    /// Reset the GPU.
    Reset,
    /// Restart the server.
    Restart,
    /// Replace the GPU.
    Replace,
}

impl fmt::Display for RequiredGpuRepair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::None => "nothing",
            Self::Reset => "reset the GPU",
            Self::Restart => "restart the server",
            Self::Replace => "replace the GPU",
        })
    }
}

/// What happens if a GPU is not healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum UnhealthyGpuPolicy {
    /// It is only reported.
    Observe,
    /// It gets no work, and operators are told how to repair it.
    #[default]
    Advise,
    /// In addition, it is repaired when the leader orders that.
    Act,
}

/// A repair that agents can carry out.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum GpuRepairAction {
    /// Reset each of the GPUs.
    Reset,
    /// Restart their server.
    Restart,
}

impl GpuRepairAction {
    pub const ALL: [Self; 2] = [Self::Reset, Self::Restart];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Reset => "reset",
            Self::Restart => "restart",
        }
    }
}

impl fmt::Display for GpuRepairAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// A repair that an agent must carry out once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuRepairOrder {
    /// Index of the log entry that ordered it. It is unique, and increases with each order.
    pub id: u64,
    pub action: GpuRepairAction,
    pub gpus: Vec<GpuId>,
    /// The agent must not start the repair after this time (Unix milliseconds), when the leader
    /// counts it as failed.
    pub begin_by_ms: u64,
}

/// How a repair ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GpuRepairOutcome {
    /// It was carried out, and its GPUs are healthy.
    Done,
    /// It was not carried out, or did not help.
    Failed,
    /// The process that started it is gone; the readings will show the result.
    Unknown,
    /// It was carried out, but a GPU computes wrongly.
    Wrong,
    /// Its agent did not report the result in time.
    Late,
}

impl GpuRepairOutcome {
    pub const ALL: [Self; 5] = [
        Self::Done,
        Self::Failed,
        Self::Unknown,
        Self::Wrong,
        Self::Late,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
            Self::Wrong => "wrong",
            Self::Late => "late",
        }
    }
}

impl fmt::Display for GpuRepairOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// An agent's report about a repair. It is repeated until the order is withdrawn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuRepairReport {
    pub id: u64,
    pub outcome: GpuRepairOutcome,
    /// What went wrong, for people; empty if nothing did.
    pub reason: String,
}

/// The state and readings of one GPU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GpuStatus {
    pub id: GpuId,
    /// Its number on the server, as in `nvidia-smi`.
    pub index: u32,
    /// Its number in deployments (`cuda:0`); `None` if workers cannot see it.
    pub cuda: Option<u16>,
    pub name: String,
    /// Its address on the PCI bus, such as `0000:3b:00.0`.
    pub bus: String,
    /// The indexes of the GPUs that it reaches through NVLink.
    pub nvlink: Vec<u32>,
    pub state: GpuState,
    /// Why it is in that state. While it is healthy, the settings that should be changed, if any.
    pub reason: String,
    pub repair: RequiredGpuRepair,
    /// Whether the reason is visible in the GPU's readings. The state then ends when the readings
    /// are normal again.
    pub standing: bool,
    /// When it entered this state, Unix milliseconds.
    pub since_ms: u64,
    pub temperature_c: Option<u32>,
    pub memory_used_bytes: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub utilization_percent: Option<u32>,
    pub power_mw: Option<u32>,
    /// Memory errors since the driver was loaded: corrected and uncorrected ones.
    pub corrected_errors: Option<u64>,
    pub uncorrected_errors: Option<u64>,
    pub pcie_replays: Option<u64>,
    /// The action that the driver requests (its field 230): 0 none, 1 a reset, 2 a restart, 3 a
    /// drain, 4 a drain and a reset.
    pub recovery_action: Option<u32>,
    /// The last Xid, and the number of Xids since the agent started.
    pub last_xid: Option<u32>,
    pub xids: u64,
    /// When it last fell off the bus, Unix milliseconds. If it happens twice within a week, the GPU
    /// is quarantined.
    pub fell_ms: Option<u64>,
}

impl GpuStatus {
    /// A GPU of which only the state is known.
    pub fn new(id: GpuId, index: u32, state: GpuState) -> Self {
        Self {
            id,
            index,
            cuda: None,
            name: String::new(),
            bus: String::new(),
            nvlink: Vec::new(),
            state,
            reason: String::new(),
            repair: RequiredGpuRepair::None,
            standing: false,
            since_ms: 0,
            temperature_c: None,
            memory_used_bytes: None,
            memory_bytes: None,
            utilization_percent: None,
            power_mw: None,
            corrected_errors: None,
            uncorrected_errors: None,
            pcie_replays: None,
            recovery_action: None,
            last_xid: None,
            xids: 0,
            fell_ms: None,
        }
    }
}

/// The health of all GPUs of a server.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServerGpuHealth {
    pub mode: UnhealthyGpuPolicy,
    /// Why the server as a whole is faulty; empty if it is not.
    pub fault: String,
    /// Identifies the server's current boot. If a GPU was cordoned during an earlier boot, it has been reset since.
    pub boot: String,
    pub driver: String,
    pub gpus: Vec<GpuStatus>,
    /// The result of the last ordered repair, reported until the order is withdrawn.
    pub last_repair: Option<GpuRepairReport>,
}

impl ServerGpuHealth {
    /// Why the server must get no work at all; `None` if it may.
    pub fn blocking_fault(&self) -> Option<&str> {
        (self.mode != UnhealthyGpuPolicy::Observe && !self.fault.is_empty())
            .then_some(self.fault.as_str())
    }

    /// The GPU with this number in deployments.
    pub fn by_cuda_index(&self, number: u16) -> Option<&GpuStatus> {
        self.gpus.iter().find(|gpu| gpu.cuda == Some(number))
    }

    /// Whether NVLink connects each of these GPUs with all the others.
    pub fn are_fully_linked(&self, gpus: std::ops::Range<u16>) -> bool {
        let reaches = |a, b| {
            let pair = self.by_cuda_index(a).zip(self.by_cuda_index(b));
            a == b || pair.is_some_and(|(a, b)| a.nvlink.contains(&b.index))
        };
        gpus.clone().all(|a| gpus.clone().all(|b| reaches(a, b)))
    }
}

/// A restriction on a GPU that controllers remember and include in each assignment, so that it
/// outlives the agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GpuHealthHold {
    pub gpu: GpuId,
    /// Whether only an operator can lift it. Otherwise, a restart of the server also does.
    pub quarantined: bool,
    pub reason: String,
    /// The repair that the GPU needs.
    pub repair: RequiredGpuRepair,
    /// Whether normal readings also lift it.
    pub standing: bool,
    /// The server's start during which it began.
    pub boot: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_usable_gpus_get_work() {
        let used: Vec<GpuState> = GpuState::ALL
            .into_iter()
            .filter(|state| state.work_share_percent() > 0)
            .collect();
        assert_eq!(
            used,
            [GpuState::Healthy, GpuState::Degraded, GpuState::Probation]
        );
    }

    #[test]
    fn in_observe_mode_nothing_is_blocked() {
        let mut health = ServerGpuHealth {
            fault: "2 GPUs of 4".into(),
            ..ServerGpuHealth::default()
        };
        assert_eq!(health.blocking_fault(), Some("2 GPUs of 4"));
        health.mode = UnhealthyGpuPolicy::Observe;
        assert_eq!(health.blocking_fault(), None);
    }

    #[test]
    fn a_long_reason_is_truncated_between_characters() {
        let cut = truncate_reason("ä".repeat(MAX_GPU_HEALTH_REASON_BYTES));
        assert!(
            cut.len() <= MAX_GPU_HEALTH_REASON_BYTES && cut.chars().all(|c| c == 'ä'),
            "{cut}"
        );
        assert_eq!(truncate_reason("short".into()), "short");
    }
}
