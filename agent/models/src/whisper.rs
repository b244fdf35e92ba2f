//! Whisper: an encoder that hears 30 s of sound, and a decoder that writes what was said.
//!
//! Source: Radford et al. 2022; the order of operations is that of transformers, `modeling_whisper.py`.
//! `tests/golden/speech` has its transcript of a recording.

mod mel;
mod rules;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use burn::tensor::Tensor;
use izar_common::chat::{Logprobs, Token};
use izar_formats::model::weights::Source;
use izar_formats::model::whisper::{self as shape, POSITIONS, Stack};
use izar_kernels::cpu::isa::Isa;
use izar_kernels::cpu::small::View;
use izar_kernels::{LayerNorm, Linear, Ops, Recall, startup, values};
use izar_text::Speech;

use super::biased::{Reader, attention};
use super::{Error, LAYERS, Options, memory, warm_up};
use mel::Mel;

/// A piece counts as silent if the model thinks so with this probability, and the mean log-probability
/// of its transcript is below [`DOUBTFUL`]. Both are the values of OpenAI's implementation.
const SILENT: f32 = 0.6;
const DOUBTFUL: f32 = -1.0;

/// What the model has heard in one piece.
pub struct Transcript {
    pub tokens: Vec<Token>,
    /// How sure it is, as [`izar_common::chat::Task::Transcribe`] describes.
    pub confidence: Logprobs,
}

/// How tokens are drawn if not the likeliest are taken.
#[derive(Clone, Copy)]
pub struct Chance<'a> {
    /// Above 0.
    pub temperature: f32,
    /// A number in [0, 1) for each position of the transcript.
    pub uniform: &'a dyn Fn(usize) -> f64,
}

/// A loaded model.
pub struct Whisper {
    ops: Ops,
    shape: shape::Whisper,
    speech: Speech,
    mel: Mel,
    convolutions: [Linear; 2],
    /// `[POSITIONS, hidden]`.
    times: Tensor<2>,
    encoder: Vec<Layer>,
    encoder_norm: LayerNorm,
    /// The embedding, which is also the output layer.
    words: Linear,
    /// `[context, hidden]`.
    positions: Vec<f32>,
    decoder: Vec<(Layer, Cross)>,
    decoder_norm: LayerNorm,
}

struct Layer {
    attention_norm: LayerNorm,
    /// The outputs are queries, then keys, then values.
    qkv: Linear,
    output: Linear,
    norm: LayerNorm,
    up: Linear,
    down: Linear,
}

/// The decoder's attention to the sound.
struct Cross {
    norm: LayerNorm,
    query: Linear,
    /// The outputs are keys, then values.
    kv: Linear,
    output: Linear,
}

/// What a layer of the decoder attends to.
struct Memory {
    sound: Recall,
    tokens: Recall,
}

impl Whisper {
    /// Reads the weights. A card is checked first, and warmed up last.
    pub fn load(
        shape: shape::Whisper,
        speech: Speech,
        source: &Source,
        options: &Options,
    ) -> Result<Self, Error> {
        let ops = options.open()?;
        let Stack { layers, heads, .. } = shape.decoder;
        let recall_bytes = 8 * layers * (POSITIONS + shape.context) * shape.hidden;
        memory::check_fixed(options, &shape.tensors(), recall_bytes)?;
        for (heads, rows) in [(shape.encoder.heads, POSITIONS), (heads, 1)] {
            ops.self_test_encoder(options.device, attention(shape.hidden, heads), rows)
                .map_err(Error::Device)?;
        }
        let whisper = Self::read(ops, shape, speech, source, options)?;
        let remedy = warm_up::remedy(options, None);
        warm_up::once(options.device, remedy, "warming up with silence", || {
            let x = whisper.decode(whisper.speech.start, 0, &mut whisper.listen(&[]));
            values(whisper.words.forward(x))
        })?;
        Ok(whisper)
    }

