//! Access to NVML, NVIDIA's management library. No other module uses it.
//!
//! Any call may hang on a broken GPU, so all of this runs on threads that nothing waits for. Values
//! that the driver does not know, or the library has no function for, are `None` and not an error:
//! a missing value does not make a GPU unhealthy. Nothing here changes a GPU.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use izar_common::id::GpuId;
use nvml_wrapper::bitmasks::device::ThrottleReasons;
use nvml_wrapper::bitmasks::event::EventTypes;
use nvml_wrapper::enum_wrappers::device::{EccCounter, MemoryError, TemperatureSensor};
use nvml_wrapper::enum_wrappers::device::{P2pCapabilitiesIndex, P2pStatus};
use nvml_wrapper::enum_wrappers::nv_link::ErrorCounter;
use nvml_wrapper::enums::device::SampleValue;
use nvml_wrapper::enums::event::XidError;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::structs::device::FieldId;
use nvml_wrapper::{Device, EventSet, Nvml};

use super::verdict::Reading;

/// NVIDIA's file name, which the dynamic linker resolves.
const SYSTEM: &str = "libnvidia-ml.so.1";

/// Ids of fields for which the wrapper has no function.
const REMAP_PENDING: u32 = 144;
const REMAP_FAILED: u32 = 145;
const RECOVERY_ACTION: u32 = 230;

/// Most NVLink links of a GPU.
const LINKS: u32 = 18;

/// The open library.
pub struct Library {
    nvml: Nvml,
    /// The name it was opened by, for error messages.
    name: OsString,
    /// The GPU last seen at each index, because a lost GPU no longer identifies itself.
    known: Vec<Option<Who>>,
}

/// Identifies a GPU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Who {
    pub id: GpuId,
    pub index: u32,
    pub name: String,
    pub bus: String,
    /// The indexes of the GPUs that it reaches through NVLink.
    pub nvlink: Vec<u32>,
}

/// Why NVML cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// NVML is not installed, or no driver is loaded.
    #[error("{0}")]
    Absent(String),
    #[error("{0}")]
    Broken(String),
}

/// Opens the system's library, or the one at `path`.
pub fn open(path: Option<&Path>) -> Result<Nvml, Error> {
    let name = path.map_or(OsStr::new(SYSTEM), Path::as_os_str);
    match Nvml::builder().lib_path(name).init() {
        Ok(nvml) => Ok(nvml),
        // Only for the default path: a configured file must exist. Without a driver, the library
        // may have come with some other package.
        Err(error @ (NvmlError::LibloadingError(_) | NvmlError::DriverNotLoaded))
            if path.is_none() =>
        {
            Err(Error::Absent(explain(name, &error)))
        }
        Err(error) => Err(Error::Broken(explain(name, &error))),
    }
}

/// Explains what is wrong with the library, and how to fix it.
fn explain(name: &OsStr, error: &NvmlError) -> String {
    let name = name.display();
    match error {
        NvmlError::LibloadingError(why) => {
            format!(
                "{name} cannot be loaded ({why}): install the driver's library, or correct gpu.nvml"
            )
        }
        NvmlError::FailedToLoadSymbol(symbol) => {
            format!(
                "{name} has another version or is not NVML ({symbol}): install the one that belongs to the driver"
            )
        }
        NvmlError::LibRmVersionMismatch => {
            format!(
                "{name} has another version than the loaded driver: reload the driver, or restart the server"
            )
        }
        error => format!("{name}: {error}"),
    }
}

/// Returns the driver's version.
pub fn driver(nvml: &Nvml) -> String {
    nvml.sys_driver_version().unwrap_or_default()
}

/// Collects the results of calls, and records errors that concern the whole GPU.
struct Asked {
    reading: Reading,
}

impl Asked {
    fn take<T>(&mut self, answer: Result<T, NvmlError>) -> Option<T> {
        match answer {
            Ok(value) => return Some(value),
            Err(NvmlError::GpuLost) => self.reading.lost = true,
            Err(NvmlError::ResetRequired) => self.reading.reset_required = true,
            Err(_) => {}
        }
        None
    }
}

impl Library {
    /// `path` is the one it was opened with.
    pub fn new(nvml: Nvml, path: Option<&Path>) -> Self {
        let name = path.map_or(OsStr::new(SYSTEM), Path::as_os_str).to_owned();
        Self {
            nvml,
            name,
            known: Vec::new(),
        }
    }

    /// Fails if the library lacks a function that is essential. Otherwise GPUs that cannot be read
    /// would count as healthy.
    fn has<T>(
        &self,
        what: &str,
        answer: Result<T, NvmlError>,
    ) -> Result<Result<T, NvmlError>, String> {
        match answer {
            Err(error @ NvmlError::FailedToLoadSymbol(_)) => {
                Err(format!("{what}: {}", explain(&self.name, &error)))
            }
            answer => Ok(answer),
        }
    }

