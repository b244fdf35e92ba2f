//! The config of a Whisper model, which transcribes speech, read from `config.json`.

use izar_common::manifest::WHISPER_ARCHITECTURE;

use super::Error;
use super::config::keys::{self, TrackedConfigObject};
use super::config::tensors::{TensorSpec, TensorSpecList};

/// Samples in a second of sound.
pub const SAMPLE_RATE_HZ: usize = 16_000;

/// The samples in one chunk of audio, which the encoder reads at once: 30 s.
pub const AUDIO_CHUNK_SAMPLES: usize = 30 * SAMPLE_RATE_HZ;

/// The encoder's positions, and the steps between timestamps: one for each 20 ms.
pub const WHISPER_ENCODER_POSITIONS: usize = 1500;

/// The sizes of a Whisper model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WhisperConfig {
    pub vocab_size: usize,
    /// The most tokens of prompt and transcript together.
    pub max_context: usize,
    /// The number of frequency bands that the encoder reads.
    pub mel_bins: usize,
    pub hidden_size: usize,
    pub encoder: WhisperLayersConfig,
    pub decoder: WhisperLayersConfig,
}

/// The sizes of the encoder's or the decoder's layers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WhisperLayersConfig {
    pub layers: usize,
    pub heads: usize,
    /// Inner width of a feed-forward block.
    pub intermediate_size: usize,
}

impl WhisperConfig {
    /// Reads `config.json`. Returns `None` if it describes something else.
    pub fn from_json(file: &str, text: &[u8]) -> Result<Option<Self>, Error> {
        let map = keys::parse_object(file, text)?;
        let keys = TrackedConfigObject::new(file, String::new(), &map);
        if keys.string("model_type")? != Some(WHISPER_ARCHITECTURE) {
            return Ok(None);
        }
        keys.allow_only("activation_function", "gelu")?;
        keys.allow_only("scale_embedding", false)?;
        keys.allow_only("tie_word_embeddings", true)?;
        keys.allow_only("max_source_positions", WHISPER_ENCODER_POSITIONS)?;

        let hidden_size = keys.size("d_model")?;
        let stack = |layers_key, heads_key, intermediate_key| {
            let stack = WhisperLayersConfig {
                layers: keys.size(layers_key)?,
                heads: keys.size(heads_key)?,
                intermediate_size: keys.size(intermediate_key)?,
            };
            if hidden_size.is_multiple_of(16 * stack.heads) {
                Ok(stack)
            } else {
                Err(keys.error(heads_key, "must divide `d_model` into multiples of 16"))
            }
        };
        Ok(Some(Self {
            vocab_size: keys.size("vocab_size")?,
            max_context: keys.size("max_target_positions")?,
            mel_bins: keys.size("num_mel_bins")?,
            hidden_size,
            encoder: stack(
                "encoder_layers",
                "encoder_attention_heads",
                "encoder_ffn_dim",
            )?,
            decoder: stack(
                "decoder_layers",
                "decoder_attention_heads",
                "decoder_ffn_dim",
            )?,
        }))
    }

    /// Lists every tensor that the model reads.
    pub fn tensors(&self) -> Vec<TensorSpec> {
        let hidden_size = self.hidden_size;
        let mut list = TensorSpecList::default();
        let mut add = |name: &str, shape: &[usize], has_bias: bool| {
            list.add(format!("model.{name}.weight"), shape);
            if has_bias {
                list.add(format!("model.{name}.bias"), &shape[..1]);
            }
        };
        add("encoder.conv1", &[hidden_size, self.mel_bins, 3], true);
        add("encoder.conv2", &[hidden_size, hidden_size, 3], true);
        add(
            "encoder.embed_positions",
            &[WHISPER_ENCODER_POSITIONS, hidden_size],
            false,
        );
        add(
            "decoder.embed_positions",
            &[self.max_context, hidden_size],
            false,
        );
        add(
            "decoder.embed_tokens",
            &[self.vocab_size, hidden_size],
            false,
        );
        for (side, stack, attentions) in [
            ("encoder", self.encoder, &["self_attn"][..]),
            ("decoder", self.decoder, &["self_attn", "encoder_attn"]),
        ] {
            add(&format!("{side}.layer_norm"), &[hidden_size], true);
            for layer in 0..stack.layers {
                let name = |part: &str| format!("{side}.layers.{layer}.{part}");
                for attention in attentions.iter().map(|part| name(part)) {
                    add(&format!("{attention}_layer_norm"), &[hidden_size], true);
                    for part in ["q", "k", "v", "out"] {
                        add(
                            &format!("{attention}.{part}_proj"),
                            &[hidden_size; 2],
                            part != "k",
                        );
                    }
                }
                add(&name("final_layer_norm"), &[hidden_size], true);
                add(&name("fc1"), &[stack.intermediate_size, hidden_size], true);
                add(&name("fc2"), &[hidden_size, stack.intermediate_size], true);
            }
        }
        list.into_specs()
    }
}
