//! Finds layers that a checkpoint has, but its `config.json` does not count. Such a model would load, and
//! answer nonsense.
//!
//! Only an import checks this, so that models that are already stored keep loading.

use std::collections::HashMap;

use super::Error;
use super::config::tensors::Wanted;
use super::weights::Source;

impl Source {
    /// Refuses a checkpoint in which another layer follows the last of the `wanted` ones.
    pub fn refuse_surplus(&self, wanted: &[Wanted]) -> Result<(), Error> {
        let Self::Safetensors(folder) = self else {
            return Ok(());
        };
        let has = |name: &str| folder.has(&folder.encoder_name(name));
        let in_layers = || wanted.iter().filter_map(|tensor| split(&tensor.name));
        let mut counts = HashMap::new();
        for (stack, index, _) in in_layers() {
            let count = counts.entry(stack).or_insert(0);
            *count = (index + 1).max(*count);
        }
        for (stack, _, part) in in_layers().filter(|(_, index, _)| *index == 0) {
            let count = counts[stack];
            let name = format!("{stack}{count}.{part}");
            // DeepSeek and GLM number their draft layer like the others.
            if has(&name) && !has(&format!("{stack}{count}.enorm.weight")) {
                let reason = format!(
                    "belongs to layer {}, but config.json counts {count} (`num_hidden_layers`); use the config.json of these weights",
                    count + 1
                );
                return Err(self.bad(&folder.encoder_name(&name), reason));
            }
        }
        Ok(())
    }
}

/// `("model.layers.", 3, "norm.weight")` for `model.layers.3.norm.weight`.
fn split(name: &str) -> Option<(&str, usize, &str)> {
    let (stack, rest) = name.split_at(name.find(|c: char| c.is_ascii_digit())?);
    let (index, part) = rest.split_once('.').filter(|_| stack.ends_with('.'))?;
    Some((stack, index.parse().ok()?, part))
}
