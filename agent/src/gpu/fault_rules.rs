//! Finds out what is wrong with a GPU, from a series of readings and from Xids. Pure.
//!
//! A finding says whether the GPU may still be used and what would repair it. `state_machine` derives the GPU's state
//! from it.

use std::collections::VecDeque;

use izar_common::health::gpu::RequiredGpuRepair;
use izar_common::health::gpu_settings::GpuSettingWarning;

use super::counters::{GpuCounterBaseline, SlidingWindowCounter};
use super::limits::{self, GpuHealthLimits};
use super::xid::{self, XidCategory};

/// `NVML_NVLINK_MAX_LINKS` in NVIDIA's header.
pub const MAX_NVLINKS_PER_GPU: usize = 18;

/// One reading of one GPU. Values that the driver does not know are `None`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct GpuReading {
    /// The GPU has fallen off the bus or cannot be reached.
    pub lost: bool,
    /// The driver refuses it until it is reset.
    pub reset_required: bool,
    pub temperature_c: Option<u32>,
    pub memory_used_bytes: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub utilization_percent: Option<u32>,
    pub power_mw: Option<u32>,
    pub corrected_errors: Option<u64>,
    pub uncorrected_errors: Option<u64>,
    pub pcie_replays: Option<u64>,
    /// The checksum errors of each active link.
    pub nvlink_crc_errors: [Option<u64>; MAX_NVLINKS_PER_GPU],
    /// The hardware is throttling itself.
    pub is_throttled: Option<bool>,
    pub remap_pending: Option<bool>,
    pub remap_failed: Option<bool>,
    /// The recovery action that the driver asks for; see `GpuStatus::recovery_action`.
    pub recovery_action: Option<u32>,
    pub ecc_enabled: Option<bool>,
    pub persistence_mode: Option<bool>,
    /// A process that uses the GPU but does not belong to this agent.
    pub foreign_pid: Option<u32>,
}

impl GpuReading {
    /// Whether the driver returned no value and no error.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The settings that an operator should change. They are no findings, because the GPU works at full speed.
    pub fn setting_warnings(&self) -> impl Iterator<Item = GpuSettingWarning> {
        let settings = [
            (self.ecc_enabled, GpuSettingWarning::EccOff),
            (self.persistence_mode, GpuSettingWarning::PersistenceModeOff),
        ];
        settings
            .into_iter()
            .filter_map(|(is_on, warning)| (is_on == Some(false)).then_some(warning))
    }
}

/// Something wrong with a GPU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GpuHealthFinding {
    /// The GPU works, but not as it should.
    SoftFault(String),
    /// The GPU must not be used. `is_observable` means that later readings will show whether the fault is still there.
    HardFault {
        reason: String,
        repair: RequiredGpuRepair,
        is_observable: bool,
    },
    /// The GPU is broken.
    Broken(String),
    /// An operator should know, but nothing else follows.
    Notice(String),
}

fn hard_fault(reason: impl Into<String>, repair: RequiredGpuRepair) -> GpuHealthFinding {
    GpuHealthFinding::HardFault {
        reason: reason.into(),
        repair,
        is_observable: false,
    }
}

fn observable_fault(reason: impl Into<String>, repair: RequiredGpuRepair) -> GpuHealthFinding {
    GpuHealthFinding::HardFault {
        reason: reason.into(),
        repair,
        is_observable: true,
    }
}

/// What earlier readings and Xids of a GPU have shown.
#[derive(Debug)]
pub struct GpuFaultHistory {
    limits: GpuHealthLimits,
    corrected_errors: GpuCounterBaseline,
    uncorrected_errors: GpuCounterBaseline,
    pcie_replays: GpuCounterBaseline,
    /// One for each link, because a sum would jump by all the old errors of a link that becomes active again.
    nvlink_errors: [GpuCounterBaseline; MAX_NVLINKS_PER_GPU],
    recent_corrected_errors: SlidingWindowCounter,
    recent_pcie_replays: SlidingWindowCounter,
    recent_nvlink_errors: SlidingWindowCounter,
    recent_slowdowns: SlidingWindowCounter,
    recent_program_errors: SlidingWindowCounter,
    recent_high_sbe_xids: SlidingWindowCounter,
    recent_throttled_ms: SlidingWindowCounter,
    is_throttled: bool,
    /// The driver's last values. A reading without them does not clear them.
    recovery_action: Option<u32>,
    remap_failed: Option<bool>,
    /// The time of the last reading.
    last_reading_ms: Option<u64>,
    hot_since_ms: Option<u64>,
    /// The Xids of the last seconds, each code once, oldest first.
    incidents: VecDeque<XidIncident>,
    /// When NVLink last failed, and whether the GPU has been repaired since.
    last_nvlink_error_ms: Option<u64>,
    was_repaired: bool,
    /// When an Xid 45 came that may just be the cleanup after another Xid.
    pending_cleanup_ms: Option<u64>,
}

