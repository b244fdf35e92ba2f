//! Keeps what is known about every GPU of the server: its readings, its state, and whether the
//! server as a whole may be used. Pure.
//!
//! It takes readings, Xids and the controllers' restrictions, each with the time, and returns the health for the
//! agent's reports. A GPU that was seen once is never forgotten: if a reading lacks it, it is lost. Controllers store
//! what must outlive the agent and send it back with each assignment as restrictions: quarantines, cordons until a
//! restart, and how often a GPU fell off the bus.

use std::collections::BTreeMap;

use izar_common::health::AssignmentGeneration;
use izar_common::health::gpu::{
    GpuHealthHold, GpuRepairAction, GpuRepairOrder, GpuRepairReport, GpuState, GpuStatus,
    MAX_GPUS_PER_SERVER, RequiredGpuRepair, ServerGpuHealth, UnhealthyGpuPolicy, truncate_reason,
};
use izar_common::health::gpu_settings::GpuSettingWarning;
use izar_common::id::GpuId;

use super::fault_rules::{GpuFaultHistory, GpuHealthFinding, GpuReading};
use super::limits::{GpuHealthLimits, NVML_CALL_TIMEOUT_MS, REQUIRED_CLEAN_READINGS};
use super::state_machine::{GpuHealthEvent, next_state};
use super::{GpuFaultWorkerScope, kernel_log};

/// Identifies a GPU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GpuIdentity {
    pub id: GpuId,
    pub index: u32,
    pub cuda_index: Option<u16>,
    pub name: String,
    pub pci_address: String,
    pub nvlink_peers: Vec<u32>,
}

/// Faults of the server while its GPUs are not read, as reported in [`GpuHealthTracker::health`].
pub const GPUS_UNREAD_FAULT: &str = "its GPUs have not been read yet";
pub const GPUS_UNDER_REPAIR_FAULT: &str = "its GPUs are being repaired";

/// Why a GPU is still in the state `unknown` after it has been read.
const GPU_AWAITING_ASSIGNMENT_REASON: &str =
    "waiting for the controllers to say whether it is held";

/// Why a GPU is cordoned that is present but returns no readings.
const EMPTY_GPU_READINGS_CORDON_REASON: &str = "the driver no longer reports anything about it";

/// How the repair of one GPU ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GpuRepairResult {
    Repaired,
    /// It is not repaired, for this reason.
    Failed(String),
    /// It computes wrong results.
    WrongResult(String),
}

/// Settings that never change while the agent runs.
#[derive(Debug, Clone)]
pub struct GpuTrackerConfig {
    pub mode: UnhealthyGpuPolicy,
    pub fault_scope: GpuFaultWorkerScope,
    /// How many GPUs the server must have; `None` accepts any number.
    pub expected_gpus: Option<u32>,
    /// The id of the server's current boot.
    pub boot_id: String,
    pub limits: GpuHealthLimits,
}

/// A change of a GPU's state, or a driver's error, for the caller to log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GpuHealthChangeNotice {
    pub gpu: GpuId,
    pub index: u32,
    /// `None` if the state did not change.
    pub transition: Option<GpuStateTransition>,
    pub reason: String,
}

/// A GPU's old and new state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GpuStateTransition {
    pub from: GpuState,
    pub to: GpuState,
}

#[derive(Debug)]
struct TrackedGpu {
    identity: GpuIdentity,
    reading: GpuReading,
    history: GpuFaultHistory,
    state: GpuState,
    /// No assignment has arrived yet, so the controllers may restrict this GPU. Until then it gets no work, whatever
    /// its readings show.
    awaits_assignment: bool,
    reason: String,
    repair: RequiredGpuRepair,
    /// Since its cordon, something has required a restart of the server. The PCI bus is not trusted
    /// before that, whatever else is found.
    needs_reboot: bool,
    since_ms: u64,
    /// When something was last wrong.
    last_fault_ms: u64,
    /// Whether readings show the reason for its cordon, and how many readings in a row have shown nothing wrong.
    is_fault_observable: bool,
    clean_readings: u32,
    last_xid: Option<u32>,
    xid_count: u64,
    fell_off_bus_ms: Option<u64>,
    /// It has come back, but has not yet been tested with known answers.
    needs_probe: bool,
    /// The GPU was cordoned, or got worse, and no assignment has confirmed that yet. If the controllers lift a
    /// restriction in the meantime, they mean an older one.
    is_fault_unacknowledged: bool,
    /// How many readings in a row were empty.
    empty_readings: u32,
}

