//! Reads the settings of a checkpoint's image processor.

use std::ops::RangeInclusive;

use serde_json::Value;

use crate::{Error, ResampleFilter};

/// A checkpoint's JSON files. One that is absent is `null`.
#[derive(Debug, Clone, Default)]
pub struct ProcessorConfigFiles {
    /// `config.json`
    pub config: Value,
    /// `preprocessor_config.json`
    pub preprocessor: Value,
    /// `processor_config.json`
    pub processor: Value,
}

impl ProcessorConfigFiles {
    /// The settings of the image processor. transformers 5 saves them inside the processor's.
    pub(crate) fn settings(&self) -> &Value {
        match &self.processor["image_processor"] {
            Value::Null => &self.preprocessor,
            nested => nested,
        }
    }

    pub(crate) fn flag(&self, key: &str, default: bool) -> Result<bool, Error> {
        match &self.settings()[key] {
            Value::Null => Ok(default),
            Value::Bool(flag) => Ok(*flag),
            other => Err(setting_error(key, other, "true or false")),
        }
    }

    /// `resample`, which is one of Pillow's numbers.
    pub(crate) fn filter(&self, default: ResampleFilter) -> Result<ResampleFilter, Error> {
        let value = &self.settings()["resample"];
        match value.as_u64() {
            Some(1) => Ok(ResampleFilter::Lanczos),
            Some(2) => Ok(ResampleFilter::Bilinear),
            Some(3) => Ok(ResampleFilter::Bicubic),
            _ if value.is_null() => Ok(default),
            _ => Err(setting_error("resample", value, "1, 2 or 3")),
        }
    }

    /// Refuses settings that normalize a byte to anything but `(byte / 255 - mean) / deviation`, which is what the
    /// family's encoder does.
    pub(crate) fn check_normalization(
        &self,
        mean: [f64; 3],
        deviation: [f64; 3],
    ) -> Result<(), Error> {
        for key in ["do_resize", "do_rescale", "do_normalize"] {
            if !self.flag(key, true)? {
                return Err(setting_error(key, &false.into(), "true"));
            }
        }
        let all = [
            ("image_mean", &mean[..]),
            ("image_std", &deviation),
            ("rescale_factor", &[1.0 / 255.0]),
        ];
        for (key, expected) in all {
            let value = &self.settings()[key];
            let is_near = |(channel, expected): (usize, &f64)| {
                let number = value.get(channel).unwrap_or(value).as_f64();
                number.is_some_and(|number| (number - expected).abs() < 1e-6)
            };
            if !value.is_null() && !expected.iter().enumerate().all(is_near) {
                return Err(setting_error(key, value, format!("{expected:?}")));
            }
        }
        Ok(())
    }
}

/// Reads a whole number. `key` may be a path, such as `size.longest_edge`.
pub(crate) fn read_integer(
    file: &Value,
    key: &str,
    default: u32,
    range: RangeInclusive<u32>,
) -> Result<u32, Error> {
    let value = key.split('.').fold(file, |value, name| &value[name]);
    let value = match value {
        Value::Null => &default.into(),
        value => value,
    };
    let number = value.as_u64().and_then(|n| u32::try_from(n).ok());
    number.filter(|n| range.contains(n)).ok_or_else(|| {
        let expected = match range.into_inner() {
            (min, max) if min == max => min.to_string(),
            (min, max) => format!("from {min} to {max}"),
        };
        setting_error(key, value, expected)
    })
}

pub(crate) fn setting_error(key: &str, found: &Value, expected: impl Into<String>) -> Error {
    Error::Setting {
        key: key.to_owned(),
        found: found.to_string(),
        expected: expected.into(),
    }
}
