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

use super::fault_rules::{GpuReading, MAX_NVLINKS_PER_GPU};

/// NVIDIA's file name, which the dynamic linker resolves.
const NVML_LIBRARY_NAME: &str = "libnvidia-ml.so.1";

/// Ids of fields for which the wrapper has no function.
const NVML_FIELD_REMAP_PENDING: u32 = 144;
const NVML_FIELD_REMAP_FAILED: u32 = 145;
const NVML_FIELD_RECOVERY_ACTION: u32 = 230;

/// Reads all GPUs through the open library.
pub struct NvmlReader {
    nvml: Nvml,
    /// The name it was opened by, for error messages.
    library_name: OsString,
    /// The GPU last seen at each index, because a lost GPU no longer identifies itself.
    known_gpus: Vec<Option<NvmlIdentity>>,
}

/// Identifies a GPU, as NVML reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NvmlIdentity {
    pub id: GpuId,
    pub index: u32,
    pub name: String,
    pub pci_address: String,
    /// The indexes of the GPUs that it reaches through NVLink.
    pub nvlink_peers: Vec<u32>,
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
    let name = path.map_or(OsStr::new(NVML_LIBRARY_NAME), Path::as_os_str);
    match Nvml::builder().lib_path(name).init() {
        Ok(nvml) => Ok(nvml),
        // Only for the default path: a configured file must exist. Without a driver, the library
        // may have come with some other package.
        Err(error @ (NvmlError::LibloadingError(_) | NvmlError::DriverNotLoaded))
            if path.is_none() =>
        {
            Err(Error::Absent(explain_error(name, &error)))
        }
        Err(error) => Err(Error::Broken(explain_error(name, &error))),
    }
}