/// Everything that is known about the server's GPUs.
#[derive(Debug)]
pub struct GpuHealthTracker {
    config: GpuTrackerConfig,
    driver_version: String,
    gpus: BTreeMap<GpuId, TrackedGpu>,
    nvml_state: NvmlState,
    /// Since when a call to NVML has been running.
    call_started_ms: Option<u64>,
    /// After a late call, how many calls must return in time before NVML counts as working again. Otherwise a library
    /// that is always late would alternately fence and release the workers.
    timely_calls_needed: u32,
    /// The generation of the assignment with these restrictions; `None` before the first.
    generation: Option<AssignmentGeneration>,
    restrictions: BTreeMap<GpuId, GpuHealthHold>,
    last_repair: Option<GpuRepairReport>,
}

#[derive(Debug, PartialEq, Eq)]
enum NvmlState {
    Opening,
    /// Released, so that GPUs can be reset.
    Released,
    /// Not installed: a server without GPUs.
    Absent,
    Broken(String),
    Working,
}

impl GpuHealthTracker {
    pub fn new(config: GpuTrackerConfig) -> Self {
        Self {
            config,
            driver_version: String::new(),
            gpus: BTreeMap::new(),
            nvml_state: NvmlState::Opening,
            call_started_ms: None,
            timely_calls_needed: 0,
            generation: None,
            restrictions: BTreeMap::new(),
            last_repair: None,
        }
    }

    /// Records that NVML is open.
    pub fn record_nvml_opened(&mut self, driver_version: String) {
        self.driver_version = driver_version;
    }

    /// Records that NVML is not installed.
    pub fn record_nvml_absent(&mut self) {
        self.nvml_state = NvmlState::Absent;
    }

    /// Records that NVML cannot be used, or returned no reading at all.
    pub fn record_nvml_broken(&mut self, why: String) {
        self.nvml_state = NvmlState::Broken(why);
    }

    /// Records that NVML is being released, or opened again.
    pub fn set_nvml_released(&mut self, is_released: bool) {
        self.nvml_state = if is_released {
            NvmlState::Released
        } else {
            NvmlState::Opening
        };
        // Earlier readings say nothing about the GPUs after a repair.
        self.gpus
            .values_mut()
            .for_each(|gpu| gpu.clean_readings = 0);
    }

    /// Sets how the last ordered repair ended, for the reports.
    pub fn set_last_repair(&mut self, report: Option<GpuRepairReport>) {
        self.last_repair = report.map(|report| GpuRepairReport {
            reason: truncate_reason(report.reason),
            ..report
        });
    }

    /// Records that a repair begins.
    pub fn begin_repair(
        &mut self,
        order: &GpuRepairOrder,
        now_ms: u64,
        wall_ms: u64,
    ) -> Vec<GpuHealthChangeNotice> {
        let event = match order.action {
            GpuRepairAction::Reset => GpuHealthEvent::Resetting,
            GpuRepairAction::Restart => GpuHealthEvent::Rebooting,
        };
        let mut entries = Vec::new();
        for gpu in self
            .gpus
            .values_mut()
            .filter(|gpu| order.gpus.contains(&gpu.identity.id))
        {
            let why = gpu.reason.clone();
            gpu.apply_event(event, &why, now_ms, wall_ms, &mut entries);
        }
        entries
    }

    /// Returns whether enough readings since NVML was opened have shown nothing wrong with a GPU.
    pub fn is_clean(&self, id: &GpuId) -> bool {
        self.gpus
            .get(id)
            .is_some_and(|gpu| gpu.clean_readings >= REQUIRED_CLEAN_READINGS)
    }