    /// Reads every GPU once. `ours` takes a GPU's index and a process, and tells whether that may use it.
    pub fn read(&mut self, ours: impl Fn(u32, u32) -> bool) -> Result<Vec<(Who, Reading)>, String> {
        let count = self.has("count the GPUs", self.nvml.device_count())?;
        let count = count.map_err(|error| format!("count the GPUs: {error}"))?;
        self.known.resize(count as usize, None);
        let mut all = Vec::new();
        for index in 0..count {
            match self.has("find a GPU", self.nvml.device_by_index(index))? {
                Ok(device) => {
                    if let Ok(who) = self
                        .has("ask a GPU who it is", device.uuid())?
                        .map(|uuid| who(&device, index, count, &uuid))
                    {
                        self.known[index as usize] = who.or(self.known[index as usize].take());
                    }
                    if let Some(who) = &self.known[index as usize] {
                        all.push((who.clone(), read(&device, &|pid| ours(index, pid))));
                    }
                }
                // A GPU that was never seen is not reported as lost; `gpu.expected` detects that it
                // is missing.
                Err(error) => {
                    if let Some(who) = &self.known[index as usize] {
                        let reset_required = matches!(error, NvmlError::ResetRequired);
                        all.push((
                            who.clone(),
                            Reading {
                                lost: !reset_required,
                                reset_required,
                                ..Reading::default()
                            },
                        ));
                    }
                }
            }
        }
        Ok(all)
    }
}

fn who(device: &Device<'_>, index: u32, count: u32, uuid: &str) -> Option<Who> {
    let is_linked = |other: &u32| {
        let status = |other| device.p2p_status(&other, P2pCapabilitiesIndex::NvLink);
        *other != index
            && matches!(
                device.nvml().device_by_index(*other).and_then(status),
                Ok(P2pStatus::Ok)
            )
    };
    let id = GpuId::new(&uuid.to_ascii_lowercase()).ok()?;
    let name = device.name().unwrap_or_default();
    let bus = device
        .pci_info()
        .map(|pci| pci.bus_id.to_ascii_lowercase())
        .unwrap_or_default();
    Some(Who {
        id,
        index,
        name,
        bus,
        nvlink: (0..count).filter(is_linked).collect(),
    })
}

fn read(device: &Device<'_>, ours: &impl Fn(u32) -> bool) -> Reading {
    let mut asked = Asked {
        reading: Reading::default(),
    };
    let temperature_c = asked.take(device.temperature(TemperatureSensor::Gpu));
    let memory = asked.take(device.memory_info());
    let utilization = asked.take(device.utilization_rates());
    let power_mw = asked.take(device.power_usage());
    let corrected =
        asked.take(device.total_ecc_errors(MemoryError::Corrected, EccCounter::Volatile));
    let uncorrected =
        asked.take(device.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile));
    let pcie_replays = asked.take(device.pcie_replay_counter()).map(u64::from);
    let throttle = asked.take(device.current_throttle_reasons());
    let ecc = asked
        .take(device.is_ecc_enabled())
        .map(|mode| mode.currently_enabled);
    let persistence = asked.take(device.is_in_persistent_mode());
    let processes = asked
        .take(device.running_compute_processes())
        .unwrap_or_default();
    let nvlink_crc = crc(device, &mut asked);
    let [pending, failed, recovery_action] = fields(
        device,
        &mut asked,
        [REMAP_PENDING, REMAP_FAILED, RECOVERY_ACTION],
    );
    let slowing = ThrottleReasons::HW_SLOWDOWN
        | ThrottleReasons::HW_THERMAL_SLOWDOWN
        | ThrottleReasons::HW_POWER_BRAKE_SLOWDOWN;
    Reading {
        temperature_c,
        memory_used_bytes: memory.as_ref().map(|memory| memory.used),
        memory_bytes: memory.map(|memory| memory.total),
        utilization_percent: utilization.map(|rates| rates.gpu),
        power_mw,
        corrected,
        uncorrected,
        pcie_replays,
        nvlink_crc,
        slowdown: throttle.map(|reasons| reasons.intersects(slowing)),
        remap_pending: pending.map(|value| value != 0),
        remap_failed: failed.map(|value| value != 0),
        recovery_action: recovery_action.and_then(|value| u32::try_from(value).ok()),
        ecc,
        persistence,
        foreign: processes
            .iter()
            .map(|process| process.pid)
            .find(|pid| !ours(*pid)),
        ..asked.reading
    }
}

/// Sums the checksum errors of all links; `None` without links.
fn crc(device: &Device<'_>, asked: &mut Asked) -> Option<u64> {
    let mut total = None;
    for link in 0..LINKS {
        let link = device.link_wrapper_for(link);
        if asked.take(link.is_active()) != Some(true) {
            break;
        }
        if let Some(errors) = asked.take(link.error_counter(ErrorCounter::DlCrcFlit)) {
            total = Some(total.unwrap_or(0_u64).saturating_add(errors));
        }
    }
    total
}

