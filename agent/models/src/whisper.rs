//! Whisper: an encoder for 30 s of audio, and a decoder that generates its transcript.
//!
//! Source: Radford et al. 2022; the order of operations is that of transformers, `modeling_whisper.py`.
//! `tests/golden/speech` has its transcript of a recording.

mod decoding;
mod mel;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use burn::tensor::Tensor;
use izar_common::chat::{TokenId, TokenLogprobs};
use izar_formats::model::weights::WeightSource;
use izar_formats::model::whisper::{WHISPER_ENCODER_POSITIONS, WhisperConfig, WhisperLayersConfig};
use izar_kernels::cpu::isa::Isa;
use izar_kernels::cpu::small_matmul::MatrixView;
use izar_kernels::{DeviceOps, LayerNorm, Linear, UnpagedKvCache, startup, values};
use izar_text::WhisperTokens;

use super::biased_layers::{BertWhisperLayerLoader, mha_shape};
use super::{Error, LAYER_PROGRESS_COUNTER, ModelOptions, memory, warm_up};
use mel::LogMelExtractor;

/// An audio chunk counts as silent if the no-speech token has more than this probability, and the mean log-probability
/// of its transcript is below [`SILENCE_MEAN_LOGPROB_THRESHOLD`]. Both are the values of OpenAI's implementation.
const NO_SPEECH_THRESHOLD: f32 = 0.6;
const SILENCE_MEAN_LOGPROB_THRESHOLD: f32 = -1.0;

/// The transcript of one audio chunk.
pub struct WhisperTranscript {
    pub tokens: Vec<TokenId>,
    /// The model's confidence, as [`izar_common::chat::JobTask::Transcribe`] describes.
    pub confidence: TokenLogprobs,
}

/// How tokens are sampled if decoding is not greedy.
#[derive(Clone, Copy)]
pub struct WhisperSamplingParams<'a> {
    /// Above 0.
    pub temperature: f32,
    /// A number in [0, 1) for each position of the transcript.
    pub uniform: &'a dyn Fn(usize) -> f64,
}

/// A loaded model.
pub struct WhisperModel {
    ops: DeviceOps,
    config: WhisperConfig,
    special_tokens: WhisperTokens,
    feature_extractor: LogMelExtractor,
    convolutions: [Linear; 2],
    /// `[WHISPER_ENCODER_POSITIONS, hidden]`.
    encoder_positions: Tensor<2>,
    encoder_layers: Vec<WhisperLayer>,
    encoder_norm: LayerNorm,
    /// The token embedding, which is also the LM head.
    token_embedding: Linear,
    /// `[max_context, hidden]`.
    decoder_positions: Vec<f32>,
    decoder_layers: Vec<(WhisperLayer, WhisperCrossAttention)>,
    decoder_norm: LayerNorm,
}

struct WhisperLayer {
    attention_norm: LayerNorm,
    /// The outputs are queries, then keys, then values.
    qkv: Linear,
    output: Linear,
    mlp_norm: LayerNorm,
    up: Linear,
    down: Linear,
}

/// The decoder's attention to the encoder's output.
struct WhisperCrossAttention {
    norm: LayerNorm,
    query: Linear,
    /// The outputs are keys, then values.
    kv: Linear,
    output: Linear,
}

/// The KV caches of one decoder layer.
struct WhisperKvCache {
    cross_attention: UnpagedKvCache,
    self_attention: UnpagedKvCache,
}

