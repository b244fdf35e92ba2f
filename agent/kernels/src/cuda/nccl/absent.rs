//! Takes the place of `library` in a build without CUDA, whose GPUs cannot be connected.

use crate::cuda::Error;
use crate::cuda::gpu::{Gpu, GpuBuffer};

#[derive(Debug, Clone, Copy)]
pub enum NcclHandle {}

impl NcclHandle {
    pub fn connect(_: &[Gpu]) -> Result<Vec<Self>, Error> {
        Err(Error::NoNccl)
    }

    pub fn all_gather(self, _: &Gpu, _: &GpuBuffer, _: &GpuBuffer) {
        match self {}
    }

    pub fn exchange(self, _: &Gpu, _: &[(usize, GpuBuffer)], _: &[(usize, GpuBuffer)]) {
        match self {}
    }
}