/// One Xid, however often it was reported: NVML and the kernel's log both report it, and the driver
/// logs some Xids once for each link or processor of the GPU.
#[derive(Debug, Clone, Copy)]
struct XidIncident {
    code: u32,
    first_ms: u64,
    last_ms: u64,
}

impl GpuFaultHistory {
    pub fn new(limits: GpuHealthLimits) -> Self {
        Self {
            corrected_errors: GpuCounterBaseline::default(),
            uncorrected_errors: GpuCounterBaseline::default(),
            pcie_replays: GpuCounterBaseline::default(),
            nvlink_errors: std::array::from_fn(|_| GpuCounterBaseline::default()),
            recent_corrected_errors: SlidingWindowCounter::new(limits.corrected_errors()),
            recent_pcie_replays: SlidingWindowCounter::new(limits.pcie_replays()),
            recent_nvlink_errors: SlidingWindowCounter::new(limits.nvlink_errors()),
            recent_slowdowns: SlidingWindowCounter::new(limits.slowdowns()),
            recent_program_errors: SlidingWindowCounter::new(limits.program_errors()),
            recent_high_sbe_xids: SlidingWindowCounter::new(limits.high_sbe_rate_xids()),
            recent_throttled_ms: SlidingWindowCounter::new(limits.throttled_time()),
            is_throttled: false,
            recovery_action: None,
            remap_failed: None,
            last_reading_ms: None,
            hot_since_ms: None,
            incidents: VecDeque::new(),
            last_nvlink_error_ms: None,
            was_repaired: false,
            pending_cleanup_ms: None,
            limits,
        }
    }

    /// The limits in use.
    pub fn limits(&self) -> &GpuHealthLimits {
        &self.limits
    }

    /// Evaluates a reading, together with the earlier ones.
    pub fn evaluate_reading(&mut self, reading: &GpuReading, now_ms: u64) -> Vec<GpuHealthFinding> {
        let mut findings = Vec::new();
        self.check_hard_faults(reading, now_ms, &mut findings);
        self.check_soft_faults(reading, now_ms, &mut findings);
        if self
            .pending_cleanup_ms
            .is_some_and(|at| now_ms.saturating_sub(at) >= limits::XID_CLEANUP_WINDOW_MS)
        {
            // No other Xid came: a program was killed while it computed.
            self.pending_cleanup_ms = None;
            self.recent_program_errors.add(now_ms, 1);
        }
        if let Some(count) = self.recent_program_errors.total_at_threshold(now_ms) {
            findings.push(GpuHealthFinding::SoftFault(format!(
                "{count} program errors within an hour"
            )));
        }
        if self
            .recent_high_sbe_xids
            .total_at_threshold(now_ms)
            .is_some()
        {
            findings.push(GpuHealthFinding::SoftFault(
                "a high rate of corrected errors (Xid 92) twice within a day".into(),
            ));
        }
        findings
    }

