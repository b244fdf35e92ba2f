//! vLLM's settings for the processors of images and of logits. A setting that would change the answer is
//! refused, unless it is honoured or named as left out.

use izar_inference::error::Error;
use izar_inference::input::Pixels;
use izar_inference::omitted::Omitted;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Whole;

/// `mm_processor_kwargs`.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    min_pixels: Option<Whole>,
    max_pixels: Option<Whole>,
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
    shortest_edge: Option<Whole>,
    longest_edge: Option<Whole>,
}

/// `vllm_xargs`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Extra {
    ngram_size: Option<Whole>,
    #[schemars(skip)]
    #[serde(rename = "window_size")]
    _window_size: Option<IgnoredAny>,
    #[schemars(skip)]
    #[serde(rename = "whitelist_token_ids")]
    _whitelist_token_ids: Option<IgnoredAny>,
}

impl Settings {
    pub fn pixels(self) -> Result<Pixels, Error> {
        let size = self.size.unwrap_or_default();
        let count = |name: &str, given: Option<Whole>| match given {
            Some(Whole(pixels @ 1..)) => Ok(Some(u32::try_from(pixels).unwrap_or(u32::MAX))),
            Some(_) => {
                let field = format!("mm_processor_kwargs.{name}");
                Err(Error::invalid(
                    &field,
                    format!("`{field}` must be at least 1"),
                ))
            }
            None => Ok(None),
        };
        Ok(Pixels {
            least: count("min_pixels", self.min_pixels)?
                .or(count("size.shortest_edge", size.shortest_edge)?),
            most: count("max_pixels", self.max_pixels)?
                .or(count("size.longest_edge", size.longest_edge)?),
        })
    }
}

/// Workers cannot forbid repeated n-grams. That changes only an answer which loops, so the request runs.
pub fn note_extra(extra: Option<Extra>, omitted: &mut Omitted) {
    if extra.is_some_and(|extra| extra.ngram_size.is_some()) {
        omitted.add("vllm_xargs.ngram_size", "unsupported");
    }
}
