//! All thresholds for evaluating the health of GPUs, in one table.
//!
//! The values come from NVIDIA and from operators of large fleets. An agent's configuration (`[gpu.limits]`) can change
//! what degrades a GPU and how long it is then watched. What cordons a GPU is fixed here. All counts start when the
//! agent starts, so earlier errors are ignored.

use schemars::JsonSchema;
use serde::Deserialize;

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
pub const DAY_MS: u64 = 24 * HOUR_MS;

/// `count` events within `window_ms` are too many.
#[derive(Debug, Clone, Copy)]
pub struct GpuErrorRateThreshold {
    pub count: u64,
    pub window_ms: u64,
}

/// The configurable limits, `[gpu.limits]`. [`Limits::check`] has the range of each field.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct GpuHealthLimits {
    /// Corrected (single-bit) errors of the memory within an hour. Default: 10.
    pub corrected_per_hour: u64,
    /// Replays on the PCI bus within a minute. Default: 9, more than eight.
    pub pcie_replays_per_minute: u64,
    /// Checksum errors on NVLink within 10 s. Default: 1000, which is 100 per second for longer
    /// than a single burst.
    pub nvlink_errors_per_10_s: u64,
    /// How often the hardware started to throttle within 10 minutes. Default: 6.
    pub slowdowns_per_10_minutes: u64,
    /// How many of the last 10 minutes the hardware was throttled. Needed because a slowdown that
    /// never ends also starts only once. Default: 6; at most 9.
    pub slow_minutes_of_10: u64,
    /// Xids caused by programs, within an hour. If there are more, the programs are probably not
    /// the cause. Default: 3.
    pub program_errors_per_hour: u64,
    /// Xid 92, a high rate of corrected errors, within a day. Default: 2.
    pub many_corrected_per_day: u64,
    /// A GPU at least this hot, for this long, is too hot. Default: 85 °C for 5 minutes.
    pub hot_celsius: u32,
    /// Minutes at `hot_celsius` until a GPU is too hot. Default: 5.
    pub hot_minutes: u64,
    /// How long a GPU stays degraded after the last fault. Default: 15.
    pub degraded_minutes: u64,
    /// How long a GPU must be healthy after a cordon before it gets its full share of the work.
    /// Default: 30.
    pub probation_minutes: u64,
}

impl Default for GpuHealthLimits {
    fn default() -> Self {
        Self {
            corrected_per_hour: 10,
            pcie_replays_per_minute: 9,
            nvlink_errors_per_10_s: 1_000,
            slowdowns_per_10_minutes: 6,
            slow_minutes_of_10: 6,
            program_errors_per_hour: 3,
            many_corrected_per_day: 2,
            hot_celsius: 85,
            hot_minutes: 5,
            degraded_minutes: 15,
            probation_minutes: 30,
        }
    }
}

impl GpuHealthLimits {
    /// Fails with the first limit that is out of its range. 0 would always be reached, and very
    /// high values never.
    pub fn check(&self) -> Result<(), String> {
        const MAX_CONFIGURABLE_GPU_ERROR_COUNT: u64 = 1_000_000;
        let ranges = [
            (
                "corrected_per_hour",
                self.corrected_per_hour,
                1..=MAX_CONFIGURABLE_GPU_ERROR_COUNT,
            ),
            (
                "pcie_replays_per_minute",
                self.pcie_replays_per_minute,
                1..=MAX_CONFIGURABLE_GPU_ERROR_COUNT,
            ),
            (
                "nvlink_errors_per_10_s",
                self.nvlink_errors_per_10_s,
                1..=MAX_CONFIGURABLE_GPU_ERROR_COUNT,
            ),
            (
                "slowdowns_per_10_minutes",
                self.slowdowns_per_10_minutes,
                1..=MAX_CONFIGURABLE_GPU_ERROR_COUNT,
            ),
            ("slow_minutes_of_10", self.slow_minutes_of_10, 1..=9),
            (
                "program_errors_per_hour",
                self.program_errors_per_hour,
                1..=MAX_CONFIGURABLE_GPU_ERROR_COUNT,
            ),
            (
                "many_corrected_per_day",
                self.many_corrected_per_day,
                1..=MAX_CONFIGURABLE_GPU_ERROR_COUNT,
            ),
            ("hot_celsius", u64::from(self.hot_celsius), 40..=120),
            ("hot_minutes", self.hot_minutes, 1..=60),
            ("degraded_minutes", self.degraded_minutes, 1..=24 * 60),
            ("probation_minutes", self.probation_minutes, 1..=24 * 60),
        ];
        let Some((name, value, range)) = ranges
            .into_iter()
            .find(|(_, value, range)| !range.contains(value))
        else {
            return Ok(());
        };
        Err(format!(
            "{name}: {value} is not between {} and {}",
            range.start(),
            range.end()
        ))
    }

