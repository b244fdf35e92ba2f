//! Keeps what is known about every GPU of the server: its readings, its state, and whether the
//! server as a whole may be used. Pure.
//!
//! It takes readings, Xids and the controllers' holds, each with the time, and returns the health
//! for the agent's reports. A GPU that was seen once is never forgotten: if a reading lacks it, it
//! is lost. Controllers store what must outlive the agent and send it back with each assignment as
//! holds: quarantines, cordons until a restart, and how often a GPU fell off the bus.

use std::collections::BTreeMap;

use izar_common::health::Generation;
use izar_common::health::gpu::{
    Action, GPUS, Health, Hold, Mode, Repair, RepairOrder, RepairReport, State, View, reason,
};
use izar_common::id::GpuId;

use super::life::{Event, next};
use super::limits::{GOOD_READINGS, Limits, STUCK_MS};
use super::verdict::{Finding, History, Reading};
use super::{Guards, kernel};

/// Identifies a GPU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub id: GpuId,
    pub index: u32,
    pub cuda: Option<u16>,
    pub name: String,
    pub bus: String,
    pub nvlink: Vec<u32>,
}

/// Faults of the server while its GPUs are not read, as reported in [`Judge::health`].
pub const OPENING: &str = "its GPUs have not been read yet";
pub const CLOSED: &str = "its GPUs are being repaired";

/// Why a GPU is still in the state `unknown` after it has been read.
const AWAITED: &str = "waiting for the controllers to say whether it is held";

/// Why a GPU is cordoned that is present but returns no readings.
const SILENT: &str = "the driver no longer reports anything about it";

/// How the repair of one GPU ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GpuOutcome {
    Repaired,
    /// It is not repaired, for this reason.
    Failed(String),
    /// It computes wrong results.
    Wrong(String),
}

/// Settings that never change while the agent runs.
#[derive(Debug, Clone)]
pub struct Terms {
    pub mode: Mode,
    pub guards: Guards,
    /// How many GPUs the server must have; `None` accepts any number.
    pub expected: Option<u32>,
    /// The id of the server's current boot.
    pub boot: String,
    pub limits: Limits,
}

/// Something to log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub gpu: GpuId,
    pub index: u32,
    /// The old and the new state; `None` if the state did not change.
    pub moved: Option<(State, State)>,
    pub reason: String,
}

#[derive(Debug)]
struct Gpu {
    identity: Identity,
    reading: Reading,
    history: History,
    state: State,
    /// No assignment has arrived yet, so the controllers may hold this GPU. Until then it gets no
    /// work, whatever its readings show.
    awaited: bool,
    reason: String,
    repair: Repair,
    /// Since its cordon, something has required a restart of the server. The PCI bus is not trusted
    /// before that, whatever else is found.
    restart: bool,
    since_ms: u64,
    /// When something was last wrong.
    wrong_ms: u64,
    /// Whether readings show the reason for its cordon, and how many readings in a row have shown
    /// nothing wrong.
    standing: bool,
    clean: u32,
    last_xid: Option<u32>,
    xids: u64,
    fell_ms: Option<u64>,
    /// It has come back, but has not yet been tested with known answers.
    untested: bool,
    /// It was cordoned, or got worse, and no assignment has confirmed that yet. If the controllers
    /// lift a hold in the meantime, they mean an older one.
    unheard: bool,
    /// How many readings in a row were empty.
    silent: u32,
}

/// Everything that is known about the server's GPUs.
#[derive(Debug)]
pub struct Judge {
    terms: Terms,
    driver: String,
    gpus: BTreeMap<GpuId, Gpu>,
    /// The state of NVML.
    library: Library,
    /// Since when a call to NVML has been running.
    busy_since_ms: Option<u64>,
    /// After a late call, how many calls must return in time before NVML counts as working again.
    /// Otherwise a library that is always late would fence and release the workers in turns.
    owed: u32,
    /// The generation of the assignment with these holds; `None` before the first.
    generation: Option<Generation>,
    holds: BTreeMap<GpuId, Hold>,
    last_repair: Option<RepairReport>,
}

