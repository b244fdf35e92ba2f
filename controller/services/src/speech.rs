//! Transcribes a recording, in pieces of 30 s. Each piece is a turn, so a long recording takes turns with
//! other requests.
//!
//! A piece usually ends in the middle of a sentence. The next one therefore begins where its last whole
//! segment ends. A piece whose text repeats itself is decoded again, at a higher temperature each time.
//! Source: Radford et al. 2022, section 4.5.

mod loops;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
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
use izar_inference::gate::{Checked, Purpose};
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

/// By how much the temperature rises for each further attempt at a piece, up to 1.
const TEMPERATURE_STEP: f32 = 0.2;

/// How long a turn after the first is repeated.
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
    /// That of the first attempt, from 0 to 1.
    pub temperature: f32,
    /// The text is to be English, whatever is spoken.
    pub translates: bool,
}

/// A transcription that is under way.
pub struct Transcription {
    transcriber: Arc<Transcriber>,
    caller: Caller,
    ctx: RequestContext,
    asked: Asked,
    checked: Checked,
    served: Served,
    /// Two bytes for each sample.
    sound: Vec<u8>,
    memory: Charge,
    /// The sample at which the next piece begins.
    next: usize,
    prompt: Vec<Token>,
    wants_confidence: bool,
    temperature: f32,
    /// The token that names the task.
    task: Token,
    /// Whether the request's own turn has run.
    has_begun: bool,
}

/// One attempt at a piece.
#[derive(Default)]
struct Heard {
    tokens: Vec<Token>,
    confidence: Option<Confidence>,
    temperature: f32,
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
    pub temperature: f32,
    pub compression_ratio: f64,
    /// The model repeated itself at every temperature, and the repetition was cut. Words may be missing.
    pub is_looping: bool,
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
        let mut hint = recording.hint.to_owned();
        let model = Some(recording.model);
        let gate = transcriber
            .inference
            .gate(&caller, ctx.turn, model, Purpose::Transcription)
            .await?;
        let checked = gate.texts("prompt", vec![&mut hint]).await?;
        let recording = Recording {
            hint: &hint,
            ..recording
        };
        let task = task(&served, speech, &recording)?;
        let prompt = prompt(&served, speech, &recording, task)?;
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
            checked,
            served,
            sound,
            memory,
            next: 0,
            prompt,
            wants_confidence: recording.wants_confidence,
            temperature: recording.temperature,
            task,
            has_begun: false,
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
        let piece = self.sound[2 * first..][..2 * samples].to_vec();
        let heard = match self.may_have_speech(&piece).await? {
            true => self.decode(&piece).await?,
            false => Heard::default(),
        };

        let (zero, end) = (self.speech().zero, self.speech().end);
        let is_chosen = |token: &&Token| (end..zero).contains(token);
        let (chosen, tokens) = heard
            .tokens
            .split_at(heard.tokens.iter().take_while(is_chosen).count());
        self.prompt.extend(chosen);
        let (parts, done) = split(tokens, zero, samples);
        self.next += done;

        let is_looping = loops::is_looping(&self.text(tokens));
        let mut texts: Vec<_> = parts.iter().map(|(.., tokens)| tokens.to_vec()).collect();
        if is_looping {
            loops::cut(&mut texts, |tokens| self.text(tokens));
        }
        let compression_ratio = loops::compression_ratio(&self.text(&texts.concat()));
        let kept = parts
            .into_iter()
            .zip(texts)
            .filter(|(_, tokens)| !tokens.is_empty());
        let segment = |((start, end, _), tokens): (Part<'_>, Vec<Token>)| Segment {
            start: seconds(first + start),
            end: seconds(first + end),
            text: self.text(&tokens),
            tokens,
            seek: first / FRAME,
            temperature: heard.temperature,
            compression_ratio,
            is_looping,
            confidence: heard.confidence,
        };
        Ok(Some(kept.map(segment).collect()))
    }

    /// Returns the first attempt that does not loop. If all do, it returns the very first, which has the least
    /// chance in it.
    async fn decode(&mut self, piece: &[u8]) -> Result<Heard, Error> {
        if self.task != self.speech().transcribe && self.language().is_none() {
            // A worker that finds the language always transcribes, so it is stopped there.
            let found = self.attempt(piece, 0.0, Some(2)).await?;
            let language = found.tokens.first().copied();
            self.prompt.extend(
                language
                    .into_iter()
                    .flat_map(|language| [language, self.task]),
            );
        }

        let first = self.attempt(piece, self.temperature, None).await?;
        if !loops::is_looping(&self.text(&first.tokens)) {
            return Ok(first);
        }
        let steps = (1..=5_u8).map(|step| f32::from(step) * TEMPERATURE_STEP);
        for temperature in steps.filter(|temperature| *temperature > first.temperature) {
            let heard = self.attempt(piece, temperature, None).await?;
            if !loops::is_looping(&self.text(&heard.tokens)) {
                return Ok(heard);
            }
        }
        Ok(first)
    }

    /// Only the first turn may fail at once: after it, the client has paid for a part of the recording.
    async fn attempt(
        &mut self,
        piece: &[u8],
        temperature: f32,
        most: Option<u32>,
    ) -> Result<Heard, Error> {
        let has_begun = std::mem::replace(&mut self.has_begun, true);
        let hear = |ctx| self.hear(piece, ctx, temperature, most);
        match has_begun {
            false => hear(self.ctx).await,
            true => internal::persist(PATIENCE, || hear(self.ctx.next_turn())).await,
        }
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
        temperature: f32,
        most: Option<u32>,
    ) -> Result<Heard, Error> {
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
            self.checked,
        );
        admitted.work.prompt = self.prompt.clone();
        admitted.work.sampling.temperature = temperature;
        // The same recording always gets the same transcript.
        admitted.work.sampling.seed = temperature.to_bits().into();
        admitted.work.sampling.max_tokens =
            most.unwrap_or(self.served.context - self.prompt.len() as u32);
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
        Ok(Heard {
            tokens: choice.tokens,
            confidence,
            temperature,
        })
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

/// The token that tells the model whether to translate.
fn task(served: &Served, speech: &Speech, recording: &Recording<'_>) -> Result<Token, Error> {
    if !recording.translates {
        return Ok(speech.transcribe);
    }
    match served.text.encode_part("<|translate|>").as_deref() {
        Ok([token]) if !speech.languages.is_empty() => Ok(*token),
        _ => {
            let message = format!(
                "the model `{}` knows only English, and cannot translate",
                served.name()
            );
            Err(Error::invalid("model", message))
        }
    }
}

fn prompt(
    served: &Served,
    speech: &Speech,
    recording: &Recording<'_>,
    task: Token,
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
    match code.map(str::to_ascii_lowercase).as_deref() {
        // The worker detects it. Clients of whisper.cpp ask for that with `auto`.
        None | Some("auto") => {}
        Some("en") if speech.languages.is_empty() => {}
        Some(code) => {
            let message = format!(
                "the model does not know the language `{code:.20}`; use a code such as en or zh, or auto"
            );
            let language = speech
                .languages
                .get(code)
                .ok_or_else(|| Error::invalid("language", message))?;
            prompt.extend([*language, task]);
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
