//! Small weights, such as those of a norm, which either the host or a card applies.

use std::ops::Deref;

use crate::Error;
use crate::layers::Loading;

/// Numbers in host memory, and their copy on the model's device.
pub struct Vector {
    numbers: Vec<f32>,
    #[cfg(feature = "gpu")]
    pub tensor: burn::tensor::Tensor<1>,
}

impl Vector {
    #[cfg_attr(not(feature = "gpu"), allow(unused_variables))]
    pub fn new(loading: &Loading<'_>, numbers: Vec<f32>) -> Self {
        Self {
            #[cfg(feature = "gpu")]
            tensor: loading.ops.tensor(numbers.clone(), [numbers.len()]),
            numbers,
        }
    }

    pub fn load(loading: &Loading<'_>, name: &str, shape: &[usize]) -> Result<Self, Error> {
        Ok(Self::new(loading, loading.rows(name, shape)?))
    }
}

impl Deref for Vector {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        &self.numbers
    }
}