    /// Records how the repair of a GPU ended.
    pub fn end_repair(
        &mut self,
        id: &GpuId,
        result: GpuRepairResult,
        now_ms: u64,
        wall_ms: u64,
    ) -> Vec<GpuHealthChangeNotice> {
        let mut entries = Vec::new();
        let Some(gpu) = self.gpus.get_mut(id) else {
            return entries;
        };
        match result {
            GpuRepairResult::Repaired => {
                gpu.apply_event(
                    GpuHealthEvent::Repaired,
                    "it was reset",
                    now_ms,
                    wall_ms,
                    &mut entries,
                );
                // The repair included a test with known answers.
                gpu.needs_probe = false;
            }
            GpuRepairResult::Failed(why) => {
                let why = format!("{why}; before: {}", gpu.reason);
                gpu.apply_event(
                    GpuHealthEvent::RepairFailed,
                    &why,
                    now_ms,
                    wall_ms,
                    &mut entries,
                );
            }
            GpuRepairResult::WrongResult(why) => gpu.apply_findings(
                vec![GpuHealthFinding::Broken(why)],
                now_ms,
                wall_ms,
                &mut entries,
            ),
        }
        entries
    }

    /// Returns the GPUs that have come back and must be tested with known answers. Each is returned
    /// only once.
    pub fn take_gpus_to_probe(&mut self) -> Vec<(GpuId, Option<u16>)> {
        let take = |gpu: &mut TrackedGpu| {
            std::mem::take(&mut gpu.needs_probe).then(|| gpu.identity.clone())
        };
        self.gpus
            .values_mut()
            .filter_map(take)
            .map(|identity| (identity.id, identity.cuda_index))
            .collect()
    }

    /// Records that a GPU failed its known-answer test: it gave a wrong result, or none.
    pub fn record_probe_failure(
        &mut self,
        id: &GpuId,
        why: &str,
        now_ms: u64,
        wall_ms: u64,
    ) -> Vec<GpuHealthChangeNotice> {
        let mut entries = Vec::new();
        if let Some(gpu) = self.gpus.get_mut(id) {
            let finding = GpuHealthFinding::HardFault {
                reason: why.to_owned(),
                repair: RequiredGpuRepair::Reset,
                is_observable: false,
            };
            gpu.apply_findings(vec![finding], now_ms, wall_ms, &mut entries);
        }
        entries
    }

    /// Records that a call to NVML begins.
    pub fn record_call_start(&mut self, now_ms: u64) {
        self.call_started_ms = Some(now_ms);
    }

    /// Records that the call has returned.
    pub fn record_call_end(&mut self, now_ms: u64) {
        let Some(since_ms) = self.call_started_ms.take() else {
            return;
        };
        let is_late = now_ms.saturating_sub(since_ms) >= NVML_CALL_TIMEOUT_MS;
        self.timely_calls_needed = if is_late {
            REQUIRED_CLEAN_READINGS
        } else {
            self.timely_calls_needed.saturating_sub(1)
        };
    }

    /// Evaluates one reading of every GPU.
    pub fn handle_readings(
        &mut self,
        readings: Vec<(GpuIdentity, GpuReading)>,
        now_ms: u64,
        wall_ms: u64,
    ) -> Vec<GpuHealthChangeNotice> {
        self.nvml_state = NvmlState::Working;
        let mut entries = Vec::new();
        let mut present = Vec::new();
        for (identity, reading) in readings.into_iter().take(MAX_GPUS_PER_SERVER) {
            let id = identity.id.clone();
            let awaits_assignment = self.generation.is_none();
            let new = || {
                TrackedGpu::new(
                    identity.clone(),
                    awaits_assignment,
                    &self.config.limits,
                    wall_ms,
                )
            };
            let gpu = self.gpus.entry(id.clone()).or_insert_with(new);
            gpu.identity = identity;
            // The assignment that restricts this GPU may have arrived before its first reading.
            if let Some(restriction) = self
                .restrictions
                .get(&id)
                .filter(|_| gpu.state == GpuState::Unknown)
            {
                gpu.apply_restriction(
                    restriction,
                    &self.config.boot_id,
                    now_ms,
                    wall_ms,
                    &mut entries,
                );
            }
            gpu.handle_reading(reading, now_ms, wall_ms, &mut entries);
            present.push(id);
        }
        for (_, gpu) in self.gpus.iter_mut().filter(|(id, _)| !present.contains(id)) {
            gpu.handle_reading(
                GpuReading {
                    lost: true,
                    ..GpuReading::default()
                },
                now_ms,
                wall_ms,
                &mut entries,
            );
        }
        entries
    }