    fn read(
        ops: Ops,
        shape: shape::Whisper,
        speech: Speech,
        source: &Source,
        options: &Options,
    ) -> Result<Self, Error> {
        let _step = startup::reading_weights(options.device);
        let hidden = shape.hidden;
        let loading = Reader {
            source,
            ops: &ops,
            prefix: "model.",
            format: options.format,
            terms: 2,
            hidden,
            epsilon: 1e-5,
        };
        let encoder =
            |at| loading.layer(&format!("encoder.layers.{at}"), shape.encoder.intermediate);
        let decoder = |at| {
            let name = format!("decoder.layers.{at}");
            Ok::<_, Error>((
                loading.layer(&name, shape.decoder.intermediate)?,
                loading.cross(&name)?,
            ))
        };
        let times = loading.read("encoder.embed_positions.weight", &[POSITIONS, hidden])?;
        let words = loading.read("decoder.embed_tokens.weight", &[shape.vocabulary, hidden])?;
        Ok(Self {
            mel: Mel::new(Isa::best(), shape.mels),
            convolutions: [
                loading.convolution("conv1", shape.mels)?,
                loading.convolution("conv2", hidden)?,
            ],
            times: ops.tensor(times, [POSITIONS, hidden]),
            encoder: (0..shape.encoder.layers)
                .map(encoder)
                .collect::<Result<_, _>>()?,
            encoder_norm: loading.norm("encoder.layer_norm")?,
            words: loading.pack(&words, hidden, None),
            positions: loading.read("decoder.embed_positions.weight", &[shape.context, hidden])?,
            decoder: (0..shape.decoder.layers)
                .map(decoder)
                .collect::<Result<_, _>>()?,
            decoder_norm: loading.norm("decoder.layer_norm")?,
            ops,
            shape,
            speech,
        })
    }

    /// Continues a prompt with the transcript of at most 30 s of sound, greedily unless there is a
    /// `chance`. If the prompt lacks the language, the result begins with it. Returns `None` soon after
    /// `stop` is set.
    ///
    /// The prompt has 1 to `context` tokens, all of the vocabulary.
    pub fn transcribe(
        &self,
        samples: &[i16],
        prompt: &[Token],
        most: usize,
        chance: Option<Chance<'_>>,
        stop: &AtomicBool,
    ) -> Option<Transcript> {
        let (speech, mut memories) = (&self.speech, self.listen(samples));
        let (mut tokens, mut begin) = (prompt.to_vec(), prompt.len());
        let (mut silence, mut logprob) = (f32::NEG_INFINITY, 0.0);
        for position in 0..self.shape.context.min(prompt.len() + most) - 1 {
            if stop.load(Relaxed) {
                return None;
            }
            let x = self.decode(tokens[position], position, &mut memories);
            let (is_start, is_last) = (
                tokens[position] == speech.start,
                position + 1 == tokens.len(),
            );
            if !is_start && !is_last {
                continue;
            }
            let mut logits = values(self.words.forward(x));
            if is_start {
                silence = logits[speech.silence as usize] - rules::log_sum(&logits);
            }
            if is_last && is_start && !speech.languages.is_empty() {
                tokens.extend([rules::language(speech, &logits), speech.transcribe]);
                begin = tokens.len();
            } else if is_last {
                let (token, its) = rules::draw(speech, &tokens[begin..], &mut logits, chance);
                logprob += its;
                if token == speech.end {
                    break;
                }
                tokens.push(token);
            }
        }
        let mean = logprob / (tokens.len() - begin + 1) as f32;
        if silence.exp() > SILENT && mean < DOUBTFUL {
            tokens.clear();
        }
        Some(Transcript {
            tokens: tokens.into_iter().skip(prompt.len()).take(most).collect(),
            confidence: Logprobs {
                logprob: mean,
                top: vec![(speech.silence, silence)],
            },
        })
    }