#[derive(Debug, PartialEq, Eq)]
enum Library {
    Opening,
    /// Released, so that GPUs can be reset.
    Closed,
    /// Not installed: a server without GPUs.
    Absent,
    Broken(String),
    Works,
}

impl Judge {
    pub fn new(terms: Terms) -> Self {
        Self {
            terms,
            driver: String::new(),
            gpus: BTreeMap::new(),
            library: Library::Opening,
            busy_since_ms: None,
            owed: 0,
            generation: None,
            holds: BTreeMap::new(),
            last_repair: None,
        }
    }

    /// Records that NVML is open.
    pub fn opened(&mut self, driver: String) {
        self.driver = driver;
    }

    /// Records that NVML is not installed.
    pub fn absent(&mut self) {
        self.library = Library::Absent;
    }

    /// Records that NVML cannot be used, or returned no reading at all.
    pub fn broken(&mut self, why: String) {
        self.library = Library::Broken(why);
    }

    /// Records that NVML is being released (`closed`), or opened again.
    pub fn close(&mut self, closed: bool) {
        self.library = if closed {
            Library::Closed
        } else {
            Library::Opening
        };
        // Earlier readings say nothing about the GPUs after a repair.
        self.gpus.values_mut().for_each(|gpu| gpu.clean = 0);
    }

    /// Sets how the last ordered repair ended, for the reports.
    pub fn set_last_repair(&mut self, report: Option<RepairReport>) {
        self.last_repair = report.map(|report| RepairReport {
            reason: reason(report.reason),
            ..report
        });
    }

    /// Records that a repair begins.
    pub fn begin_repair(
        &mut self,
        order: &RepairOrder,
        now_ms: u64,
        wall_ms: u64,
    ) -> Vec<LogEntry> {
        let event = match order.action {
            Action::Reset => Event::Resetting,
            Action::Restart => Event::Rebooting,
        };
        let mut entries = Vec::new();
        for gpu in self
            .gpus
            .values_mut()
            .filter(|gpu| order.gpus.contains(&gpu.identity.id))
        {
            let why = gpu.reason.clone();
            gpu.step(event, &why, now_ms, wall_ms, &mut entries);
        }
        entries
    }

    /// Returns whether enough readings since NVML was opened have shown nothing wrong with a GPU.
    pub fn is_clean(&self, id: &GpuId) -> bool {
        self.gpus
            .get(id)
            .is_some_and(|gpu| gpu.clean >= GOOD_READINGS)
    }

    /// Records how the repair of a GPU ended.
    pub fn end_repair(
        &mut self,
        id: &GpuId,
        how: GpuOutcome,
        now_ms: u64,
        wall_ms: u64,
    ) -> Vec<LogEntry> {
        let mut entries = Vec::new();
        let Some(gpu) = self.gpus.get_mut(id) else {
            return entries;
        };
        match how {
            GpuOutcome::Repaired => {
                gpu.step(
                    Event::Repaired,
                    "it was reset",
                    now_ms,
                    wall_ms,
                    &mut entries,
                );
                // The repair included a test with known answers.
                gpu.untested = false;
            }
            GpuOutcome::Failed(why) => {
                let why = format!("{why}; before: {}", gpu.reason);
                gpu.step(Event::Failed, &why, now_ms, wall_ms, &mut entries);
            }
            GpuOutcome::Wrong(why) => {
                gpu.take(vec![Finding::Broken(why)], now_ms, wall_ms, &mut entries)
            }
        }
        entries
    }

    /// Returns the GPUs that have come back and must be tested with known answers. Each is returned
    /// only once.
    pub fn untested(&mut self) -> Vec<(GpuId, Option<u16>)> {
        let take = |gpu: &mut Gpu| std::mem::take(&mut gpu.untested).then(|| gpu.identity.clone());
        self.gpus
            .values_mut()
            .filter_map(take)
            .map(|identity| (identity.id, identity.cuda))
            .collect()
    }