    /// Evaluates an Xid.
    pub fn handle_xid(
        &mut self,
        id: &GpuId,
        code: u32,
        now_ms: u64,
        wall_ms: u64,
    ) -> Vec<GpuHealthChangeNotice> {
        let mut entries = Vec::new();
        if let Some(gpu) = self.gpus.get_mut(id) {
            gpu.handle_xid(code, now_ms, wall_ms, &mut entries);
        }
        entries
    }

    /// Finds the GPU in a slot of the PCI bus.
    pub fn find_by_pci_slot(&self, slot: &str) -> Option<GpuId> {
        let is_in_slot = |gpu: &&TrackedGpu| {
            kernel_log::normalize_pci_slot(&gpu.identity.pci_address).as_deref() == Some(slot)
        };
        self.gpus
            .values()
            .find(is_in_slot)
            .map(|gpu| gpu.identity.id.clone())
    }

    /// Applies the restrictions in an assignment. New ones take effect, and missing ones were lifted. Older assignments
    /// are ignored.
    pub fn apply_restrictions(
        &mut self,
        generation: AssignmentGeneration,
        restrictions: &[GpuHealthHold],
        now_ms: u64,
        wall_ms: u64,
    ) -> Vec<GpuHealthChangeNotice> {
        let mut entries = Vec::new();
        if Some(generation) < self.generation {
            return entries;
        }
        self.generation = Some(generation);
        self.gpus
            .values_mut()
            .for_each(|gpu| gpu.awaits_assignment = false);
        let new: BTreeMap<GpuId, GpuHealthHold> = restrictions
            .iter()
            .map(|restriction| (restriction.gpu.clone(), restriction.clone()))
            .collect();
        let old = std::mem::replace(&mut self.restrictions, new);
        for id in old.keys().filter(|id| !self.restrictions.contains_key(*id)) {
            if let Some(gpu) = self.gpus.get_mut(id).filter(|gpu| gpu.state.work_share_percent() == 0)
                // Only once: the next restriction that the controllers lift is for this fault.
                && !std::mem::take(&mut gpu.is_fault_unacknowledged)
            {
                gpu.apply_event(
                    GpuHealthEvent::Released,
                    "released",
                    now_ms,
                    wall_ms,
                    &mut entries,
                );
            }
        }
        let changed = self
            .restrictions
            .values()
            .filter(|restriction| old.get(&restriction.gpu) != Some(restriction))
            .cloned()
            .collect::<Vec<_>>();
        for restriction in changed {
            let boot = self.config.boot_id.clone();
            if let Some(gpu) = self.gpus.get_mut(&restriction.gpu) {
                gpu.apply_restriction(&restriction, &boot, now_ms, wall_ms, &mut entries);
            }
        }
        // GPUs that were read before the first assignment and have no restriction may now be used.
        for gpu in self
            .gpus
            .values_mut()
            .filter(|gpu| gpu.state == GpuState::Unknown && gpu.clean_readings > 0)
        {
            gpu.apply_event(
                GpuHealthEvent::CleanReading,
                "",
                now_ms,
                wall_ms,
                &mut entries,
            );
        }
        entries
    }

