//! Transcribes a recording, in pieces of 30 s. Each piece is a turn, so a long recording takes turns with
//! other requests.
//!
//! A piece usually ends in the middle of a sentence. The next one therefore begins where its last whole
//! segment ends. Source: Radford et al. 2022, section 4.5.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::ZlibEncoder;
use izar_cluster::agents::Agents;
use izar_common::chat::{Task, Token};
use izar_common::tasks::spawn_blocking;
use izar_common::wire::level;
use izar_documents::{audio, reader};
use izar_formats::model::whisper::{PIECE_SAMPLES, POSITIONS, SAMPLE_RATE};
use izar_inference::admit::Admitted;
use izar_inference::auth::Caller;
use izar_inference::budget::Budget;
use izar_inference::error::Error;
use izar_inference::evidence::Asked;
use izar_inference::memory::{self, Charge};
use izar_inference::models::{self, Models, Served, Wanted};
use izar_inference::request_context::RequestContext;
use izar_inference::{Handles, Inference, internal};
use izar_text::Speech;

/// The samples between two timestamps.
const TICK: usize = PIECE_SAMPLES / POSITIONS;

/// The samples in a frame of the spectrogram: 10 ms.
const FRAME: usize = SAMPLE_RATE / 100;

/// A rest of less than this many samples (0.1 s) holds no word, but a model would make one up.
const LEAST_SAMPLES: usize = SAMPLE_RATE / 10;

/// How long a piece after the first is repeated.
const PATIENCE: Duration = Duration::from_secs(60);

/// What all transcriptions share.
pub struct Transcriber {
    agents: Agents,
    inference: Arc<Inference>,
    models: Arc<Models>,
    budget: Arc<Budget>,
}

/// What a client wants transcribed.
pub struct Recording<'a> {
    pub model: &'a str,
    pub file: &'a Bytes,
    /// A code such as `en`. `None`: the model decides from the first piece.
    pub language: Option<&'a str>,
    /// Words that may occur, such as the names of drugs.
    pub hint: &'a str,
    pub wants_confidence: bool,
}

/// A transcription that is under way.
pub struct Transcription {
    transcriber: Arc<Transcriber>,
    caller: Caller,
    ctx: RequestContext,
    asked: Asked,
    served: Served,
    /// Two bytes for each sample.
    sound: Vec<u8>,
    memory: Charge,
    /// The sample at which the next piece begins.
    next: usize,
    prompt: Vec<Token>,
    wants_confidence: bool,
}

/// A sentence or a part of one. Times are in seconds.
#[derive(Debug, Clone, PartialEq)]
pub struct Segment {
    pub start: f64,
    pub end: f64,
    /// Usually begins with a space.
    pub text: String,
    pub tokens: Vec<Token>,
    /// The frame at which its piece begins. As in OpenAI's implementation, the fields from here on
    /// describe the whole piece.
    pub seek: usize,
    pub compression_ratio: f64,
    /// `None` if it is not wanted, or while an agent is too old to report it.
    pub confidence: Option<Confidence>,
}

/// How sure the model is of a piece.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Confidence {
    /// The mean log-probability of its tokens, with timestamps and the end.
    pub avg_logprob: f32,
    pub no_speech_prob: f32,
}

/// A segment in a piece: the samples at which it begins and ends, and its text.
type Part<'a> = (usize, usize, &'a [Token]);

impl Transcriber {
    pub fn new(handles: &Handles, agents: Agents) -> Arc<Self> {
        Arc::new(Self {
            agents,
            inference: handles.inference.clone(),
            models: handles.models.clone(),
            budget: handles.budget.clone(),
        })
    }
}