    /// Records that a GPU gave a wrong answer, or none, to a known question.
    pub fn test_failed(
        &mut self,
        id: &GpuId,
        why: &str,
        now_ms: u64,
        wall_ms: u64,
    ) -> Vec<LogEntry> {
        let mut entries = Vec::new();
        if let Some(gpu) = self.gpus.get_mut(id) {
            let finding = Finding::Hard {
                reason: why.to_owned(),
                repair: Repair::Reset,
                standing: false,
            };
            gpu.take(vec![finding], now_ms, wall_ms, &mut entries);
        }
        entries
    }

    /// Records that a call to NVML begins.
    pub fn call_begins(&mut self, now_ms: u64) {
        self.busy_since_ms = Some(now_ms);
    }

    /// Records that the call has returned.
    pub fn call_returns(&mut self, now_ms: u64) {
        let Some(since_ms) = self.busy_since_ms.take() else {
            return;
        };
        let late = now_ms.saturating_sub(since_ms) >= STUCK_MS;
        self.owed = if late {
            GOOD_READINGS
        } else {
            self.owed.saturating_sub(1)
        };
    }

    /// Takes one reading of every GPU.
    pub fn read(
        &mut self,
        readings: Vec<(Identity, Reading)>,
        now_ms: u64,
        wall_ms: u64,
    ) -> Vec<LogEntry> {
        self.library = Library::Works;
        let (mut entries, mut seen) = (Vec::new(), Vec::new());
        for (identity, reading) in readings.into_iter().take(GPUS) {
            let id = identity.id.clone();
            let awaited = self.generation.is_none();
            let new = || Gpu::new(identity.clone(), awaited, &self.terms.limits, wall_ms);
            let gpu = self.gpus.entry(id.clone()).or_insert_with(new);
            gpu.identity = identity;
            // The assignment that holds this GPU may have arrived before its first reading.
            if let Some(hold) = self.holds.get(&id).filter(|_| gpu.state == State::Unknown) {
                gpu.hold(hold, &self.terms.boot, now_ms, wall_ms, &mut entries);
            }
            gpu.read(reading, now_ms, wall_ms, &mut entries);
            seen.push(id);
        }
        for (_, gpu) in self.gpus.iter_mut().filter(|(id, _)| !seen.contains(id)) {
            gpu.read(
                Reading {
                    lost: true,
                    ..Reading::default()
                },
                now_ms,
                wall_ms,
                &mut entries,
            );
        }
        entries
    }

    /// Takes an Xid.
    pub fn xid(&mut self, id: &GpuId, code: u32, now_ms: u64, wall_ms: u64) -> Vec<LogEntry> {
        let mut entries = Vec::new();
        if let Some(gpu) = self.gpus.get_mut(id) {
            gpu.xid(code, now_ms, wall_ms, &mut entries);
        }
        entries
    }

    /// Finds the GPU in a slot of the PCI bus.
    pub fn in_slot(&self, slot: &str) -> Option<GpuId> {
        let here = |gpu: &&Gpu| kernel::slot(&gpu.identity.bus).as_deref() == Some(slot);
        self.gpus
            .values()
            .find(here)
            .map(|gpu| gpu.identity.id.clone())
    }

    /// Finds the GPU with an index.
    pub fn numbered(&self, index: u32) -> Option<GpuId> {
        self.gpus
            .values()
            .find(|gpu| gpu.identity.index == index)
            .map(|gpu| gpu.identity.id.clone())
    }

