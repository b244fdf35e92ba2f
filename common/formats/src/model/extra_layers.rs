//! Finds layers that a checkpoint has, but its `config.json` does not count. Such a model would load, and
//! answer nonsense.
//!
//! Only an import checks this, so that models that are already stored keep loading.

use std::collections::HashMap;

use super::Error;
use super::config::tensors::TensorSpec;
use super::weights::WeightSource;

/// The name of a tensor in a layer: `model.layers.3.norm.weight` has `model.layers.`, 3 and `norm.weight`.
struct LayerTensorName<'a> {
    prefix: &'a str,
    index: usize,
    suffix: &'a str,
}

impl WeightSource {
    /// Refuses a checkpoint in which another layer follows the last layer in `specs`.
    pub fn refuse_extra_layers(&self, specs: &[TensorSpec]) -> Result<(), Error> {
        let Self::Safetensors(folder) = self else {
            return Ok(());
        };
        let has = |name: &str| folder.has_tensor(&folder.encoder_tensor_name(name));
        let in_layers = || {
            specs
                .iter()
                .filter_map(|tensor| parse_layer_name(&tensor.name))
        };
        let mut counts = HashMap::new();
        for LayerTensorName { prefix, index, .. } in in_layers() {
            let count = counts.entry(prefix).or_insert(0);
            *count = (index + 1).max(*count);
        }
        for LayerTensorName { prefix, suffix, .. } in in_layers().filter(|name| name.index == 0) {
            let count = counts[prefix];
            let name = format!("{prefix}{count}.{suffix}");
            // DeepSeek and GLM number their draft layer like the others.
            if has(&name) && !has(&format!("{prefix}{count}.enorm.weight")) {
                let reason = format!(
                    "belongs to layer {}, but config.json counts {count} (`num_hidden_layers`); use the config.json of these weights",
                    count + 1
                );
                return Err(self.tensor_error(&folder.encoder_tensor_name(&name), reason));
            }
        }
        Ok(())
    }
}

fn parse_layer_name(name: &str) -> Option<LayerTensorName<'_>> {
    let (prefix, rest) = name.split_at(name.find(|c: char| c.is_ascii_digit())?);
    let (index, suffix) = rest.split_once('.').filter(|_| prefix.ends_with('.'))?;
    Some(LayerTensorName {
        prefix,
        index: index.parse().ok()?,
        suffix,
    })
}
