//! The shape of a Whisper model, which transcribes speech, read from `config.json`.

use izar_common::manifest::WHISPER;

use super::Error;
use super::config::keys::{self, Keys};
use super::config::tensors::{List, Wanted};

/// Samples in a second of sound.
pub const SAMPLE_RATE: usize = 16_000;

/// The samples that the model hears at once: 30 s.
pub const PIECE_SAMPLES: usize = 30 * SAMPLE_RATE;

/// The encoder's positions, and the steps between timestamps: one for each 20 ms.
pub const POSITIONS: usize = 1500;

/// The shape of a Whisper model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Whisper {
    pub vocabulary: usize,
    /// The most tokens of prompt and transcript together.
    pub context: usize,
    /// The number of frequency bands that the encoder reads.
    pub mels: usize,
    pub hidden: usize,
    pub encoder: Stack,
    pub decoder: Stack,
}

/// The shape of the encoder or the decoder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stack {
    pub layers: usize,
    pub heads: usize,
    /// Inner width of a feed-forward block.
    pub intermediate: usize,
}

impl Whisper {
    /// Reads `config.json`. Returns `None` if it describes something else.
    pub fn from_json(file: &str, text: &[u8]) -> Result<Option<Self>, Error> {
        let map = keys::parse(file, text)?;
        let keys = Keys::new(file, String::new(), &map);
        if keys.text("model_type")? != Some(WHISPER) {
            return Ok(None);
        }
        keys.only("activation_function", "gelu")?;
        keys.only("scale_embedding", false)?;
        keys.only("tie_word_embeddings", true)?;
        keys.only("max_source_positions", POSITIONS)?;

        let hidden = keys.size("d_model")?;
        let stack = |layers, heads, intermediate| {
            let stack = Stack {
                layers: keys.size(layers)?,
                heads: keys.size(heads)?,
                intermediate: keys.size(intermediate)?,
            };
            match hidden.is_multiple_of(16 * stack.heads) {
                true => Ok(stack),
                false => Err(keys.bad(heads, "must divide `d_model` into multiples of 16")),
            }
        };
        Ok(Some(Self {
            vocabulary: keys.size("vocab_size")?,
            context: keys.size("max_target_positions")?,
            mels: keys.size("num_mel_bins")?,
            hidden,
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
    pub fn tensors(&self) -> Vec<Wanted> {
        let (hidden, mut list) = (self.hidden, List::default());
        let mut add = |name: &str, shape: &[usize], is_biased: bool| {
            list.add(format!("model.{name}.weight"), shape);
            if is_biased {
                list.add(format!("model.{name}.bias"), &shape[..1]);
            }
        };
        add("encoder.conv1", &[hidden, self.mels, 3], true);
        add("encoder.conv2", &[hidden, hidden, 3], true);
        add("encoder.embed_positions", &[POSITIONS, hidden], false);
        add("decoder.embed_positions", &[self.context, hidden], false);
        add("decoder.embed_tokens", &[self.vocabulary, hidden], false);
        for (side, stack, attentions) in [
            ("encoder", self.encoder, &["self_attn"][..]),
            ("decoder", self.decoder, &["self_attn", "encoder_attn"]),
        ] {
            add(&format!("{side}.layer_norm"), &[hidden], true);
            for layer in 0..stack.layers {
                let name = |part: &str| format!("{side}.layers.{layer}.{part}");
                for attention in attentions.iter().map(|part| name(part)) {
                    add(&format!("{attention}_layer_norm"), &[hidden], true);
                    for part in ["q", "k", "v", "out"] {
                        add(
                            &format!("{attention}.{part}_proj"),
                            &[hidden; 2],
                            part != "k",
                        );
                    }
                }
                add(&name("final_layer_norm"), &[hidden], true);
                add(&name("fc1"), &[stack.intermediate, hidden], true);
                add(&name("fc2"), &[hidden, stack.intermediate], true);
            }
        }
        list.into_wanted()
    }
}