impl Transcription {
    /// Checks a request, and decodes its recording.
    pub async fn new(
        transcriber: Arc<Transcriber>,
        caller: Caller,
        ctx: RequestContext,
        recording: Recording<'_>,
    ) -> Result<Self, Error> {
        // Recordings are too large for the audit trail.
        let asked = Asked {
            text: None,
            ..transcriber.inference.asked(&caller, recording.file)
        };
        let served = transcriber.models.find(&caller, recording.model)?;
        let Some(speech) = served.text.speech() else {
            return Err(models::unsuited(
                &transcriber.models.config(),
                &caller,
                recording.model,
                Wanted::Transcripts,
            ));
        };
        let prompt = prompt(&served, speech, &recording)?;
        let mut memory = transcriber.budget.open(&caller.tenant, &caller.key.id);
        let _process = transcriber
            .budget
            .shares
            .readers
            .enter(&caller.tenant)
            .await?;
        let reserve = |bytes| memory.reserve(bytes).map_err(Error::from);
        let sound = reader::recording(recording.file, reserve).await?;
        Ok(Self {
            transcriber,
            caller,
            ctx,
            asked,
            served,
            sound,
            memory,
            next: 0,
            prompt,
            wants_confidence: recording.wants_confidence,
        })
    }

    pub fn seconds(&self) -> f64 {
        seconds(self.sound.len() / 2)
    }

    /// The code of the language, once it is known.
    pub fn language(&self) -> Option<&str> {
        let languages = &self.speech().languages;
        let known = languages
            .iter()
            .find(|(_, token)| self.prompt.contains(token));
        known
            .map(|(code, _)| &**code)
            .or(languages.is_empty().then_some("en"))
    }

    /// Transcribes the next piece. Returns `None` after the last one.
    pub async fn next(&mut self) -> Result<Option<Vec<Segment>>, Error> {
        let (first, samples) = (
            self.next,
            PIECE_SAMPLES.min(self.sound.len() / 2 - self.next),
        );
        if first > 0 && samples < LEAST_SAMPLES {
            return Ok(None);
        }
        let piece = &self.sound[2 * first..][..2 * samples];
        let (tokens, confidence) = match first {
            _ if !self.may_have_speech(piece).await? => (Vec::new(), None),
            0 => self.hear(piece, self.ctx).await?,
            _ => internal::persist(PATIENCE, || self.hear(piece, self.ctx.next_turn())).await?,
        };

        let (zero, end) = (self.speech().zero, self.speech().end);
        let chosen = tokens
            .iter()
            .take_while(|token| (end..zero).contains(token))
            .count();
        self.prompt.extend(&tokens[..chosen]);
        let (parts, heard) = split(&tokens[chosen..], zero, samples);
        self.next += heard;
        let compression_ratio = compression_ratio(self.text(&tokens).trim());
        let segment = |(start, end, tokens): Part<'_>| Segment {
            start: seconds(first + start),
            end: seconds(first + end),
            text: self.text(tokens),
            tokens: tokens.to_vec(),
            seek: first / FRAME,
            compression_ratio,
            confidence,
        };
        Ok(Some(parts.into_iter().map(segment).collect()))
    }

    /// Models hear words in silence, noise and ringing.
    async fn may_have_speech(&self, piece: &[u8]) -> Result<bool, Error> {
        let piece = piece.to_vec();
        let examined = spawn_blocking(move || audio::may_have_speech(&piece));
        examined.await.map_err(|_| Error::Stopping)
    }

    async fn hear(
        &self,
        piece: &[u8],
        ctx: RequestContext,
    ) -> Result<(Vec<Token>, Option<Confidence>), Error> {
        let mut memory = self.memory.another();
        memory.grow(memory::TURN_BYTES + 2 * piece.len())?;
        let (task, caller) = (Task::Transcribe(piece.to_vec()), self.caller.clone());
        let mut admitted = Admitted::plain(
            ctx,
            caller,
            self.served.clone(),
            task,
            self.asked.clone(),
            memory,
        );
        admitted.work.prompt = self.prompt.clone();
        admitted.work.sampling.temperature = 0.0;
        admitted.work.sampling.max_tokens = self.served.context - self.prompt.len() as u32;
        admitted.work.sampling.logprobs =
            (self.wants_confidence && self.agents_report_confidence()).then_some(1);
        let choice = self
            .transcriber
            .inference
            .answer(admitted)
            .await?
            .choices
            .remove(0);
        let confidence = choice.scored.first().and_then(|scored| {
            let (_, silence) = scored.top.first()?;
            Some(Confidence {
                avg_logprob: scored.logprob?,
                no_speech_prob: silence.exp(),
            })
        });
        Ok((choice.tokens, confidence))
    }

    /// An older agent fails a job that asks for it. One that is not connected may be back before the job
    /// is placed.
    fn agents_report_confidence(&self) -> bool {
        let fleet = self.transcriber.agents.fleet();
        fleet
            .agents
            .values()
            .all(|agent| agent.level >= level::SECOND)
    }

    /// The words among some tokens.
    fn text(&self, tokens: &[Token]) -> String {
        let words = tokens.iter().filter(|token| **token < self.speech().end);
        let bytes: Vec<u8> = words
            .flat_map(|token| self.served.text.token_bytes(*token))
            .copied()
            .collect();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    fn speech(&self) -> &Speech {
        self.served.text.speech().expect("it was checked")
    }
}