impl WhisperModel {
    /// Reads the weights. A GPU is checked first, and warmed up last.
    pub fn load(
        config: WhisperConfig,
        special_tokens: WhisperTokens,
        source: &WeightSource,
        options: &ModelOptions,
    ) -> Result<Self, Error> {
        let ops = options.open_device()?;
        let WhisperLayersConfig { layers, heads, .. } = config.decoder;
        let kv_cache_bytes =
            8 * layers * (WHISPER_ENCODER_POSITIONS + config.max_context) * config.hidden_size;
        memory::check_stateless_model_fits(options, &config.tensors(), kv_cache_bytes)?;
        for (heads, rows) in [
            (config.encoder.heads, WHISPER_ENCODER_POSITIONS),
            (heads, 1),
        ] {
            ops.self_test_encoder(options.device, mha_shape(config.hidden_size, heads), rows)
                .map_err(Error::Device)?;
        }
        let whisper = Self::load_weights(ops, config, special_tokens, source, options)?;
        let remedy = warm_up::overflow_advice(options, None);
        warm_up::run_once(options.device, remedy, "warming up with silence", || {
            let x = whisper.decode_token(
                whisper.special_tokens.start,
                0,
                &mut whisper.encode_audio(&[]),
            );
            values(whisper.token_embedding.forward(x))
        })?;
        Ok(whisper)
    }

    fn load_weights(
        ops: DeviceOps,
        config: WhisperConfig,
        special_tokens: WhisperTokens,
        source: &WeightSource,
        options: &ModelOptions,
    ) -> Result<Self, Error> {
        let _step = startup::begin_reading_weights(options.device);
        let hidden_size = config.hidden_size;
        let loader = BertWhisperLayerLoader {
            source,
            ops: &ops,
            prefix: "model.",
            format: options.weight_format,
            limits_rounding_loss: options.limits_rounding_loss,
            activation_terms: 2,
            hidden_size,
            norm_epsilon: 1e-5,
        };
        let encoder = |at| {
            loader.load_whisper_layer(
                &format!("encoder.layers.{at}"),
                config.encoder.intermediate_size,
            )
        };
        let decoder = |at| {
            let name = format!("decoder.layers.{at}");
            Ok::<_, Error>((
                loader.load_whisper_layer(&name, config.decoder.intermediate_size)?,
                loader.load_cross_attention(&name)?,
            ))
        };
        let times = loader.read_f32(
            "encoder.embed_positions.weight",
            &[WHISPER_ENCODER_POSITIONS, hidden_size],
        )?;
        let words = loader.read_f32(
            "decoder.embed_tokens.weight",
            &[config.vocab_size, hidden_size],
        )?;
        Ok(Self {
            feature_extractor: LogMelExtractor::new(Isa::best(), config.mel_bins),
            convolutions: [
                loader.load_convolution("conv1", config.mel_bins)?,
                loader.load_convolution("conv2", hidden_size)?,
            ],
            encoder_positions: ops.tensor(times, [WHISPER_ENCODER_POSITIONS, hidden_size]),
            encoder_layers: (0..config.encoder.layers)
                .map(encoder)
                .collect::<Result<_, _>>()?,
            encoder_norm: loader.load_norm("encoder.layer_norm")?,
            token_embedding: loader.pack_linear(&words, hidden_size, None),
            decoder_positions: loader.read_f32(
                "decoder.embed_positions.weight",
                &[config.max_context, hidden_size],
            )?,
            decoder_layers: (0..config.decoder.layers)
                .map(decoder)
                .collect::<Result<_, _>>()?,
            decoder_norm: loader.load_norm("decoder.layer_norm")?,
            ops,
            config,
            special_tokens,
        })
    }