    fn check_hard_faults(
        &mut self,
        reading: &GpuReading,
        now_ms: u64,
        findings: &mut Vec<GpuHealthFinding>,
    ) {
        if reading.lost {
            findings.push(observable_fault(
                "it cannot be reached",
                RequiredGpuRepair::Restart,
            ));
        }
        if reading.reset_required {
            findings.push(observable_fault(
                "the driver refuses it until it is reset",
                RequiredGpuRepair::Reset,
            ));
        }
        self.recovery_action = reading.recovery_action.or(self.recovery_action);
        self.remap_failed = reading.remap_failed.or(self.remap_failed);
        match self.recovery_action {
            None | Some(0) => {}
            Some(2) => findings.push(observable_fault(
                "the driver asks for a restart of the server",
                RequiredGpuRepair::Restart,
            )),
            Some(action @ (1 | 3 | 4)) => {
                findings.push(observable_fault(
                    format!("the driver asks for a reset (recovery action {action})"),
                    RequiredGpuRepair::Reset,
                ));
            }
            Some(other) => {
                findings.push(observable_fault(
                    format!("the driver asks for recovery action {other}"),
                    RequiredGpuRepair::Restart,
                ));
            }
        }
        if self.remap_failed == Some(true) {
            findings.push(observable_fault(
                "its memory has no spare rows left for a bad one",
                RequiredGpuRepair::Replace,
            ));
        }
        let uncorrected = self.uncorrected_errors.advance(reading.uncorrected_errors);
        if uncorrected > 0 {
            let reason = format!("{uncorrected} uncorrected memory errors");
            findings.push(if self.is_contained(now_ms) {
                GpuHealthFinding::SoftFault(format!("{reason}, which were contained (Xid 94)"))
            } else {
                hard_fault(reason, RequiredGpuRepair::Reset)
            });
        }
    }

    fn check_soft_faults(
        &mut self,
        reading: &GpuReading,
        now_ms: u64,
        findings: &mut Vec<GpuHealthFinding>,
    ) {
        let mut soft = |reason: String| findings.push(GpuHealthFinding::SoftFault(reason));
        if reading.remap_pending == Some(true) {
            soft("a bad row of its memory waits for a reset; reset it within a day".into());
        }
        self.recent_corrected_errors.add(
            now_ms,
            self.corrected_errors.advance(reading.corrected_errors),
        );
        if let Some(count) = self.recent_corrected_errors.total_at_threshold(now_ms) {
            soft(format!("{count} corrected memory errors within an hour"));
        }
        self.recent_pcie_replays
            .add(now_ms, self.pcie_replays.advance(reading.pcie_replays));
        if let Some(count) = self.recent_pcie_replays.total_at_threshold(now_ms) {
            soft(format!("{count} replays on the PCI bus within a minute"));
        }
        let new_nvlink_errors = self
            .nvlink_errors
            .iter_mut()
            .zip(reading.nvlink_crc_errors)
            .map(|(baseline, errors)| baseline.advance(errors))
            .fold(0_u64, u64::saturating_add);
        self.recent_nvlink_errors.add(now_ms, new_nvlink_errors);
        if let Some(count) = self.recent_nvlink_errors.total_at_threshold(now_ms) {
            soft(format!("{count} checksum errors on NVLink within 10 s"));
        }
        // A reading without this value does not end a slowdown.
        let is_throttled = reading.is_throttled.unwrap_or(self.is_throttled);
        let before_ms = self
            .last_reading_ms
            .replace(now_ms)
            .filter(|_| is_throttled && self.is_throttled);
        // If a reading took very long, it is unknown what happened in between.
        let throttled_ms = before_ms.map_or(0, |before| {
            now_ms
                .saturating_sub(before)
                .min(limits::NVML_CALL_TIMEOUT_MS)
        });
        self.recent_throttled_ms.add(now_ms, throttled_ms);
        self.recent_slowdowns
            .add(now_ms, u64::from(is_throttled && !self.is_throttled));
        self.is_throttled = is_throttled;
        if let Some(count) = self.recent_slowdowns.total_at_threshold(now_ms) {
            soft(format!(
                "its hardware throttled itself {count} times within 10 minutes"
            ));
        } else if let Some(throttled_ms) = self.recent_throttled_ms.total_at_threshold(now_ms) {
            soft(format!(
                "its hardware throttled itself for {} of 10 minutes",
                throttled_ms / 60_000
            ));
        }
        self.hot_since_ms = match reading.temperature_c {
            Some(celsius) if celsius >= self.limits.hot_celsius => {
                self.hot_since_ms.or(Some(now_ms))
            }
            // A reading without a temperature does not mean that the GPU has cooled down.
            None => self.hot_since_ms,
            Some(_) => None,
        };
        if self
            .hot_since_ms
            .is_some_and(|since| now_ms.saturating_sub(since) >= self.limits.hot_ms())
        {
            soft(format!(
                "at least {} °C for {} minutes",
                self.limits.hot_celsius, self.limits.hot_minutes
            ));
        }
        if let Some(pid) = reading.foreign_pid {
            soft(format!("process {pid} uses it but does not belong to Izar"));
        }
    }

