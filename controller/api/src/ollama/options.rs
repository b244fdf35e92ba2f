//! The field `options` of a request.
//!
//! Those that place or size the model, such as `num_ctx` and `num_gpu`, are ignored: its deployment decides that.

use izar_inference::error::Error;
use izar_inference::input::{Options, within};
use izar_inference::omitted::Omitted;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::openai::parameters::{self, share};
use crate::openai::values::{Stop, Whole};

#[derive(Debug, Default, Deserialize, JsonSchema)]
pub struct Settings {
    temperature: Option<f64>,
    top_p: Option<f64>,
    top_k: Option<Whole>,
    min_p: Option<f64>,
    seed: Option<Whole>,
    num_predict: Option<Whole>,
    stop: Option<Stop>,
    repeat_penalty: Option<f64>,
    repeat_last_n: Option<Whole>,
    frequency_penalty: Option<f64>,
    presence_penalty: Option<f64>,
    typical_p: Option<f64>,
    tfs_z: Option<f64>,
    mirostat: Option<f64>,
}

impl Settings {
    pub fn read(self) -> Result<Options, Error> {
        // Front ends still offer these samplers, and their users cannot always switch them off.
        let mut omitted = Omitted::default();
        for (field, value, neutral) in [
            ("options.typical_p", self.typical_p, 1.0),
            ("options.tfs_z", self.tfs_z, 1.0),
            ("options.mirostat", self.mirostat, 0.0),
        ] {
            if value.is_some_and(|value| value != neutral) {
                omitted.add(field, "unsupported");
            }
        }

        let mut repetition_penalty = share("options.repeat_penalty", self.repeat_penalty, 2.0)?;
        match self.repeat_last_n {
            Some(Whole(0)) => repetition_penalty = Some(1.0),
            // The penalty applies to the whole text.
            Some(Whole(1..)) if repetition_penalty.is_some_and(|penalty| penalty != 1.0) => {
                omitted.add("options.repeat_last_n", "unsupported")
            }
            _ => {}
        }

        let penalty = |name, value| within(name, value, -2.0..=2.0).map(Option::unwrap_or_default);
        Ok(Options {
            temperature: within("options.temperature", self.temperature, 0.0..=2.0)?,
            // 0 would keep no token. The smallest positive number keeps only the most probable one.
            top_p: within("options.top_p", self.top_p, 0.0..=1.0)?
                .map(|share| share.max(f32::MIN_POSITIVE)),
            top_k: self.top_k.map(parameters::top_k).transpose()?,
            min_p: within("options.min_p", self.min_p, 0.0..=1.0)?,
            seed: self.seed.map(parameters::seed).transpose()?.flatten(),
            // As in Ollama, no number below 1 is a limit.
            max_tokens: self
                .num_predict
                .and_then(|Whole(most)| u64::try_from(most).ok())
                .filter(|most| *most > 0),
            stops: parameters::stops("options.stop", self.stop)?,
            repetition_penalty,
            frequency_penalty: penalty("options.frequency_penalty", self.frequency_penalty)?,
            presence_penalty: penalty("options.presence_penalty", self.presence_penalty)?,
            omitted,
            ..Options::default()
        })
    }
}
