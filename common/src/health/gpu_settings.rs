//! Settings of a GPU that an operator should change. They are no faults, so the GPU stays healthy and keeps its work.
//!
//! They travel as the `reason` of a healthy GPU, which controllers of every version pass on and show.

use super::gpu::{GpuState, GpuStatus};

const WARNING_SEPARATOR: &str = "; ";

/// A setting that is not as it should be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GpuSettingWarning {
    EccOff,
    PersistenceModeOff,
}

impl GpuSettingWarning {
    pub const ALL: [Self; 2] = [Self::EccOff, Self::PersistenceModeOff];

    /// The reason that a healthy GPU with these warnings reports.
    pub fn join(warnings: impl Iterator<Item = Self>) -> String {
        Vec::from_iter(warnings.map(Self::as_str)).join(WARNING_SEPARATOR)
    }

    /// Whether a GPU reports this warning.
    pub fn is_reported_by(self, gpu: &GpuStatus) -> bool {
        let mut warnings = gpu.reason.split(WARNING_SEPARATOR);
        gpu.state == GpuState::Healthy && warnings.any(|warning| warning == self.as_str())
    }

    /// Agents and the doctor may have different versions, so these texts must not change.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::EccOff => "ECC is off, so memory errors go unnoticed",
            Self::PersistenceModeOff => "persistence mode is off",
        }
    }
}