/// Explains what is wrong with the library, and how to fix it.
fn explain_error(name: &OsStr, error: &NvmlError) -> String {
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
pub fn driver_version(nvml: &Nvml) -> String {
    nvml.sys_driver_version().unwrap_or_default()
}

/// Collects the results of calls, and records errors that concern the whole GPU.
struct GpuReadingBuilder {
    reading: GpuReading,
}

impl GpuReadingBuilder {
    fn value_of<T>(&mut self, result: Result<T, NvmlError>) -> Option<T> {
        match result {
            Ok(value) => return Some(value),
            Err(NvmlError::GpuLost) => self.reading.lost = true,
            Err(NvmlError::ResetRequired) => self.reading.reset_required = true,
            Err(_) => {}
        }
        None
    }
}

impl NvmlReader {
    /// `path` is the one it was opened with.
    pub fn new(nvml: Nvml, path: Option<&Path>) -> Self {
        let library_name = path
            .map_or(OsStr::new(NVML_LIBRARY_NAME), Path::as_os_str)
            .to_owned();
        Self {
            nvml,
            library_name,
            known_gpus: Vec::new(),
        }
    }

    /// Fails if the library lacks a function that is essential. Otherwise GPUs that cannot be read
    /// would count as healthy.
    fn require_symbol<T>(
        &self,
        operation: &str,
        result: Result<T, NvmlError>,
    ) -> Result<Result<T, NvmlError>, String> {
        match result {
            Err(error @ NvmlError::FailedToLoadSymbol(_)) => Err(format!(
                "{operation}: {}",
                explain_error(&self.library_name, &error)
            )),
            result => Ok(result),
        }
    }

    /// Reads every GPU once. `is_ours` takes a GPU's index and a process id, and returns whether that process may use
    /// the GPU.
    pub fn read_all(
        &mut self,
        is_ours: impl Fn(u32, u32) -> bool,
    ) -> Result<Vec<(NvmlIdentity, GpuReading)>, String> {
        let count = self.require_symbol("count the GPUs", self.nvml.device_count())?;
        let count = count.map_err(|error| format!("count the GPUs: {error}"))?;
        self.known_gpus.resize(count as usize, None);
        let mut readings = Vec::new();
        for index in 0..count {
            match self.require_symbol("find a GPU", self.nvml.device_by_index(index))? {
                Ok(device) => {
                    if let Ok(identity) = self
                        .require_symbol("ask a GPU who it is", device.uuid())?
                        .map(|uuid| identify(&device, index, count, &uuid))
                    {
                        self.known_gpus[index as usize] =
                            identity.or(self.known_gpus[index as usize].take());
                    }
                    if let Some(identity) = &self.known_gpus[index as usize] {
                        readings.push((
                            identity.clone(),
                            read_device(&device, &|pid| is_ours(index, pid)),
                        ));
                    }
                }
                // A GPU that was never seen is not reported as lost; `gpu.expected` detects that it
                // is missing.
                Err(error) => {
                    if let Some(identity) = &self.known_gpus[index as usize] {
                        let reset_required = matches!(error, NvmlError::ResetRequired);
                        readings.push((
                            identity.clone(),
                            GpuReading {
                                lost: !reset_required,
                                reset_required,
                                ..GpuReading::default()
                            },
                        ));
                    }
                }
            }
        }
        Ok(readings)
    }
}

fn identify(device: &Device<'_>, index: u32, count: u32, uuid: &str) -> Option<NvmlIdentity> {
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
    let pci_address = device
        .pci_info()
        .map(|pci| pci.bus_id.to_ascii_lowercase())
        .unwrap_or_default();
    Some(NvmlIdentity {
        id,
        index,
        name,
        pci_address,
        nvlink_peers: (0..count).filter(is_linked).collect(),
    })
}

fn read_device(device: &Device<'_>, is_ours: &impl Fn(u32) -> bool) -> GpuReading {
    let mut builder = GpuReadingBuilder {
        reading: GpuReading::default(),
    };
    let temperature_c = builder.value_of(device.temperature(TemperatureSensor::Gpu));
    let memory = builder.value_of(device.memory_info());
    let utilization = builder.value_of(device.utilization_rates());
    let power_mw = builder.value_of(device.power_usage());
    let corrected_errors =
        builder.value_of(device.total_ecc_errors(MemoryError::Corrected, EccCounter::Volatile));
    let uncorrected_errors =
        builder.value_of(device.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile));
    let pcie_replays = builder
        .value_of(device.pcie_replay_counter())
        .map(u64::from);
    let throttle = builder.value_of(device.current_throttle_reasons());
    let ecc_enabled = builder
        .value_of(device.is_ecc_enabled())
        .map(|mode| mode.currently_enabled);
    let persistence_mode = builder.value_of(device.is_in_persistent_mode());
    let processes = builder
        .value_of(device.running_compute_processes())
        .unwrap_or_default();
    let nvlink_crc = nvlink_crc_errors(device, &mut builder);
    let [pending, failed, recovery_action] = read_fields(
        device,
        &mut builder,
        [
            NVML_FIELD_REMAP_PENDING,
            NVML_FIELD_REMAP_FAILED,
            NVML_FIELD_RECOVERY_ACTION,
        ],
    );
    let slowdown_reasons = ThrottleReasons::HW_SLOWDOWN
        | ThrottleReasons::HW_THERMAL_SLOWDOWN
        | ThrottleReasons::HW_POWER_BRAKE_SLOWDOWN;
    GpuReading {
        temperature_c,
        memory_used_bytes: memory.as_ref().map(|memory| memory.used),
        memory_bytes: memory.map(|memory| memory.total),
        utilization_percent: utilization.map(|rates| rates.gpu),
        power_mw,
        corrected_errors,
        uncorrected_errors,
        pcie_replays,
        nvlink_crc_errors: nvlink_crc,
        is_throttled: throttle.map(|reasons| reasons.intersects(slowdown_reasons)),
        remap_pending: pending.map(|value| value != 0),
        remap_failed: failed.map(|value| value != 0),
        recovery_action: recovery_action.and_then(|value| u32::try_from(value).ok()),
        ecc_enabled,
        persistence_mode,
        foreign_pid: processes
            .iter()
            .map(|process| process.pid)
            .find(|pid| !is_ours(*pid)),
        ..builder.reading
    }
}

/// Reads the checksum errors of each link; `None` for one that is inactive or does not exist.
///
/// Active links need not be consecutive: an H100 for PCIe has links 4 and 5 off by design, and any link can fail.
fn nvlink_crc_errors(
    device: &Device<'_>,
    builder: &mut GpuReadingBuilder,
) -> [Option<u64>; MAX_NVLINKS_PER_GPU] {
    std::array::from_fn(|index| {
        let link = device.link_wrapper_for(index as u32);
        if builder.value_of(link.is_active()) != Some(true) {
            return None;
        }
        builder.value_of(link.error_counter(ErrorCounter::DlCrcFlit))
    })
}