    /// Returns why the server as a whole may not be used, if so.
    fn server_fault(&self, now_ms: u64) -> Option<String> {
        if self.timely_calls_needed > 0
            || self
                .call_started_ms
                .is_some_and(|since| now_ms.saturating_sub(since) >= NVML_CALL_TIMEOUT_MS)
        {
            return Some(format!(
                "NVML has not answered for {} s",
                NVML_CALL_TIMEOUT_MS / 1000
            ));
        }
        let present = self.gpus.values().filter(|gpu| !gpu.reading.lost).count() as u32;
        let unmet_expected = self
            .config
            .expected_gpus
            .filter(|expected| present < *expected);
        match (&self.nvml_state, unmet_expected) {
            (NvmlState::Opening, _) => return Some(GPUS_UNREAD_FAULT.into()),
            (NvmlState::Released, _) => return Some(GPUS_UNDER_REPAIR_FAULT.into()),
            (NvmlState::Broken(why), _) => return Some(format!("its GPUs cannot be read: {why}")),
            (NvmlState::Absent, Some(expected)) => {
                return Some(format!(
                    "{expected} GPUs are expected, but NVML is not installed"
                ));
            }
            (NvmlState::Working, Some(expected)) => {
                return Some(format!("{present} of {expected} expected GPUs found"));
            }
            (_, None) => {}
        }
        // The driver may be loaded later, and workers would then use the restricted GPU.
        if let (NvmlState::Absent, Some(restriction)) =
            (&self.nvml_state, self.restrictions.values().next())
        {
            return Some(format!(
                "GPU {} is held ({}), but NVML is not installed",
                restriction.gpu, restriction.reason
            ));
        }
        // A GPU that still waits for the first assignment gets no work, but is no fault.
        let is_out_of_service = |gpu: &&TrackedGpu| {
            gpu.state.work_share_percent() == 0
                && !(gpu.awaits_assignment && gpu.state == GpuState::Unknown)
        };
        let affects_server = |gpu: &&TrackedGpu| {
            self.config.fault_scope == GpuFaultWorkerScope::All || gpu.needs_reboot
        };
        if let Some(gpu) = self
            .gpus
            .values()
            .find(|gpu| is_out_of_service(gpu) && affects_server(gpu))
        {
            return Some(format!(
                "GPU {} is {}: {}",
                gpu.identity.index, gpu.state, gpu.reason
            ));
        }
        // If a GPU was lost before the agent started, the agent has never seen it.
        let is_missing = |restriction: &&GpuHealthHold| {
            let needs_restart = restriction.repair == RequiredGpuRepair::Restart
                && restriction.boot == self.config.boot_id;
            needs_restart && !self.gpus.contains_key(&restriction.gpu)
        };
        let restriction = self.restrictions.values().find(is_missing)?;
        Some(format!(
            "GPU {} is missing: {}",
            restriction.gpu, restriction.reason
        ))
    }

    /// The health that a report carries.
    pub fn health(&self, now_ms: u64) -> ServerGpuHealth {
        let mut gpus: Vec<GpuStatus> = self.gpus.values().map(TrackedGpu::status).collect();
        gpus.sort_by_key(|gpu| gpu.index);
        ServerGpuHealth {
            mode: self.config.mode,
            fault: truncate_reason(self.server_fault(now_ms).unwrap_or_default()),
            boot: self.config.boot_id.clone(),
            driver: self.driver_version.clone(),
            gpus,
            last_repair: self.last_repair.clone(),
        }
    }
}

impl TrackedGpu {
    fn new(
        identity: GpuIdentity,
        awaits_assignment: bool,
        limits: &GpuHealthLimits,
        wall_ms: u64,
    ) -> Self {
        Self {
            identity,
            reading: GpuReading::default(),
            history: GpuFaultHistory::new(limits.clone()),
            state: GpuState::Unknown,
            awaits_assignment,
            reason: if awaits_assignment {
                GPU_AWAITING_ASSIGNMENT_REASON.into()
            } else {
                String::new()
            },
            repair: RequiredGpuRepair::None,
            needs_reboot: false,
            since_ms: wall_ms,
            last_fault_ms: 0,
            is_fault_observable: false,
            clean_readings: 0,
            last_xid: None,
            xid_count: 0,
            fell_off_bus_ms: None,
            needs_probe: false,
            is_fault_unacknowledged: false,
            empty_readings: 0,
        }
    }