    /// Continues a prompt with the transcript of at most 30 s of audio, greedily unless `sampling` is set. If the
    /// prompt lacks the language, the result begins with it. Returns `None` soon after `abort_flag` is set.
    ///
    /// The prompt has 1 to `max_context` tokens, all of the vocabulary.
    pub fn transcribe(
        &self,
        samples: &[i16],
        prompt: &[TokenId],
        max_tokens: usize,
        sampling: Option<WhisperSamplingParams<'_>>,
        abort_flag: &AtomicBool,
    ) -> Option<WhisperTranscript> {
        let special_tokens = &self.special_tokens;
        let mut kv_caches = self.encode_audio(samples);
        let mut tokens = prompt.to_vec();
        let mut transcript_start = prompt.len();
        let mut no_speech_logprob = f32::NEG_INFINITY;
        let mut logprob_sum = 0.0;
        for position in 0..self.config.max_context.min(prompt.len() + max_tokens) - 1 {
            if abort_flag.load(Relaxed) {
                return None;
            }
            let x = self.decode_token(tokens[position], position, &mut kv_caches);
            let is_start = tokens[position] == special_tokens.start;
            let is_last = position + 1 == tokens.len();
            if !is_start && !is_last {
                continue;
            }
            let mut logits = values(self.token_embedding.forward(x));
            if is_start {
                no_speech_logprob =
                    logits[special_tokens.silence as usize] - decoding::log_sum_exp(&logits);
            }
            if is_last && is_start && !special_tokens.languages.is_empty() {
                tokens.extend([
                    decoding::detect_language(special_tokens, &logits),
                    special_tokens.transcribe,
                ]);
                transcript_start = tokens.len();
            } else if is_last {
                let (token, token_logprob) = decoding::sample_next_token(
                    special_tokens,
                    &tokens[transcript_start..],
                    &mut logits,
                    sampling,
                );
                logprob_sum += token_logprob;
                if token == special_tokens.end {
                    break;
                }
                tokens.push(token);
            }
        }
        let mean_logprob = logprob_sum / (tokens.len() - transcript_start + 1) as f32;
        if no_speech_logprob.exp() > NO_SPEECH_THRESHOLD
            && mean_logprob < SILENCE_MEAN_LOGPROB_THRESHOLD
        {
            tokens.clear();
        }
        Some(WhisperTranscript {
            tokens: tokens
                .into_iter()
                .skip(prompt.len())
                .take(max_tokens)
                .collect(),
            confidence: TokenLogprobs {
                logprob: mean_logprob,
                top: vec![(special_tokens.silence, no_speech_logprob)],
            },
        })
    }

    /// Runs the encoder, and returns the initial KV caches of each decoder layer.
    fn encode_audio(&self, samples: &[i16]) -> Vec<WhisperKvCache> {
        let ops = &self.ops;
        let hidden = self.config.hidden_size;
        let heads = self.config.encoder.heads;
        let [first, second] = &self.convolutions;
        let x = self.convolve(
            first,
            &self.feature_extractor.spectrogram(samples),
            self.config.mel_bins,
            1,
        );
        let mut x = self.convolve(second, &values(x), hidden, 2) + self.encoder_positions.clone();

        let lengths = Arc::new(vec![WHISPER_ENCODER_POSITIONS]);
        for layer in &self.encoder_layers {
            let qkv = layer
                .qkv
                .forward(ops.layer_norm(x.clone(), &layer.attention_norm));
            x = layer.output.forward_add_residual(
                ops.encoder_attention(mha_shape(hidden, heads), qkv, &lengths),
                x,
            );
            x = layer.forward_mlp(ops, x);
        }
        let x = ops.layer_norm(x, &self.encoder_norm);

        let new_cache = |positions| {
            UnpagedKvCache::new(ops, mha_shape(hidden, self.config.decoder.heads), positions)
        };
        let layer_cache = |(_, cross): &(WhisperLayer, WhisperCrossAttention)| {
            let mut cross_attention = new_cache(WHISPER_ENCODER_POSITIONS);
            cross_attention.extend(cross.kv.forward(x.clone()));
            WhisperKvCache {
                cross_attention,
                self_attention: new_cache(self.config.max_context),
            }
        };
        self.decoder_layers.iter().map(layer_cache).collect()
    }

    /// Applies a convolution over three rows of `x`, `[rows, width]`, and then GELU.
    fn convolve(&self, kernel: &Linear, x: &[f32], width: usize, stride: usize) -> Tensor<2> {
        let edge = vec![0.0; width];
        let padded = [&edge[..], x, &edge].concat();
        let windows: Vec<_> = padded.windows(3 * width).step_by(stride * width).collect();
        let windows = self
            .ops
            .tensor(windows.concat(), [windows.len(), 3 * width]);
        self.ops.gelu(kernel.forward(windows))
    }