fn prompt(
    served: &Served,
    speech: &Speech,
    recording: &Recording<'_>,
) -> Result<Vec<Token>, Error> {
    let mut prompt = Vec::new();
    let hint = recording.hint.trim();
    if !hint.is_empty() {
        // As in OpenAI's implementation, the end of a long hint counts.
        let end = &hint[hint.ceil_char_boundary(hint.len().saturating_sub(4096))..];
        let mut tokens = served
            .text
            .encode_part(&format!(" {end}"))
            .map_err(|error| Error::invalid("prompt", error.to_string()))?;
        tokens.retain(|token| *token < speech.end);
        prompt.push(speech.previous);
        prompt.extend(
            &tokens[tokens
                .len()
                .saturating_sub((served.context as usize / 2).saturating_sub(1))..],
        );
    }
    prompt.push(speech.start);

    // Browsers send codes such as zh-CN.
    let code = recording
        .language
        .and_then(|code| code.split(['-', '_']).next());
    match code.map(str::to_ascii_lowercase) {
        None => {}
        Some(code) if code == "en" && speech.languages.is_empty() => {}
        Some(code) => {
            let message = format!(
                "the model does not know the language `{code:.20}`; use a code such as en or zh"
            );
            let language = speech
                .languages
                .get(&code)
                .ok_or_else(|| Error::invalid("language", message))?;
            prompt.extend([*language, speech.transcribe]);
        }
    }
    Ok(prompt)
}

/// Finds the segments in the tokens of a piece, and how many of its samples are done.
fn split(tokens: &[Token], zero: Token, samples: usize) -> (Vec<Part<'_>>, usize) {
    let (mut segments, mut start, mut from) = (Vec::new(), 0, 0);
    for (at, token) in tokens
        .iter()
        .enumerate()
        .filter(|(_, token)| **token >= zero)
    {
        let time = samples.min((token - zero) as usize * TICK);
        if at > from {
            segments.push((start, time, &tokens[from..at]));
        }
        (start, from) = (time, at + 1);
    }
    let is_closed = matches!(tokens, [.., text, time] if *text < zero && *time >= zero);
    match segments.last() {
        _ if is_closed => (segments, samples),
        // What follows was cut off, and is heard again.
        Some(&(_, end, _)) if end > 0 => (segments, end),
        _ => {
            segments.extend((from < tokens.len()).then(|| (start, samples, &tokens[from..])));
            (segments, samples)
        }
    }
}

/// How many times smaller zlib makes a text. A model that repeats itself gets a high value.
fn compression_ratio(text: &str) -> f64 {
    let mut encoder = ZlibEncoder::new(io::sink(), Compression::default());
    let written = encoder
        .write_all(text.as_bytes())
        .and_then(|()| encoder.try_finish());
    written.expect("a sink takes everything");
    text.len() as f64 / encoder.total_out() as f64
}

fn seconds(samples: usize) -> f64 {
    (samples * 1000 / SAMPLE_RATE) as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_piece_begins_after_the_last_whole_segment() {
        let heard = |tokens: &[Token]| {
            let (segments, done) = split(tokens, 100, 50 * TICK);
            let ends = segments.iter().map(|(_, end, _)| end / TICK);
            (ends.collect::<Vec<_>>(), done / TICK)
        };
        assert_eq!(heard(&[100, 1, 110, 110, 2, 120]), (vec![10, 20], 50));
        assert_eq!(heard(&[100, 1, 110, 112]), (vec![10], 10));
        assert_eq!(heard(&[100, 1, 110, 110, 2]), (vec![10], 10));
        assert_eq!(heard(&[100, 1, 2]), (vec![50], 50));
        assert_eq!(heard(&[]), (vec![], 50));
    }
}