    pub(super) fn corrected_errors(&self) -> GpuErrorRateThreshold {
        GpuErrorRateThreshold {
            count: self.corrected_per_hour,
            window_ms: HOUR_MS,
        }
    }
    pub(super) fn pcie_replays(&self) -> GpuErrorRateThreshold {
        GpuErrorRateThreshold {
            count: self.pcie_replays_per_minute,
            window_ms: MINUTE_MS,
        }
    }
    pub(super) fn nvlink_errors(&self) -> GpuErrorRateThreshold {
        GpuErrorRateThreshold {
            count: self.nvlink_errors_per_10_s,
            window_ms: 10 * SECOND_MS,
        }
    }
    pub(super) fn slowdowns(&self) -> GpuErrorRateThreshold {
        GpuErrorRateThreshold {
            count: self.slowdowns_per_10_minutes,
            window_ms: 10 * MINUTE_MS,
        }
    }
    /// The time spent throttled. Its `count` is in milliseconds.
    pub(super) fn throttled_time(&self) -> GpuErrorRateThreshold {
        GpuErrorRateThreshold {
            count: self.slow_minutes_of_10 * MINUTE_MS,
            window_ms: 10 * MINUTE_MS,
        }
    }
    pub(super) fn program_errors(&self) -> GpuErrorRateThreshold {
        GpuErrorRateThreshold {
            count: self.program_errors_per_hour,
            window_ms: HOUR_MS,
        }
    }
    pub(super) fn high_sbe_rate_xids(&self) -> GpuErrorRateThreshold {
        GpuErrorRateThreshold {
            count: self.many_corrected_per_day,
            window_ms: DAY_MS,
        }
    }
    pub(super) fn hot_ms(&self) -> u64 {
        self.hot_minutes * MINUTE_MS
    }
    pub(super) fn degraded_ms(&self) -> u64 {
        self.degraded_minutes * MINUTE_MS
    }
    pub(super) fn probation_ms(&self) -> u64 {
        self.probation_minutes * MINUTE_MS
    }
}

/// A reset clears an NVLink error (Xid 74). If the error comes back after a reset, within this
/// time, the hardware is broken.
pub const NVLINK_RECURRENCE_WINDOW_MS: u64 = DAY_MS;

/// A fault that shows in readings counts as repaired after this many readings without it.
pub const REQUIRED_CLEAN_READINGS: u32 = 3;

/// The driver reports Xid 45 when it cleans up after another Xid. It counts by itself only if there
/// is no other within this time.
pub const XID_CLEANUP_WINDOW_MS: u64 = 5 * SECOND_MS;

/// NVML and the kernel's log both report each Xid, and the log may have a line for each link or
/// processor. The same Xid within this time is one incident. The log may lag by a second or two,
/// while a failed worker needs longer than this to start and fail again. The time runs from the
/// first report, so an error that never stops counts again and again.
pub const XID_INCIDENT_WINDOW_MS: u64 = 5 * SECOND_MS;

/// Applies to each GPU. So many different Xids never come within seconds, so the oldest incident may be forgotten.
pub const MAX_XID_INCIDENTS: usize = 64;

/// If a call to NVML takes this long, the server counts as faulty.
pub const NVML_CALL_TIMEOUT_MS: u64 = 10 * SECOND_MS;

/// Time between two readings, and the shortest time after an event. Errors can come by the hundred,
/// and each reading queries every GPU.
pub const GPU_READ_INTERVAL_MS: u64 = SECOND_MS;
pub const MIN_GPU_READ_INTERVAL_MS: u64 = 100;