    /// Runs the encoder, and returns what each layer of the decoder starts with.
    fn listen(&self, samples: &[i16]) -> Vec<Memory> {
        let (ops, hidden, heads) = (&self.ops, self.shape.hidden, self.shape.encoder.heads);
        let [first, second] = &self.convolutions;
        let x = self.convolve(first, &self.mel.spectrogram(samples), self.shape.mels, 1);
        let mut x = self.convolve(second, &values(x), hidden, 2) + self.times.clone();

        let lengths = Arc::new(vec![POSITIONS]);
        for layer in &self.encoder {
            let qkv = layer
                .qkv
                .forward(ops.layer_norm(x.clone(), &layer.attention_norm));
            x = layer
                .output
                .forward_onto(ops.encode(attention(hidden, heads), qkv, &lengths), x);
            x = layer.feed_forward(ops, x);
        }
        let x = ops.layer_norm(x, &self.encoder_norm);

        let empty =
            |positions| Recall::new(ops, attention(hidden, self.shape.decoder.heads), positions);
        let memory = |(_, cross): &(Layer, Cross)| {
            let mut sound = empty(POSITIONS);
            sound.extend(cross.kv.forward(x.clone()));
            Memory {
                sound,
                tokens: empty(self.shape.context),
            }
        };
        self.decoder.iter().map(memory).collect()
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

    /// Reads one token. Returns the input of the output layer, `[1, hidden]`.
    fn decode(&self, token: Token, position: usize, memories: &mut [Memory]) -> Tensor<2> {
        let (ops, hidden) = (&self.ops, self.shape.hidden);
        let row = |values| ops.tensor(values, [1, hidden]);
        let x = self.words.embed(ops, [token as usize].into_iter());
        let mut x = x + row(self.positions[position * hidden..][..hidden].to_vec());
        for ((layer, cross), memory) in self.decoder.iter().zip(memories) {
            let qkv = layer
                .qkv
                .forward(ops.layer_norm(x.clone(), &layer.attention_norm));
            memory.tokens.extend(qkv.clone());
            x = layer.output.forward_onto(memory.tokens.attend(ops, qkv), x);

            let query = cross.query.forward(ops.layer_norm(x.clone(), &cross.norm));
            x = cross
                .output
                .forward_onto(memory.sound.attend(ops, query), x);
            x = layer.feed_forward(ops, x);
        }
        ops.layer_norm(x, &self.decoder_norm)
    }
}

impl Layer {
    fn feed_forward(&self, ops: &Ops, x: Tensor<2>) -> Tensor<2> {
        LAYERS.fetch_add(1, Relaxed);
        let inner = ops.gelu(self.up.forward(ops.layer_norm(x.clone(), &self.norm)));
        self.down.forward_onto(inner, x)
    }
}

impl Reader<'_> {
    /// Reads a convolution as a layer whose input is three rows in succession.
    fn convolution(&self, name: &str, channels: usize) -> Result<Linear, Error> {
        let weights = self.read(
            &format!("encoder.{name}.weight"),
            &[self.hidden, channels, 3],
        )?;
        let turned = |output| View::new(output, 3).transposed().to_vec();
        let weights: Vec<f32> = weights
            .chunks_exact(3 * channels)
            .flat_map(turned)
            .collect();
        let bias = self.read(&format!("encoder.{name}.bias"), &[self.hidden])?;
        Ok(self.pack(&weights, 3 * channels, Some(bias)))
    }

    fn layer(&self, name: &str, intermediate: usize) -> Result<Layer, Error> {
        let (attention, hidden) = (format!("{name}.self_attn."), self.hidden);
        Ok(Layer {
            attention_norm: self.norm(&format!("{name}.self_attn_layer_norm"))?,
            qkv: self.linear(&attention, &["q_proj", "k_proj", "v_proj"], hidden, hidden)?,
            output: self.linear(&attention, &["out_proj"], hidden, hidden)?,
            norm: self.norm(&format!("{name}.final_layer_norm"))?,
            up: self.linear(name, &[".fc1"], intermediate, hidden)?,
            down: self.linear(name, &[".fc2"], hidden, intermediate)?,
        })
    }

    fn cross(&self, name: &str) -> Result<Cross, Error> {
        let attention = format!("{name}.encoder_attn.");
        let linear = |parts| self.linear(&attention, parts, self.hidden, self.hidden);
        Ok(Cross {
            norm: self.norm(&format!("{name}.encoder_attn_layer_norm"))?,
            query: linear(&["q_proj"])?,
            kv: linear(&["k_proj", "v_proj"])?,
            output: linear(&["out_proj"])?,
        })
    }
}
