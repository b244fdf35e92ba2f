//! vLLM's settings for image processors and logits processors. A setting that would change the answer is refused,
//! unless it is honoured or reported as omitted.

use izar_inference::error::Error;
use izar_inference::input::ImagePixelLimits;
use izar_inference::omissions::OmittedRequestFields;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::JsonInteger;

/// `mm_processor_kwargs`.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    min_pixels: Option<JsonInteger>,
    max_pixels: Option<JsonInteger>,
    /// The newer names of both.
    size: Option<Size>,
    // These are only for videos.
    #[schemars(skip)]
    #[serde(rename = "fps")]
    _fps: Option<IgnoredAny>,
    #[schemars(skip)]
    #[serde(rename = "do_sample_frames")]
    _do_sample_frames: Option<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Size {
    shortest_edge: Option<JsonInteger>,
    longest_edge: Option<JsonInteger>,
}

/// `vllm_xargs`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Extra {
    ngram_size: Option<JsonInteger>,
    #[schemars(skip)]
    #[serde(rename = "window_size")]
    _window_size: Option<IgnoredAny>,
    #[schemars(skip)]
    #[serde(rename = "whitelist_token_ids")]
    _whitelist_token_ids: Option<IgnoredAny>,
}

impl Settings {
    pub fn into_pixel_limits(self) -> Result<ImagePixelLimits, Error> {
        let size = self.size.unwrap_or_default();
        let parse_count = |name: &str, value: Option<JsonInteger>| match value {
            Some(JsonInteger(pixels @ 1..)) => Ok(Some(u32::try_from(pixels).unwrap_or(u32::MAX))),
            Some(_) => {
                let field = format!("mm_processor_kwargs.{name}");
                Err(Error::invalid(
                    &field,
                    format!("`{field}` must be at least 1"),
                ))
            }
            None => Ok(None),
        };
        Ok(ImagePixelLimits {
            min_pixels: parse_count("min_pixels", self.min_pixels)?
                .or(parse_count("size.shortest_edge", size.shortest_edge)?),
            max_pixels: parse_count("max_pixels", self.max_pixels)?
                .or(parse_count("size.longest_edge", size.longest_edge)?),
        })
    }
}

/// Reports `ngram_size` as omitted, because workers cannot forbid repeated n-grams. That changes only an answer which
/// loops, so the request runs.
pub fn report_omitted_xargs(extra: Option<Extra>, omissions: &mut OmittedRequestFields) {
    if extra.is_some_and(|extra| extra.ngram_size.is_some()) {
        omissions.add("vllm_xargs.ngram_size", "unsupported");
    }
}
