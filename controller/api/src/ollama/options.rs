//! The field `options` of a request.
//!
//! Options that place or size the model, such as `num_ctx` and `num_gpu`, are ignored: its deployment decides that.

use izar_inference::error::Error;
use izar_inference::input::{GenerationOptions, check_range};
use izar_inference::omissions::OmittedRequestFields;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::openai::parameters::{self, positive_up_to};
use crate::openai::values::{JsonInteger, StopStringsParam};

#[derive(Debug, Default, Deserialize, JsonSchema)]
pub struct Settings {
    temperature: Option<f64>,
    top_p: Option<f64>,
    top_k: Option<JsonInteger>,
    min_p: Option<f64>,
    seed: Option<JsonInteger>,
    num_predict: Option<JsonInteger>,
    stop: Option<StopStringsParam>,
    repeat_penalty: Option<f64>,
    repeat_last_n: Option<JsonInteger>,
    frequency_penalty: Option<f64>,
    presence_penalty: Option<f64>,
    typical_p: Option<f64>,
    tfs_z: Option<f64>,
    mirostat: Option<f64>,
}

impl Settings {
    pub fn into_options(self) -> Result<GenerationOptions, Error> {
        // Front ends still offer these samplers, and their users cannot always switch them off.
        let mut omissions = OmittedRequestFields::default();
        for (field, value, neutral) in [
            ("options.typical_p", self.typical_p, 1.0),
            ("options.tfs_z", self.tfs_z, 1.0),
            ("options.mirostat", self.mirostat, 0.0),
        ] {
            if value.is_some_and(|value| value != neutral) {
                omissions.add(field, "unsupported");
            }
        }

        let mut repetition_penalty =
            positive_up_to("options.repeat_penalty", self.repeat_penalty, 2.0)?;
        match self.repeat_last_n {
            Some(JsonInteger(0)) => repetition_penalty = Some(1.0),
            // The penalty applies to the whole text.
            Some(JsonInteger(1..)) if repetition_penalty.is_some_and(|penalty| penalty != 1.0) => {
                omissions.add("options.repeat_last_n", "unsupported")
            }
            _ => {}
        }

        let penalty =
            |name, value| check_range(name, value, -2.0..=2.0).map(Option::unwrap_or_default);
        Ok(GenerationOptions {
            temperature: check_range("options.temperature", self.temperature, 0.0..=2.0)?,
            // 0 would keep no token. The smallest positive number keeps only the most probable one.
            top_p: check_range("options.top_p", self.top_p, 0.0..=1.0)?
                .map(|share| share.max(f32::MIN_POSITIVE)),
            top_k: self.top_k.map(parameters::parse_top_k).transpose()?,
            min_p: check_range("options.min_p", self.min_p, 0.0..=1.0)?,
            seed: self.seed.map(parameters::parse_seed).transpose()?.flatten(),
            // As in Ollama, a number below 1 means no limit.
            max_tokens: self
                .num_predict
                .and_then(|JsonInteger(max_tokens)| u64::try_from(max_tokens).ok())
                .filter(|max_tokens| *max_tokens > 0),
            stop_strings: parameters::parse_stops("options.stop", self.stop)?,
            repetition_penalty,
            frequency_penalty: penalty("options.frequency_penalty", self.frequency_penalty)?,
            presence_penalty: penalty("options.presence_penalty", self.presence_penalty)?,
            omissions,
            ..GenerationOptions::default()
        })
    }
}