/// Reads the values of fields; `None` for each that the driver does not know.
fn read_fields<const N: usize>(
    device: &Device<'_>,
    builder: &mut GpuReadingBuilder,
    ids: [u32; N],
) -> [Option<u64>; N] {
    let samples = builder
        .value_of(device.field_values_for(&ids.map(FieldId)))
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

/// The result of waiting for an event on any GPU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NvmlEvent {
    Xid {
        id: GpuId,
        code: u32,
    },
    /// Another event, or one on a GPU that cannot be identified. The next reading shows more.
    Other,
    /// A GPU is lost. Until it is back, every wait returns this at once.
    GpuLost,
    TimedOut,
}

/// The events of all GPUs.
pub struct NvmlEventListener<'a> {
    set: EventSet<'a>,
    pub unsupported_gpus: Vec<GpuWithoutEventSupport>,
}

/// A GPU that reports no events.
pub struct GpuWithoutEventSupport {
    pub index: u32,
    pub reason: String,
}

impl<'a> NvmlEventListener<'a> {
    /// Registers for the events of every GPU that supports them. Fails if none does.
    pub fn register_all(nvml: &'a Nvml) -> Result<Self, String> {
        let count = nvml.device_count().map_err(|error| error.to_string())?;
        let mut unsupported_gpus: Vec<GpuWithoutEventSupport> = Vec::new();
        // If a GPU refuses, the whole set is lost. So start over without that GPU, at most once for
        // each.
        loop {
            let excluded: BTreeSet<u32> = unsupported_gpus.iter().map(|gpu| gpu.index).collect();
            if excluded.len() as u32 == count {
                return Err(unsupported_gpus
                    .pop()
                    .map_or_else(|| "there is no GPU".to_owned(), |gpu| gpu.reason));
            }
            let set = nvml.create_event_set().map_err(|error| error.to_string())?;
            let mut candidates = (0..count).filter(|index| !excluded.contains(index));
            match candidates.try_fold(set, |set, index| {
                register(nvml, index, set)
                    .map_err(|reason| GpuWithoutEventSupport { index, reason })
            }) {
                Ok(set) => {
                    return Ok(Self {
                        set,
                        unsupported_gpus,
                    });
                }
                Err(refused) => unsupported_gpus.push(refused),
            }
        }
    }

    /// Waits for the next event, for at most `timeout_ms`.
    pub fn wait(&self, timeout_ms: u32) -> Result<NvmlEvent, String> {
        let event = match self.set.wait(timeout_ms) {
            Ok(event) => event,
            Err(NvmlError::Timeout) => return Ok(NvmlEvent::TimedOut),
            Err(NvmlError::GpuLost) => return Ok(NvmlEvent::GpuLost),
            Err(error) => return Err(error.to_string()),
        };
        let id = event
            .device
            .uuid()
            .ok()
            .and_then(|uuid| GpuId::new(&uuid.to_ascii_lowercase()).ok());
        Ok(match (event.event_data, id) {
            (Some(XidError::Value(code)), Some(id)) => NvmlEvent::Xid {
                id,
                code: u32::try_from(code).unwrap_or(u32::MAX),
            },
            _ => NvmlEvent::Other,
        })
    }
}

/// Adds a GPU's events to a set, as far as the GPU supports them.
fn register<'a>(nvml: &'a Nvml, index: u32, set: EventSet<'a>) -> Result<EventSet<'a>, String> {
    let desired = EventTypes::CRITICAL_XID_ERROR | EventTypes::DOUBLE_BIT_ECC_ERROR;
    let device = nvml
        .device_by_index(index)
        .map_err(|error| error.to_string())?;
    let events = match device.supported_event_types() {
        Ok(supported) => desired & supported,
        Err(NvmlError::FailedToLoadSymbol(_) | NvmlError::NotSupported) => desired,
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
            let message = explain_error(OsStr::new("libnvidia-ml.so.1"), &error);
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