    /// Takes the holds in an assignment. New holds apply, and missing ones were lifted. Older
    /// assignments are ignored.
    pub fn hold(
        &mut self,
        generation: Generation,
        holds: &[Hold],
        now_ms: u64,
        wall_ms: u64,
    ) -> Vec<LogEntry> {
        let mut entries = Vec::new();
        if Some(generation) < self.generation {
            return entries;
        }
        self.generation = Some(generation);
        self.gpus.values_mut().for_each(|gpu| gpu.awaited = false);
        let new: BTreeMap<GpuId, Hold> = holds
            .iter()
            .map(|hold| (hold.gpu.clone(), hold.clone()))
            .collect();
        let old = std::mem::replace(&mut self.holds, new);
        for id in old.keys().filter(|id| !self.holds.contains_key(*id)) {
            if let Some(gpu) = self.gpus.get_mut(id).filter(|gpu| gpu.state.share() == 0)
                // Only once: the next hold that the controllers lift is for this fault.
                && !std::mem::take(&mut gpu.unheard)
            {
                gpu.step(Event::Released, "released", now_ms, wall_ms, &mut entries);
            }
        }
        let fresh = self
            .holds
            .values()
            .filter(|hold| old.get(&hold.gpu) != Some(hold))
            .cloned()
            .collect::<Vec<_>>();
        for hold in fresh {
            let boot = self.terms.boot.clone();
            if let Some(gpu) = self.gpus.get_mut(&hold.gpu) {
                gpu.hold(&hold, &boot, now_ms, wall_ms, &mut entries);
            }
        }
        // GPUs that were read before the first assignment and have no hold may now be used.
        for gpu in self
            .gpus
            .values_mut()
            .filter(|gpu| gpu.state == State::Unknown && gpu.clean > 0)
        {
            gpu.step(Event::Sound, "", now_ms, wall_ms, &mut entries);
        }
        entries
    }

    /// Returns why the server as a whole may not be used, if so.
    fn fault(&self, now_ms: u64) -> Option<String> {
        if self.owed > 0
            || self
                .busy_since_ms
                .is_some_and(|since| now_ms.saturating_sub(since) >= STUCK_MS)
        {
            return Some(format!("NVML has not answered for {} s", STUCK_MS / 1000));
        }
        let there = self.gpus.values().filter(|gpu| !gpu.reading.lost).count() as u32;
        let few = self.terms.expected.filter(|expected| there < *expected);
        match (&self.library, few) {
            (Library::Opening, _) => return Some(OPENING.into()),
            (Library::Closed, _) => return Some(CLOSED.into()),
            (Library::Broken(why), _) => return Some(format!("its GPUs cannot be read: {why}")),
            (Library::Absent, Some(expected)) => {
                return Some(format!(
                    "{expected} GPUs are expected, but NVML is not installed"
                ));
            }
            (Library::Works, Some(expected)) => {
                return Some(format!("{there} of {expected} expected GPUs found"));
            }
            (_, None) => {}
        }
        // The driver may be loaded later, and workers would then use the held GPU.
        if let (Library::Absent, Some(hold)) = (&self.library, self.holds.values().next()) {
            return Some(format!(
                "GPU {} is held ({}), but NVML is not installed",
                hold.gpu, hold.reason
            ));
        }
        // A GPU that still waits for the first assignment gets no work, but is no fault.
        let stopped =
            |gpu: &&Gpu| gpu.state.share() == 0 && !(gpu.awaited && gpu.state == State::Unknown);
        let whole = |gpu: &&Gpu| self.terms.guards == Guards::All || gpu.restart;
        if let Some(gpu) = self.gpus.values().find(|gpu| stopped(gpu) && whole(gpu)) {
            return Some(format!(
                "GPU {} is {}: {}",
                gpu.identity.index, gpu.state, gpu.reason
            ));
        }
        // If a GPU was lost before the agent started, the agent has never seen it.
        let missing = |hold: &&Hold| {
            let needs_restart = hold.repair == Repair::Restart && hold.boot == self.terms.boot;
            needs_restart && !self.gpus.contains_key(&hold.gpu)
        };
        let hold = self.holds.values().find(missing)?;
        Some(format!("GPU {} is missing: {}", hold.gpu, hold.reason))
    }