    /// Records that the GPU was reset or released, so that old incidents no longer count.
    pub fn record_repair(&mut self) {
        self.incidents.clear();
        self.recovery_action = None;
        self.remap_failed = None;
        self.was_repaired = true;
    }

    /// Returns whether the driver has just reported that a memory error affected only one program,
    /// which it has ended, and nothing worse.
    fn is_contained(&self, now_ms: u64) -> bool {
        let is_recent = |incident: &&XidIncident| {
            now_ms.saturating_sub(incident.last_ms) < limits::XID_CLEANUP_WINDOW_MS
        };
        let mut contained = false;
        for incident in self.incidents.iter().filter(is_recent) {
            match incident.code {
                xid::XID_CONTAINED_ECC => contained = true,
                xid::XID_DOUBLE_BIT_ECC | xid::XID_UNCONTAINED_ECC => return false,
                _ => {}
            }
        }
        contained
    }

    /// Evaluates an Xid. Returns `None` if it belongs to a known incident.
    pub fn evaluate_xid(&mut self, code: u32, now_ms: u64) -> Option<Vec<GpuHealthFinding>> {
        if !self.record_incident(code, now_ms) {
            return None;
        }
        let is_not_cleanup = |incident: &&XidIncident| incident.code != xid::XID_PREEMPTIVE_CLEANUP;
        let follows_other_xid = self
            .incidents
            .iter()
            .filter(is_not_cleanup)
            .any(|other| now_ms.saturating_sub(other.last_ms) < limits::XID_CLEANUP_WINDOW_MS);
        if code != xid::XID_PREEMPTIVE_CLEANUP {
            self.pending_cleanup_ms = None;
        }
        Some(match xid::category(code) {
            XidCategory::Application => self.record_program_error(now_ms),
            XidCategory::NeedsReset => {
                vec![hard_fault(format!("Xid {code}"), RequiredGpuRepair::Reset)]
            }
            XidCategory::NeedsReboot => vec![hard_fault(
                format!("Xid {code}: it fell off the bus"),
                RequiredGpuRepair::Restart,
            )],
            XidCategory::Hardware => vec![GpuHealthFinding::Broken(format!("Xid {code}"))],
            XidCategory::Software => vec![GpuHealthFinding::Notice(format!(
                "Xid {code}: the driver's own error"
            ))],
            XidCategory::Unknown => {
                vec![GpuHealthFinding::Notice(format!("Xid {code} is unknown"))]
            }
            XidCategory::RecordOnly => {
                if code == xid::XID_HIGH_SBE_RATE {
                    self.recent_high_sbe_xids.add(now_ms, 1);
                }
                Vec::new()
            }
            XidCategory::ContextDependent => match code {
                xid::XID_DOUBLE_BIT_ECC => vec![hard_fault(
                    "Xid 48: an uncorrected memory error",
                    RequiredGpuRepair::Reset,
                )],
                xid::XID_NVLINK_ERROR => {
                    let before_ms = self.last_nvlink_error_ms.replace(now_ms);
                    let is_recent = before_ms.is_some_and(|at| {
                        now_ms.saturating_sub(at) < limits::NVLINK_RECURRENCE_WINDOW_MS
                    });
                    if is_recent && std::mem::take(&mut self.was_repaired) {
                        vec![GpuHealthFinding::Broken(
                            "Xid 74: an NVLink error again, within a day of a reset".into(),
                        )]
                    } else {
                        self.was_repaired = false;
                        vec![hard_fault(
                            "Xid 74: an NVLink error",
                            RequiredGpuRepair::Reset,
                        )]
                    }
                }
                xid::XID_PREEMPTIVE_CLEANUP => {
                    self.pending_cleanup_ms = (!follows_other_xid).then_some(now_ms);
                    Vec::new()
                }
                // Xid 154: the recovery action has changed. The next reading shows the new one.
                _ => Vec::new(),
            },
        })
    }