    fn handle_reading(
        &mut self,
        reading: GpuReading,
        now_ms: u64,
        wall_ms: u64,
        entries: &mut Vec<GpuHealthChangeNotice>,
    ) {
        if reading.lost && !self.reading.lost {
            self.record_fell_off_bus(wall_ms);
        }
        self.empty_readings = if reading.is_empty() {
            self.empty_readings.saturating_add(1)
        } else {
            0
        };
        let mut findings = self.history.evaluate_reading(&reading, now_ms);
        self.reading = reading;
        if self.empty_readings >= REQUIRED_CLEAN_READINGS {
            findings.push(GpuHealthFinding::HardFault {
                reason: EMPTY_GPU_READINGS_CORDON_REASON.into(),
                repair: RequiredGpuRepair::Reset,
                is_observable: true,
            });
        } else if self.empty_readings > 0 && findings.is_empty() {
            // An empty reading shows neither that something is wrong nor that nothing is.
            return;
        }
        let has_hard_fault = findings.iter().any(|finding| {
            matches!(
                finding,
                GpuHealthFinding::HardFault { .. } | GpuHealthFinding::Broken(_)
            )
        });
        if findings.is_empty() {
            self.apply_event(GpuHealthEvent::CleanReading, "", now_ms, wall_ms, entries);
        }
        self.apply_findings(findings, now_ms, wall_ms, entries);
        self.clean_readings = if has_hard_fault {
            0
        } else {
            self.clean_readings
                .saturating_add(u32::from(self.empty_readings == 0))
        };
        if self.state == GpuState::Cordoned
            && self.is_fault_observable
            && self.clean_readings >= REQUIRED_CLEAN_READINGS
        {
            self.apply_event(
                GpuHealthEvent::Repaired,
                "the fault is gone",
                now_ms,
                wall_ms,
                entries,
            );
        }
    }

    fn handle_xid(
        &mut self,
        code: u32,
        now_ms: u64,
        wall_ms: u64,
        entries: &mut Vec<GpuHealthChangeNotice>,
    ) {
        let Some(findings) = self.history.evaluate_xid(code, now_ms) else {
            return;
        };
        self.last_xid = Some(code);
        self.xid_count += 1;
        if code == super::xid::XID_FELL_OFF_BUS {
            self.record_fell_off_bus(wall_ms);
        }
        self.apply_findings(findings, now_ms, wall_ms, entries);
    }

    /// Records that the GPU fell off the bus. Several signs of the same fall count once.
    fn record_fell_off_bus(&mut self, wall_ms: u64) {
        if self.repair != RequiredGpuRepair::Restart {
            self.fell_off_bus_ms = Some(wall_ms);
        }
    }

    fn apply_findings(
        &mut self,
        findings: Vec<GpuHealthFinding>,
        now_ms: u64,
        wall_ms: u64,
        entries: &mut Vec<GpuHealthChangeNotice>,
    ) {
        let before = self.state;
        for finding in findings {
            match finding {
                GpuHealthFinding::SoftFault(why) => {
                    self.last_fault_ms = now_ms;
                    self.apply_event(GpuHealthEvent::SoftFault, &why, now_ms, wall_ms, entries);
                }
                GpuHealthFinding::HardFault {
                    reason,
                    repair,
                    is_observable,
                } => {
                    self.last_fault_ms = now_ms;
                    // Readings may lift a cordon only if every reason for it shows in readings.
                    let is_first_fault =
                        self.state.work_share_percent() > 0 || self.state == GpuState::Unknown;
                    self.is_fault_observable =
                        is_observable && (is_first_fault || self.is_fault_observable);
                    self.clean_readings = 0;
                    self.repair = if is_first_fault {
                        repair
                    } else {
                        self.repair.max(repair)
                    };
                    self.needs_reboot = repair == RequiredGpuRepair::Restart
                        || (self.needs_reboot && !is_first_fault);
                    self.apply_event(GpuHealthEvent::HardFault, &reason, now_ms, wall_ms, entries);
                }
                GpuHealthFinding::Broken(why) => {
                    self.last_fault_ms = now_ms;
                    self.repair = RequiredGpuRepair::Replace;
                    self.apply_event(GpuHealthEvent::Broken, &why, now_ms, wall_ms, entries);
                }
                GpuHealthFinding::Notice(why) => entries.push(self.log_entry(None, why)),
            }
        }
        let left_service = before.work_share_percent() > 0 && self.state.work_share_percent() == 0;
        self.is_fault_unacknowledged |= left_service
            || (self.state == GpuState::Quarantined && before != GpuState::Quarantined);
    }