    /// The health that a report carries.
    pub fn health(&self, now_ms: u64) -> Health {
        let mut gpus: Vec<View> = self.gpus.values().map(Gpu::view).collect();
        gpus.sort_by_key(|gpu| gpu.index);
        Health {
            mode: self.terms.mode,
            fault: reason(self.fault(now_ms).unwrap_or_default()),
            boot: self.terms.boot.clone(),
            driver: self.driver.clone(),
            gpus,
            last_repair: self.last_repair.clone(),
        }
    }
}

impl Gpu {
    fn new(identity: Identity, awaited: bool, limits: &Limits, wall_ms: u64) -> Self {
        Self {
            identity,
            reading: Reading::default(),
            history: History::new(limits.clone()),
            state: State::Unknown,
            awaited,
            reason: if awaited {
                AWAITED.into()
            } else {
                String::new()
            },
            repair: Repair::None,
            restart: false,
            since_ms: wall_ms,
            wrong_ms: 0,
            standing: false,
            clean: 0,
            last_xid: None,
            xids: 0,
            fell_ms: None,
            untested: false,
            unheard: false,
            silent: 0,
        }
    }

    fn read(&mut self, reading: Reading, now_ms: u64, wall_ms: u64, entries: &mut Vec<LogEntry>) {
        if reading.lost && !self.reading.lost {
            self.fell(wall_ms);
        }
        self.silent = if reading.is_silent() {
            self.silent.saturating_add(1)
        } else {
            0
        };
        let mut findings = self.history.read(&reading, now_ms);
        self.reading = reading;
        if self.silent >= GOOD_READINGS {
            findings.push(Finding::Hard {
                reason: SILENT.into(),
                repair: Repair::Reset,
                standing: true,
            });
        } else if self.silent > 0 && findings.is_empty() {
            // An empty reading shows neither that something is wrong nor that nothing is.
            return;
        }
        let hard = findings
            .iter()
            .any(|finding| matches!(finding, Finding::Hard { .. } | Finding::Broken(_)));
        if findings.is_empty() {
            self.step(Event::Sound, "", now_ms, wall_ms, entries);
        }
        self.take(findings, now_ms, wall_ms, entries);
        self.clean = if hard {
            0
        } else {
            self.clean.saturating_add(u32::from(self.silent == 0))
        };
        if self.state == State::Cordoned && self.standing && self.clean >= GOOD_READINGS {
            self.step(
                Event::Repaired,
                "the fault is gone",
                now_ms,
                wall_ms,
                entries,
            );
        }
    }

    fn xid(&mut self, code: u32, now_ms: u64, wall_ms: u64, entries: &mut Vec<LogEntry>) {
        let Some(findings) = self.history.xid(code, now_ms) else {
            return;
        };
        (self.last_xid, self.xids) = (Some(code), self.xids + 1);
        if code == super::xid::FELL_OFF {
            self.fell(wall_ms);
        }
        self.take(findings, now_ms, wall_ms, entries);
    }

    /// Records that the GPU fell off the bus. Several signs of the same fall count once.
    fn fell(&mut self, wall_ms: u64) {
        if self.repair != Repair::Restart {
            self.fell_ms = Some(wall_ms);
        }
    }

    fn take(
        &mut self,
        findings: Vec<Finding>,
        now_ms: u64,
        wall_ms: u64,
        entries: &mut Vec<LogEntry>,
    ) {
        let before = self.state;
        for finding in findings {
            match finding {
                Finding::Soft(why) => {
                    self.wrong_ms = now_ms;
                    self.step(Event::Soft, &why, now_ms, wall_ms, entries);
                }
                Finding::Hard {
                    reason,
                    repair,
                    standing,
                } => {
                    self.wrong_ms = now_ms;
                    // Readings may lift a cordon only if every reason for it shows in readings.
                    let first = self.state.share() > 0 || self.state == State::Unknown;
                    self.standing = standing && (first || self.standing);
                    self.clean = 0;
                    self.repair = if first {
                        repair
                    } else {
                        self.repair.max(repair)
                    };
                    self.restart = repair == Repair::Restart || (self.restart && !first);
                    self.step(Event::Hard, &reason, now_ms, wall_ms, entries);
                }
                Finding::Broken(why) => {
                    self.wrong_ms = now_ms;
                    self.repair = Repair::Replace;
                    self.step(Event::Broken, &why, now_ms, wall_ms, entries);
                }
                Finding::Note(why) => entries.push(self.note(None, why)),
            }
        }
        let away = before.share() > 0 && self.state.share() == 0;
        self.unheard |= away || (self.state == State::Quarantined && before != State::Quarantined);
    }

