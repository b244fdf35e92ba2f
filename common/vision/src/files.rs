//! The settings of a checkpoint that say how it wants its images.

use std::ops::RangeInclusive;

use serde_json::Value;

use crate::{Error, Filter};

/// A checkpoint's JSON files. One that is absent is `null`.
#[derive(Debug, Clone, Default)]
pub struct Files {
    /// `config.json`
    pub config: Value,
    /// `preprocessor_config.json`
    pub preprocessor: Value,
    /// `processor_config.json`
    pub processor: Value,
}

impl Files {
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
            other => Err(wrong(key, other, "true or false")),
        }
    }

    /// `resample`, which is one of Pillow's numbers.
    pub(crate) fn filter(&self, default: Filter) -> Result<Filter, Error> {
        let value = &self.settings()["resample"];
        match value.as_u64() {
            Some(1) => Ok(Filter::Lanczos),
            Some(2) => Ok(Filter::Bilinear),
            Some(3) => Ok(Filter::Bicubic),
            _ if value.is_null() => Ok(default),
            _ => Err(wrong("resample", value, "1, 2 or 3")),
        }
    }

    /// Refuses settings that turn a byte into another number than `(byte / 255 - mean) / deviation`,
    /// which is what the family's encoder does.
    pub(crate) fn check_normalization(
        &self,
        mean: [f64; 3],
        deviation: [f64; 3],
    ) -> Result<(), Error> {
        for key in ["do_resize", "do_rescale", "do_normalize"] {
            if !self.flag(key, true)? {
                return Err(wrong(key, &false.into(), "true"));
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
                return Err(wrong(key, value, format!("{expected:?}")));
            }
        }
        Ok(())
    }
}

/// Reads a whole number. `key` may be a path, such as `size.longest_edge`.
pub(crate) fn number(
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
            (least, most) if least == most => least.to_string(),
            (least, most) => format!("from {least} to {most}"),
        };
        wrong(key, value, expected)
    })
}

pub(crate) fn wrong(key: &str, found: &Value, expected: impl Into<String>) -> Error {
    Error::Setting {
        key: key.to_owned(),
        found: found.to_string(),
        expected: expected.into(),
    }
}