/// Reads the values of fields; `None` for each that the driver does not know.
fn fields<const N: usize>(
    device: &Device<'_>,
    asked: &mut Asked,
    ids: [u32; N],
) -> [Option<u64>; N] {
    let samples = asked
        .take(device.field_values_for(&ids.map(FieldId)))
        .unwrap_or_default();
    ids.map(|id| {
        let sample = samples
            .iter()
            .flatten()
            .find(|sample| sample.field.0 == id)?;
        match sample.value.as_ref().ok()? {
            SampleValue::U32(value) => Some(u64::from(*value)),
            SampleValue::U64(value) => Some(*value),
            SampleValue::I64(value) => u64::try_from(*value).ok(),
            SampleValue::F64(_) => None,
        }
    })
}

/// Something that happened on a GPU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Happened {
    Xid {
        id: GpuId,
        code: u32,
    },
    /// Another event, or one on a GPU that cannot be identified. The next reading shows more.
    Other,
    /// A GPU is lost. Until it is back, every wait returns this at once.
    Lost,
    Nothing,
}

/// The events of all GPUs.
pub struct Events<'a> {
    set: EventSet<'a>,
    /// GPUs that report no events, and why.
    pub silent: Vec<(u32, String)>,
}

impl<'a> Events<'a> {
    /// Registers for the events of every GPU that supports them. Fails if none does.
    pub fn of(nvml: &'a Nvml) -> Result<Self, String> {
        let count = nvml.device_count().map_err(|error| error.to_string())?;
        let mut silent: Vec<(u32, String)> = Vec::new();
        // If a GPU refuses, the whole set is lost. So start over without that GPU, at most once for
        // each.
        loop {
            let left_out: BTreeSet<u32> = silent.iter().map(|(index, _)| *index).collect();
            if left_out.len() as u32 == count {
                return Err(silent
                    .pop()
                    .map_or_else(|| "there is no GPU".to_owned(), |(_, why)| why));
            }
            let set = nvml.create_event_set().map_err(|error| error.to_string())?;
            let mut asked = (0..count).filter(|index| !left_out.contains(index));
            match asked.try_fold(set, |set, index| {
                register(nvml, index, set).map_err(|why| (index, why))
            }) {
                Ok(set) => return Ok(Self { set, silent }),
                Err(refused) => silent.push(refused),
            }
        }
    }

    /// Waits for the next event, for at most `ms` milliseconds.
    pub fn wait(&self, ms: u32) -> Result<Happened, String> {
        let event = match self.set.wait(ms) {
            Ok(event) => event,
            Err(NvmlError::Timeout) => return Ok(Happened::Nothing),
            Err(NvmlError::GpuLost) => return Ok(Happened::Lost),
            Err(error) => return Err(error.to_string()),
        };
        let id = event
            .device
            .uuid()
            .ok()
            .and_then(|uuid| GpuId::new(&uuid.to_ascii_lowercase()).ok());
        Ok(match (event.event_data, id) {
            (Some(XidError::Value(code)), Some(id)) => Happened::Xid {
                id,
                code: u32::try_from(code).unwrap_or(u32::MAX),
            },
            _ => Happened::Other,
        })
    }
}

/// Adds a GPU's events to a set, as far as the GPU supports them.
fn register<'a>(nvml: &'a Nvml, index: u32, set: EventSet<'a>) -> Result<EventSet<'a>, String> {
    let wanted = EventTypes::CRITICAL_XID_ERROR | EventTypes::DOUBLE_BIT_ECC_ERROR;
    let device = nvml
        .device_by_index(index)
        .map_err(|error| error.to_string())?;
    let events = match device.supported_event_types() {
        Ok(supported) => wanted & supported,
        Err(NvmlError::FailedToLoadSymbol(_) | NvmlError::NotSupported) => wanted,
        Err(error) => return Err(error.to_string()),
    };
    if events.is_empty() {
        return Err("it has none".to_owned());
    }
    device
        .register_events(events, set)
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_that_does_not_fit_says_which_it_is_and_how_to_fix_it() {
        let check = |error: NvmlError, expected: &str| {
            let message = explain(OsStr::new("libnvidia-ml.so.1"), &error);
            assert!(
                message.starts_with("libnvidia-ml.so.1 ") && message.contains(expected),
                "{message}"
            );
        };
        check(
            NvmlError::FailedToLoadSymbol("undefined symbol: nvmlInit_v2".into()),
            "undefined symbol: nvmlInit_v2",
        );
        check(
            NvmlError::FailedToLoadSymbol(String::new()),
            "install the one that belongs to the driver",
        );
        check(
            NvmlError::LibRmVersionMismatch,
            "another version than the loaded driver: reload the driver",
        );
        let Err(Error::Broken(message)) = open(Some(Path::new("/nowhere.so"))) else {
            panic!("it is not there")
        };
        assert!(
            message.starts_with("/nowhere.so cannot be loaded (")
                && message.ends_with("or correct gpu.nvml"),
            "{message}"
        );
    }
}