    fn hold(
        &mut self,
        hold: &Hold,
        boot: &str,
        now_ms: u64,
        wall_ms: u64,
        entries: &mut Vec<LogEntry>,
    ) {
        self.unheard = false;
        self.restart |= hold.repair == Repair::Restart && hold.boot == boot;
        if hold.quarantined {
            self.repair = self.repair.max(Repair::Replace);
            self.wrong_ms = now_ms;
            self.step(Event::Broken, &hold.reason, now_ms, wall_ms, entries);
        } else if self.state.share() > 0 || self.state == State::Unknown {
            self.wrong_ms = now_ms;
            self.standing = hold.standing;
            self.clean = 0;
            self.repair = self.repair.max(hold.repair).max(Repair::Reset);
            self.step(Event::Hard, &hold.reason, now_ms, wall_ms, entries);
            if hold.boot != boot {
                self.step(
                    Event::Repaired,
                    "the server was restarted",
                    now_ms,
                    wall_ms,
                    entries,
                );
            }
        } else if hold.boot == boot {
            // The GPU is already cordoned here. After a restart of the agent, that may be for only
            // some of the reasons that the controllers know.
            self.standing &= hold.standing;
            self.repair = self.repair.max(hold.repair);
        }
    }

    fn step(
        &mut self,
        event: Event,
        why: &str,
        now_ms: u64,
        wall_ms: u64,
        entries: &mut Vec<LogEntry>,
    ) {
        let after = next(
            self.state,
            event,
            now_ms.saturating_sub(self.wrong_ms),
            self.history.limits(),
        );
        if after == self.state || (self.awaited && after.share() > 0) {
            return;
        }
        let before = std::mem::replace(&mut self.state, after);
        self.since_ms = wall_ms;
        if matches!(after, State::Probation) {
            // The probation starts now.
            self.wrong_ms = now_ms;
            self.untested = true;
            self.history.repaired();
        }
        if after.share() > 0 {
            (self.repair, self.restart) = (Repair::None, false);
        }
        self.reason = match after {
            State::Healthy => String::new(),
            State::Probation => reason(format!("{why}; before: {}", self.reason)),
            _ => reason(why.to_owned()),
        };
        entries.push(self.note(Some((before, after)), self.reason.clone()));
    }

    fn note(&self, moved: Option<(State, State)>, reason: String) -> LogEntry {
        LogEntry {
            gpu: self.identity.id.clone(),
            index: self.identity.index,
            moved,
            reason,
        }
    }

    fn view(&self) -> View {
        let (identity, reading) = (self.identity.clone(), &self.reading);
        View {
            id: identity.id,
            index: identity.index,
            cuda: identity.cuda,
            name: identity.name,
            bus: identity.bus,
            nvlink: identity.nvlink,
            state: self.state,
            reason: self.reason.clone(),
            repair: self.repair,
            standing: self.standing && self.state == State::Cordoned,
            since_ms: self.since_ms,
            temperature_c: reading.temperature_c,
            memory_used_bytes: reading.memory_used_bytes,
            memory_bytes: reading.memory_bytes,
            utilization_percent: reading.utilization_percent,
            power_mw: reading.power_mw,
            corrected_errors: reading.corrected,
            uncorrected_errors: reading.uncorrected,
            pcie_replays: reading.pcie_replays,
            recovery_action: reading.recovery_action,
            last_xid: self.last_xid,
            xids: self.xids,
            fell_ms: self.fell_ms,
        }
    }
}

#[cfg(test)]
mod tests;