    fn apply_restriction(
        &mut self,
        restriction: &GpuHealthHold,
        boot_id: &str,
        now_ms: u64,
        wall_ms: u64,
        entries: &mut Vec<GpuHealthChangeNotice>,
    ) {
        self.is_fault_unacknowledged = false;
        self.needs_reboot |=
            restriction.repair == RequiredGpuRepair::Restart && restriction.boot == boot_id;
        if restriction.quarantined {
            self.repair = self.repair.max(RequiredGpuRepair::Replace);
            self.last_fault_ms = now_ms;
            self.apply_event(
                GpuHealthEvent::Broken,
                &restriction.reason,
                now_ms,
                wall_ms,
                entries,
            );
        } else if self.state.work_share_percent() > 0 || self.state == GpuState::Unknown {
            self.last_fault_ms = now_ms;
            self.is_fault_observable = restriction.standing;
            self.clean_readings = 0;
            self.repair = self
                .repair
                .max(restriction.repair)
                .max(RequiredGpuRepair::Reset);
            self.apply_event(
                GpuHealthEvent::HardFault,
                &restriction.reason,
                now_ms,
                wall_ms,
                entries,
            );
            if restriction.boot != boot_id {
                self.apply_event(
                    GpuHealthEvent::Repaired,
                    "the server was restarted",
                    now_ms,
                    wall_ms,
                    entries,
                );
            }
        } else if restriction.boot == boot_id {
            // The GPU is already cordoned here. After a restart of the agent, that may be for only
            // some of the reasons that the controllers know.
            self.is_fault_observable &= restriction.standing;
            self.repair = self.repair.max(restriction.repair);
        }
    }

    fn apply_event(
        &mut self,
        event: GpuHealthEvent,
        why: &str,
        now_ms: u64,
        wall_ms: u64,
        entries: &mut Vec<GpuHealthChangeNotice>,
    ) {
        let after = next_state(
            self.state,
            event,
            now_ms.saturating_sub(self.last_fault_ms),
            self.history.limits(),
        );
        if after == self.state || (self.awaits_assignment && after.work_share_percent() > 0) {
            return;
        }
        let before = std::mem::replace(&mut self.state, after);
        self.since_ms = wall_ms;
        if matches!(after, GpuState::Probation) {
            // The probation starts now.
            self.last_fault_ms = now_ms;
            self.needs_probe = true;
            self.history.record_repair();
        }
        if after.work_share_percent() > 0 {
            self.repair = RequiredGpuRepair::None;
            self.needs_reboot = false;
        }
        self.reason = match after {
            GpuState::Healthy => String::new(),
            GpuState::Probation => truncate_reason(format!("{why}; before: {}", self.reason)),
            _ => truncate_reason(why.to_owned()),
        };
        let transition = GpuStateTransition {
            from: before,
            to: after,
        };
        entries.push(self.log_entry(Some(transition), self.reason.clone()));
    }

    fn log_entry(
        &self,
        transition: Option<GpuStateTransition>,
        reason: String,
    ) -> GpuHealthChangeNotice {
        GpuHealthChangeNotice {
            gpu: self.identity.id.clone(),
            index: self.identity.index,
            transition,
            reason,
        }
    }

    fn status(&self) -> GpuStatus {
        let identity = self.identity.clone();
        let reading = &self.reading;
        let reason = if self.state == GpuState::Healthy {
            GpuSettingWarning::join(reading.setting_warnings())
        } else {
            self.reason.clone()
        };
        GpuStatus {
            id: identity.id,
            index: identity.index,
            cuda: identity.cuda_index,
            name: identity.name,
            bus: identity.pci_address,
            nvlink: identity.nvlink_peers,
            state: self.state,
            reason,
            repair: self.repair,
            standing: self.is_fault_observable && self.state == GpuState::Cordoned,
            since_ms: self.since_ms,
            temperature_c: reading.temperature_c,
            memory_used_bytes: reading.memory_used_bytes,
            memory_bytes: reading.memory_bytes,
            utilization_percent: reading.utilization_percent,
            power_mw: reading.power_mw,
            corrected_errors: reading.corrected_errors,
            uncorrected_errors: reading.uncorrected_errors,
            pcie_replays: reading.pcie_replays,
            recovery_action: reading.recovery_action,
            last_xid: self.last_xid,
            xids: self.xid_count,
            fell_ms: self.fell_off_bus_ms,
        }
    }
}

#[cfg(test)]
mod tests;