    /// Runs the decoder on one token. Returns the input of the LM head, `[1, hidden]`.
    fn decode_token(
        &self,
        token: TokenId,
        position: usize,
        kv_caches: &mut [WhisperKvCache],
    ) -> Tensor<2> {
        let ops = &self.ops;
        let hidden = self.config.hidden_size;
        let row = |values| ops.tensor(values, [1, hidden]);
        let x = self
            .token_embedding
            .embed(ops, [token as usize].into_iter());
        let mut x = x + row(self.decoder_positions[position * hidden..][..hidden].to_vec());
        for ((layer, cross), kv_cache) in self.decoder_layers.iter().zip(kv_caches) {
            let qkv = layer
                .qkv
                .forward(ops.layer_norm(x.clone(), &layer.attention_norm));
            kv_cache.self_attention.extend(qkv.clone());
            x = layer
                .output
                .forward_add_residual(kv_cache.self_attention.attend(ops, qkv), x);

            let query = cross.query.forward(ops.layer_norm(x.clone(), &cross.norm));
            x = cross
                .output
                .forward_add_residual(kv_cache.cross_attention.attend(ops, query), x);
            x = layer.forward_mlp(ops, x);
        }
        ops.layer_norm(x, &self.decoder_norm)
    }
}

impl WhisperLayer {
    fn forward_mlp(&self, ops: &DeviceOps, x: Tensor<2>) -> Tensor<2> {
        LAYER_PROGRESS_COUNTER.fetch_add(1, Relaxed);
        let activated = ops.gelu(self.up.forward(ops.layer_norm(x.clone(), &self.mlp_norm)));
        self.down.forward_add_residual(activated, x)
    }
}

impl BertWhisperLayerLoader<'_> {
    /// Reads a convolution as a layer whose input is three rows in succession.
    fn load_convolution(&self, name: &str, channels: usize) -> Result<Linear, Error> {
        let weights = self.read_f32(
            &format!("encoder.{name}.weight"),
            &[self.hidden_size, channels, 3],
        )?;
        let transposed = |output| MatrixView::new(output, 3).transposed().to_vec();
        let weights: Vec<f32> = weights
            .chunks_exact(3 * channels)
            .flat_map(transposed)
            .collect();
        let bias = self.read_f32(&format!("encoder.{name}.bias"), &[self.hidden_size])?;
        Ok(self.pack_linear(&weights, 3 * channels, Some(bias)))
    }

    fn load_whisper_layer(
        &self,
        name: &str,
        intermediate_size: usize,
    ) -> Result<WhisperLayer, Error> {
        let attention = format!("{name}.self_attn.");
        let hidden = self.hidden_size;
        Ok(WhisperLayer {
            attention_norm: self.load_norm(&format!("{name}.self_attn_layer_norm"))?,
            qkv: self.load_linear(&attention, &["q_proj", "k_proj", "v_proj"], hidden, hidden)?,
            output: self.load_linear(&attention, &["out_proj"], hidden, hidden)?,
            mlp_norm: self.load_norm(&format!("{name}.final_layer_norm"))?,
            up: self.load_linear(name, &[".fc1"], intermediate_size, hidden)?,
            down: self.load_linear(name, &[".fc2"], hidden, intermediate_size)?,
        })
    }

    fn load_cross_attention(&self, name: &str) -> Result<WhisperCrossAttention, Error> {
        let attention = format!("{name}.encoder_attn.");
        let linear =
            |parts| self.load_linear(&attention, parts, self.hidden_size, self.hidden_size);
        Ok(WhisperCrossAttention {
            norm: self.load_norm(&format!("{name}.encoder_attn_layer_norm"))?,
            query: linear(&["q_proj"])?,
            kv: linear(&["k_proj", "v_proj"])?,
            output: linear(&["out_proj"])?,
        })
    }
}
