//! Small weights, such as those of a norm, which either the host or a GPU applies.

use std::ops::Deref;

use crate::Error;
use crate::layers::LayerLoader;

/// Weights in host memory, and their copy on the model's device.
pub struct HostDeviceVector {
    host_values: Vec<f32>,
    #[cfg(feature = "gpu")]
    pub tensor: burn::tensor::Tensor<1>,
}

impl HostDeviceVector {
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn new(loader: &LayerLoader<'_>, host_values: Vec<f32>) -> Self {
        Self {
            #[cfg(feature = "gpu")]
            tensor: loader.ops.tensor(host_values.clone(), [host_values.len()]),
            host_values,
        }
    }

    pub fn load(loader: &LayerLoader<'_>, name: &str, shape: &[usize]) -> Result<Self, Error> {
        Ok(Self::new(loader, loader.read_f32(name, shape)?))
    }
}

impl Deref for HostDeviceVector {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        &self.host_values
    }
}