    /// Records an Xid and returns whether it starts a new incident.
    fn record_incident(&mut self, code: u32, now_ms: u64) -> bool {
        let is_ongoing = |incident: &XidIncident| {
            now_ms.saturating_sub(incident.first_ms) < limits::XID_INCIDENT_WINDOW_MS
        };
        self.incidents.retain(|old| {
            is_ongoing(old) || now_ms.saturating_sub(old.last_ms) < limits::XID_CLEANUP_WINDOW_MS
        });
        match self
            .incidents
            .iter_mut()
            .find(|incident| incident.code == code)
        {
            Some(incident) if is_ongoing(incident) => {
                incident.last_ms = now_ms;
                false
            }
            Some(incident) => {
                *incident = XidIncident {
                    code,
                    first_ms: now_ms,
                    last_ms: now_ms,
                };
                true
            }
            None => {
                if self.incidents.len() == limits::MAX_XID_INCIDENTS {
                    self.incidents.pop_front();
                }
                self.incidents.push_back(XidIncident {
                    code,
                    first_ms: now_ms,
                    last_ms: now_ms,
                });
                true
            }
        }
    }

    fn record_program_error(&mut self, now_ms: u64) -> Vec<GpuHealthFinding> {
        self.recent_program_errors.add(now_ms, 1);
        let count = self.recent_program_errors.total_at_threshold(now_ms);
        count
            .map(|count| {
                GpuHealthFinding::SoftFault(format!("{count} program errors within an hour"))
            })
            .into_iter()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Default for GpuFaultHistory {
        fn default() -> Self {
            Self::new(GpuHealthLimits::default())
        }
    }

    /// Takes a reading every second, for `seconds` seconds from `from`. Returns the findings of the
    /// last one.
    fn readings(
        history: &mut GpuFaultHistory,
        from: u64,
        seconds: u64,
        at: impl Fn(u64) -> GpuReading,
    ) -> Vec<GpuHealthFinding> {
        (0..seconds)
            .map(|s| history.evaluate_reading(&at(s), (from + s) * 1000))
            .last()
            .unwrap_or_default()
    }

    fn soft(findings: &[GpuHealthFinding]) -> Vec<&str> {
        findings
            .iter()
            .map(|finding| {
                if let GpuHealthFinding::SoftFault(reason) = finding {
                    reason.as_str()
                } else {
                    "not soft"
                }
            })
            .collect()
    }

    fn repair(findings: &[GpuHealthFinding]) -> Option<RequiredGpuRepair> {
        match findings {
            [GpuHealthFinding::HardFault { repair, .. }] => Some(*repair),
            [] => None,
            others => panic!("{others:?}"),
        }
    }

    #[test]
    fn missing_values_are_no_fault() {
        assert_eq!(
            readings(&mut GpuFaultHistory::default(), 0, 4000, |_| {
                GpuReading::default()
            }),
            []
        );
    }

    #[test]
    fn serious_faults_are_found_at_once() {
        let check = |reading: GpuReading, expected| {
            assert_eq!(
                repair(&GpuFaultHistory::default().evaluate_reading(&reading, 0)),
                expected,
                "{reading:?}"
            );
        };
        check(
            GpuReading {
                lost: true,
                ..GpuReading::default()
            },
            Some(RequiredGpuRepair::Restart),
        );
        check(
            GpuReading {
                reset_required: true,
                ..GpuReading::default()
            },
            Some(RequiredGpuRepair::Reset),
        );
        check(
            GpuReading {
                remap_failed: Some(true),
                ..GpuReading::default()
            },
            Some(RequiredGpuRepair::Replace),
        );
        for (action, expected) in [
            (0, None),
            (1, RequiredGpuRepair::Reset.into()),
            (2, RequiredGpuRepair::Restart.into()),
            (3, RequiredGpuRepair::Reset.into()),
            (4, RequiredGpuRepair::Reset.into()),
            (9, RequiredGpuRepair::Restart.into()),
        ] {
            check(
                GpuReading {
                    recovery_action: Some(action),
                    ..GpuReading::default()
                },
                expected,
            );
        }
    }

    #[test]
    fn memory_errors_from_before_the_agents_start_do_not_count() {
        let reading = |n| GpuReading {
            uncorrected_errors: Some(n),
            ..GpuReading::default()
        };
        let mut history = GpuFaultHistory::default();
        assert_eq!(history.evaluate_reading(&reading(7), 0), []);
        assert_eq!(
            repair(&history.evaluate_reading(&reading(8), 1000)),
            Some(RequiredGpuRepair::Reset)
        );
        assert_eq!(history.evaluate_reading(&reading(8), 2000), []);
    }

    #[test]
    fn ten_corrected_errors_within_an_hour_are_too_many_and_nine_are_not() {
        let reading = |n| GpuReading {
            corrected_errors: Some(n),
            ..GpuReading::default()
        };
        for (errors, found) in [(9, 0), (10, 1)] {
            let mut history = GpuFaultHistory::default();
            let last = readings(&mut history, 0, 3000, |s| reading((s / 200).min(errors)));
            assert_eq!(soft(&last).len(), found, "{errors}: {last:?}");
            assert_eq!(
                readings(&mut history, 8000, 2, |_| reading(errors)),
                [],
                "an hour later it is forgotten"
            );
        }
    }

    #[test]
    fn only_lasting_heat_counts() {
        let mut history = GpuFaultHistory::default();
        let hot = |_| GpuReading {
            temperature_c: Some(85),
            ..GpuReading::default()
        };
        assert_eq!(readings(&mut history, 0, 299, hot), []);
        assert_eq!(
            readings(&mut history, 299, 1, |_| GpuReading {
                temperature_c: Some(84),
                ..GpuReading::default()
            }),
            []
        );
        assert_eq!(readings(&mut history, 300, 300, hot), []);
        assert_eq!(
            soft(&readings(&mut history, 600, 1, hot)),
            ["at least 85 °C for 5 minutes"]
        );
    }

    #[test]
    fn configured_limits_apply() {
        let mut history = GpuFaultHistory::new(GpuHealthLimits {
            hot_celsius: 70,
            hot_minutes: 1,
            program_errors_per_hour: 1,
            ..GpuHealthLimits::default()
        });
        assert_eq!(
            soft(&history.evaluate_xid(13, 0).unwrap()),
            ["1 program errors within an hour"]
        );
        let hot = |_| GpuReading {
            temperature_c: Some(70),
            ..GpuReading::default()
        };
        let found = readings(&mut history, 4_000, 61, hot);
        assert_eq!(soft(&found), ["at least 70 °C for 1 minutes"]);
    }

    #[test]
    fn frequent_throttling_counts_and_so_does_long_throttling() {
        let slow = |slowdown| GpuReading {
            is_throttled: Some(slowdown),
            ..GpuReading::default()
        };
        let found = readings(&mut GpuFaultHistory::default(), 0, 560, |s| {
            slow(s % 100 < 20)
        });
        assert_eq!(
            soft(&found),
            ["its hardware throttled itself 6 times within 10 minutes"]
        );
        assert_eq!(
            readings(&mut GpuFaultHistory::default(), 0, 360, |_| slow(true)),
            []
        );
        let mut history = GpuFaultHistory::default();
        let found = readings(&mut history, 0, 361, |_| slow(true));
        assert_eq!(
            soft(&found),
            ["its hardware throttled itself for 6 of 10 minutes"]
        );
        // Hours of throttling are counted correctly even if some readings lack the value.
        let hours = |s| {
            if s % 7 == 3 {
                GpuReading::default()
            } else {
                slow(true)
            }
        };
        assert_eq!(soft(&readings(&mut history, 361, 7_200, hours)).len(), 1);
        assert_eq!(readings(&mut history, 7_561, 260, |_| slow(false)), []);
        // The time of a hanging call does not count, because nothing is known about it.
        let mut history = GpuFaultHistory::default();
        assert_eq!(
            [0, 3_600, 7_200].map(|at| history.evaluate_reading(&slow(true), at * 1_000).len()),
            [0; 3]
        );
    }

    #[test]
    fn the_other_soft_rules_name_their_cause() {
        let check = |reading: &dyn Fn(u64) -> GpuReading, expected: &str| {
            let found = readings(&mut GpuFaultHistory::default(), 0, 20, reading);
            assert!(
                matches!(soft(&found)[..], [reason] if reason.contains(expected)),
                "{expected}: {found:?}"
            );
        };
        check(
            &|_| GpuReading {
                remap_pending: Some(true),
                ..GpuReading::default()
            },
            "waits for a reset",
        );
        check(
            &|_| GpuReading {
                foreign_pid: Some(77),
                ..GpuReading::default()
            },
            "process 77",
        );
        check(
            &|s| GpuReading {
                pcie_replays: Some(s / 2),
                ..GpuReading::default()
            },
            "9 replays",
        );
        check(
            &|s| GpuReading {
                nvlink_crc_errors: [Some(s * 10); MAX_NVLINKS_PER_GPU],
                ..GpuReading::default()
            },
            "checksum errors",
        );
    }

    #[test]
    fn the_old_errors_of_a_link_that_returns_do_not_count() {
        let reading = |errors: Option<u64>| {
            let mut nvlink_crc_errors = [Some(0); MAX_NVLINKS_PER_GPU];
            nvlink_crc_errors[3] = errors;
            GpuReading {
                nvlink_crc_errors,
                ..GpuReading::default()
            }
        };
        let mut history = GpuFaultHistory::default();
        assert_eq!(history.evaluate_reading(&reading(Some(50_000)), 0), []);
        assert_eq!(history.evaluate_reading(&reading(None), 1_000), []);
        assert_eq!(history.evaluate_reading(&reading(Some(50_000)), 2_000), []);

        let found = history.evaluate_reading(&reading(Some(52_000)), 3_000);
        assert!(
            matches!(soft(&found)[..], [reason] if reason.starts_with("2000 checksum errors")),
            "{found:?}"
        );
    }

    #[test]
    fn a_contained_memory_error_is_the_programs_and_any_other_is_the_gpus() {
        let errors = |count| GpuReading {
            uncorrected_errors: Some(count),
            ..GpuReading::default()
        };
        let check = |before: &[u32], hard: bool| {
            let mut history = GpuFaultHistory::default();
            history.evaluate_reading(&errors(0), 1_000);
            for code in before {
                history.evaluate_xid(*code, 2_000);
            }
            let found = history.evaluate_reading(&errors(1), 2_100);
            assert_eq!(
                matches!(found[..], [GpuHealthFinding::HardFault { .. }]),
                hard,
                "{before:?}: {found:?}"
            );
        };
        check(&[], true);
        check(&[94], false);
        check(&[94, 95], true);
        check(&[48, 94], true);
        check(&[13], true);
        let mut history = GpuFaultHistory::default();
        history.evaluate_reading(&errors(0), 1_000);
        history.evaluate_xid(94, 2_000);
        let later = history.evaluate_reading(&errors(1), 2_000 + limits::XID_CLEANUP_WINDOW_MS);
        assert!(
            matches!(later[..], [GpuHealthFinding::HardFault { .. }]),
            "it is about another one: {later:?}"
        );
    }

    #[test]
    fn program_errors_do_not_cordon_but_three_within_an_hour_degrade() {
        let mut history = GpuFaultHistory::default();
        for (code, at) in [(31, 0), (13, 600_000)] {
            assert_eq!(history.evaluate_xid(code, at), Some(vec![]));
        }
        assert_eq!(
            soft(&history.evaluate_xid(94, 1_200_000).unwrap()),
            ["3 program errors within an hour"]
        );
        for code in (0..200).filter(|code| xid::category(*code) == XidCategory::Application) {
            let found = GpuFaultHistory::default().evaluate_xid(code, 0).unwrap();
            assert!(found.is_empty(), "Xid {code}: {found:?}");
        }
    }

    #[test]
    fn an_incident_counts_once_however_often_it_is_reported() {
        let mut history = GpuFaultHistory::default();
        // NVML and the kernel's log both report two codes, and the log has a line for each
        // processor for code 13.
        let reports = [
            (31, 0),
            (43, 10),
            (31, 900),
            (43, 910),
            (13, 1_000),
            (13, 1_001),
            (13, 1_200),
            (13, 4_000),
        ];
        let new = reports.map(|(code, at)| history.evaluate_xid(code, at).is_some());
        assert_eq!(new, [true, true, false, false, true, false, false, false]);
        assert_eq!(
            history.evaluate_reading(&GpuReading::default(), 5_000),
            [],
            "two program errors"
        );
        // A program that keeps failing does not stay a single incident.
        assert_eq!(
            soft(
                &history
                    .evaluate_xid(13, 1_000 + limits::XID_INCIDENT_WINDOW_MS)
                    .unwrap()
            ),
            ["3 program errors within an hour"]
        );

        let mut history = GpuFaultHistory::default();
        [0, 100, 2_000]
            .into_iter()
            .for_each(|at| drop(history.evaluate_xid(xid::XID_HIGH_SBE_RATE, at)));
        assert_eq!(history.evaluate_reading(&GpuReading::default(), 3_000), []);
        history.evaluate_xid(xid::XID_HIGH_SBE_RATE, 3_600_000);
        assert_eq!(
            history
                .evaluate_reading(&GpuReading::default(), 3_601_000)
                .len(),
            1
        );
    }

    #[test]
    fn a_flood_of_codes_does_not_fill_the_memory() {
        let mut history = GpuFaultHistory::default();
        (0..10_000).for_each(|code| drop(history.evaluate_xid(code, 0)));
        assert_eq!(history.incidents.len(), limits::MAX_XID_INCIDENTS);
    }

    #[test]
    fn a_cleanup_xid_counts_only_without_another_xid_nearby() {
        let errors = |reports: &[(u32, u64)]| {
            let mut history = GpuFaultHistory::default();
            for second in 0..60 {
                for (code, at) in reports.iter().filter(|(_, at)| at / 1_000 == second) {
                    history.evaluate_xid(*code, *at);
                }
                history.evaluate_reading(&GpuReading::default(), second * 1_000 + 999);
            }
            history.recent_program_errors.total(60_000)
        };
        assert_eq!(errors(&[(31, 12_000), (45, 14_000)]), 1);
        assert_eq!(errors(&[(45, 30_000), (43, 33_000)]), 0);
        assert_eq!(errors(&[(45, 50_000)]), 1);
        assert_eq!(
            errors(&[(45, 50_000), (45, 50_100)]),
            1,
            "both sources report it"
        );
        // A burst: each is close to the first one, regardless of what comes in between.
        assert_eq!(
            errors(&[(31, 1_000), (45, 1_100), (45, 1_200), (45, 1_300)]),
            1
        );
        assert_eq!(errors(&[(31, 1_000), (45, 5_900), (45, 12_000)]), 2);
    }

    #[test]
    fn an_nvlink_error_needs_a_reset_and_the_next_one_a_new_gpu() {
        let first = |history: &mut GpuFaultHistory, at| {
            repair(&history.evaluate_xid(74, at).unwrap()) == Some(RequiredGpuRepair::Reset)
        };
        let mut history = GpuFaultHistory::default();
        // Both sources report a line for each link, and more follow until the GPU is reset.
        assert!(first(&mut history, 0));
        assert!(
            [1, 2, 900]
                .iter()
                .all(|at| history.evaluate_xid(74, *at).is_none())
        );
        assert!(first(&mut history, 60_000) && first(&mut history, 3_600_000));
        history.record_repair();
        assert!(matches!(
            history.evaluate_xid(74, 3_601_000).unwrap()[..],
            [GpuHealthFinding::Broken(_)]
        ));
        // A day later it counts as a new error.
        let mut history = GpuFaultHistory::default();
        assert!(first(&mut history, 0));
        history.record_repair();
        assert!(first(&mut history, limits::DAY_MS));
        // A reset before the first error does not count.
        let mut history = GpuFaultHistory::default();
        history.record_repair();
        assert!(first(&mut history, 0) && first(&mut history, 60_000));
    }

    #[test]
    fn each_class_asks_for_its_repair() {
        for code in 0..300 {
            let found = GpuFaultHistory::default().evaluate_xid(code, 0).unwrap();
            let right = match xid::category(code) {
                XidCategory::NeedsReset => repair(&found) == Some(RequiredGpuRepair::Reset),
                XidCategory::NeedsReboot => repair(&found) == Some(RequiredGpuRepair::Restart),
                XidCategory::Hardware => matches!(found[..], [GpuHealthFinding::Broken(_)]),
                XidCategory::Software | XidCategory::Unknown => {
                    matches!(found[..], [GpuHealthFinding::Notice(_)])
                }
                XidCategory::Application | XidCategory::RecordOnly => found.is_empty(),
                XidCategory::ContextDependent => match code {
                    48 | 74 => repair(&found) == Some(RequiredGpuRepair::Reset),
                    _ => found.is_empty(),
                },
            };
            assert!(right, "Xid {code}: {found:?}");
        }
    }
}
