//! Transcribes a recording, in chunks of 30 s. Each chunk is a turn, so other requests can run between the chunks of a
//! long recording.
//!
//! A chunk usually ends in the middle of a sentence. The next one therefore begins where its last whole segment ends. A
//! chunk whose text repeats itself is decoded again, at a higher temperature each time. Source: Radford et al. 2022,
//! section 4.5.

mod repetition;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use izar_common::chat::{JobTask, TokenId};
use izar_common::tasks::spawn_blocking;
use izar_documents::{audio, reader};
use izar_formats::model::whisper::{
    AUDIO_CHUNK_SAMPLES, SAMPLE_RATE_HZ, WHISPER_ENCODER_POSITIONS,
};
use izar_inference::admit::AdmittedRequest;
use izar_inference::audit_content::AuditedRequestBody;
use izar_inference::auth::ApiCaller;
use izar_inference::budget::MemoryAndThreadBudget;
use izar_inference::error::Error;
use izar_inference::gate::{ContentCheckProof, GatedTextPurpose, TranscriptFilter};
use izar_inference::memory::{self, MemoryReservation};
use izar_inference::models::{self, ModelResolver, ModelTask, ResolvedModel};
use izar_inference::request_context::RequestContext;
use izar_inference::{InferenceHandles, InferenceService, internal};
use izar_text::WhisperTokens;

/// The samples between two timestamps.
const AUDIO_SAMPLES_PER_TIMESTAMP: usize = AUDIO_CHUNK_SAMPLES / WHISPER_ENCODER_POSITIONS;

/// The samples in a frame of the spectrogram: 10 ms.
const SAMPLES_PER_MEL_FRAME: usize = SAMPLE_RATE_HZ / 100;

/// A remainder of less than this many samples (0.1 s) holds no word, but a model would make one up.
const MIN_AUDIO_CHUNK_SAMPLES: usize = SAMPLE_RATE_HZ / 10;

/// By how much the temperature rises for each further attempt at a chunk, up to 1.
const TRANSCRIPTION_RETRY_TEMPERATURE_STEP: f32 = 0.2;

/// How long a turn after the first is retried.
const AUDIO_CHUNK_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// What all transcriptions share.
pub struct Transcriber {
    inference: Arc<InferenceService>,
    models: Arc<ModelResolver>,
    budget: Arc<MemoryAndThreadBudget>,
}

/// What a client wants transcribed.
pub struct TranscriptionRequest<'a> {
    pub model: &'a str,
    pub file: &'a Bytes,
    /// A code such as `en`. `None`: the model decides from the first chunk.
    pub language: Option<&'a str>,
    /// Words that may occur, such as the names of drugs.
    pub hint: &'a str,
    pub wants_confidence: bool,
    /// The temperature of the first attempt, from 0 to 1.
    pub temperature: f32,
    /// The text is to be English, whatever is spoken.
    pub translates: bool,
}

/// A transcription that is under way.
pub struct TranscriptionSession {
    transcriber: Arc<Transcriber>,
    caller: ApiCaller,
    ctx: RequestContext,
    audited_body: AuditedRequestBody,
    gate_proof: ContentCheckProof,
    model: ResolvedModel,
    /// The decoded audio, with two bytes for each sample.
    pcm: Vec<u8>,
    memory: MemoryReservation,
    /// The sample at which the next chunk begins.
    next_sample: usize,
    prompt: Vec<TokenId>,
    wants_confidence: bool,
    temperature: f32,
    /// The token that names the task.
    task_token: TokenId,
    /// Whether the request's own turn has run.
    has_begun: bool,
    word_filter: Option<TranscriptFilter<TranscriptSegment>>,
}

/// The result of one attempt at an audio chunk.
#[derive(Default)]
struct ChunkTranscriptionAttempt {
    tokens: Vec<TokenId>,
    confidence: Option<TranscriptConfidence>,
    temperature: f32,
}

/// A sentence or a part of one. Times are in seconds.
#[derive(Debug, Clone, PartialEq)]
pub struct TranscriptSegment {
    pub start: f64,
    pub end: f64,
    /// Usually begins with a space.
    pub text: String,
    /// Empty if the word list has changed the text.
    pub tokens: Vec<TokenId>,
    /// The frame at which the segment's chunk begins. As in OpenAI's implementation, the fields from here on describe
    /// the whole chunk.
    pub seek: usize,
    pub temperature: f32,
    pub compression_ratio: f64,
    /// The model repeated itself at every temperature, and the repetition was cut. Words may be missing.
    pub is_looping: bool,
    /// `None` if it is not wanted.
    pub confidence: Option<TranscriptConfidence>,
}

/// How sure the model is of a chunk.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct TranscriptConfidence {
    /// The mean log-probability of its tokens, with timestamps and the end.
    pub avg_logprob: f32,
    pub no_speech_prob: f32,
}

/// A segment in a chunk. Its samples count from the start of the chunk.
struct TranscriptSegmentTokens<'a> {
    start_sample: usize,
    end_sample: usize,
    text_tokens: &'a [TokenId],
}

impl Transcriber {
    pub fn new(handles: &InferenceHandles) -> Arc<Self> {
        Arc::new(Self {
            inference: handles.inference.clone(),
            models: handles.models.clone(),
            budget: handles.budget.clone(),
        })
    }
}

impl TranscriptionSession {
    /// Checks a request, and decodes its recording.
    pub async fn new(
        transcriber: Arc<Transcriber>,
        caller: ApiCaller,
        ctx: RequestContext,
        request: TranscriptionRequest<'_>,
    ) -> Result<Self, Error> {
        // Recordings are too large for the audit trail.
        let audited_body = AuditedRequestBody {
            text: None,
            ..transcriber.inference.audited_body(&caller, request.file)
        };
        let model = transcriber.models.resolve(&caller, request.model)?;
        let Some(special_tokens) = model.tokenizer.speech_tokens() else {
            return Err(models::unsuitable_model_error(
                &transcriber.models.config(),
                &caller,
                request.model,
                ModelTask::Transcripts,
            ));
        };
        let mut hint = request.hint.to_owned();
        let model_name = Some(request.model);
        let gate = transcriber
            .inference
            .content_gate(
                &caller,
                ctx.turn_id,
                model_name,
                GatedTextPurpose::Transcription,
            )
            .await?;
        let gate_proof = gate.check_texts("prompt", vec![&mut hint]).await?;
        let project = &caller.project.id;
        let word_filter = transcriber.inference.transcript_filter(project).await?;
        let request = TranscriptionRequest {
            hint: &hint,
            ..request
        };
        let task_token = select_task_token(&model, special_tokens, &request)?;
        let prompt = build_prompt(&model, special_tokens, &request, task_token)?;
        let mut memory = transcriber
            .budget
            .new_reservation(&caller.tenant, &caller.key.id);
        let _process_permit = transcriber
            .budget
            .pools
            .document_readers
            .acquire(&caller.tenant)
            .await?;
        let reserve = |bytes| memory.grow_for_file(bytes).map_err(Error::from);
        let pcm = reader::decode_recording(request.file, reserve).await?;
        Ok(Self {
            transcriber,
            caller,
            ctx,
            audited_body,
            gate_proof,
            model,
            pcm,
            memory,
            next_sample: 0,
            prompt,
            wants_confidence: request.wants_confidence,
            temperature: request.temperature,
            task_token,
            has_begun: false,
            word_filter,
        })
    }

    pub fn duration_s(&self) -> f64 {
        samples_to_seconds(self.pcm.len() / 2)
    }

    /// The code of the language, once it is known.
    pub fn language(&self) -> Option<&str> {
        let languages = &self.special_tokens().languages;
        let known = languages
            .iter()
            .find(|(_, token)| self.prompt.contains(token));
        known
            .map(|(code, _)| &**code)
            .or(languages.is_empty().then_some("en"))
    }

    /// Transcribes the next chunk, and returns the segments that the word list has released. Returns `None` after the
    /// last one.
    pub async fn next_segments(&mut self) -> Result<Option<Vec<TranscriptSegment>>, Error> {
        let segments = self.transcribe_chunk().await?;
        let Some(word_filter) = &mut self.word_filter else {
            return Ok(segments);
        };
        let is_end = segments.is_none();
        for segment in segments.into_iter().flatten() {
            word_filter.push(&segment.text.clone(), segment);
        }
        let mut ready = Vec::new();
        for (mut segment, text) in word_filter.take_ready(is_end)? {
            if text != segment.text {
                segment.text = text;
                segment.tokens.clear();
            }
            ready.push(segment);
        }
        if is_end {
            self.word_filter = None;
        }
        Ok(Some(ready))
    }

    async fn transcribe_chunk(&mut self) -> Result<Option<Vec<TranscriptSegment>>, Error> {
        let first_sample = self.next_sample;
        let samples = AUDIO_CHUNK_SAMPLES.min(self.pcm.len() / 2 - self.next_sample);
        if first_sample > 0 && samples < MIN_AUDIO_CHUNK_SAMPLES {
            return Ok(None);
        }
        let chunk = self.pcm[2 * first_sample..][..2 * samples].to_vec();
        let decoded = if self.may_have_speech(&chunk).await? {
            self.decode_with_fallback(&chunk).await?
        } else {
            ChunkTranscriptionAttempt::default()
        };

        let first_timestamp = self.special_tokens().zero;
        let end = self.special_tokens().end;
        let is_control_token = |token: &&TokenId| (end..first_timestamp).contains(token);
        let (control_tokens, tokens) = decoded
            .tokens
            .split_at(decoded.tokens.iter().take_while(is_control_token).count());
        self.prompt.extend(control_tokens);
        let (spans, consumed_samples) = split_at_timestamps(tokens, first_timestamp, samples);
        self.next_sample += consumed_samples;

        let is_looping = repetition::is_looping(&self.detokenize(tokens));
        let mut texts: Vec<_> = spans.iter().map(|span| span.text_tokens.to_vec()).collect();
        if is_looping {
            repetition::remove_repeats(&mut texts, |tokens| self.detokenize(tokens));
        }
        let compression_ratio = repetition::compression_ratio(&self.detokenize(&texts.concat()));
        let nonempty = spans
            .into_iter()
            .zip(texts)
            .filter(|(_, tokens)| !tokens.is_empty());
        let segment =
            |(span, tokens): (TranscriptSegmentTokens<'_>, Vec<TokenId>)| TranscriptSegment {
                start: samples_to_seconds(first_sample + span.start_sample),
                end: samples_to_seconds(first_sample + span.end_sample),
                text: self.detokenize(&tokens),
                tokens,
                seek: first_sample / SAMPLES_PER_MEL_FRAME,
                temperature: decoded.temperature,
                compression_ratio,
                is_looping,
                confidence: decoded.confidence,
            };
        Ok(Some(nonempty.map(segment).collect()))
    }

    /// Returns the first attempt that does not loop. If all do, it returns the very first, which has the least
    /// randomness.
    async fn decode_with_fallback(
        &mut self,
        chunk: &[u8],
    ) -> Result<ChunkTranscriptionAttempt, Error> {
        if self.task_token != self.special_tokens().transcribe && self.language().is_none() {
            // A worker that detects the language always goes on to transcribe, so it is stopped after the language
            // token.
            let detected = self.decode_with_retries(chunk, 0.0, Some(2)).await?;
            let language = detected.tokens.first().copied();
            self.prompt.extend(
                language
                    .into_iter()
                    .flat_map(|language| [language, self.task_token]),
            );
        }

        let first = self
            .decode_with_retries(chunk, self.temperature, None)
            .await?;
        if !repetition::is_looping(&self.detokenize(&first.tokens)) {
            return Ok(first);
        }
        let steps = (1..=5_u8).map(|step| f32::from(step) * TRANSCRIPTION_RETRY_TEMPERATURE_STEP);
        for temperature in steps.filter(|temperature| *temperature > first.temperature) {
            let decoded = self.decode_with_retries(chunk, temperature, None).await?;
            if !repetition::is_looping(&self.detokenize(&decoded.tokens)) {
                return Ok(decoded);
            }
        }
        Ok(first)
    }

    /// Decodes a chunk, with retries. Only the first turn may fail at once: after it, the client has paid for a part of
    /// the recording.
    async fn decode_with_retries(
        &mut self,
        chunk: &[u8],
        temperature: f32,
        max_tokens: Option<u32>,
    ) -> Result<ChunkTranscriptionAttempt, Error> {
        let has_begun = std::mem::replace(&mut self.has_begun, true);
        let decode = |ctx| self.decode_chunk(chunk, ctx, temperature, max_tokens);
        if has_begun {
            internal::retry_turn(AUDIO_CHUNK_RETRY_TIMEOUT, || decode(self.ctx.next_turn())).await
        } else {
            decode(self.ctx).await
        }
    }

    /// Voice activity detection, because models make up words in silence, noise and ringing.
    async fn may_have_speech(&self, chunk: &[u8]) -> Result<bool, Error> {
        let chunk = chunk.to_vec();
        let examined = spawn_blocking(move || audio::may_have_speech(&chunk));
        examined.await.map_err(|_| Error::ShuttingDown)
    }

    async fn decode_chunk(
        &self,
        chunk: &[u8],
        ctx: RequestContext,
        temperature: f32,
        max_tokens: Option<u32>,
    ) -> Result<ChunkTranscriptionAttempt, Error> {
        let mut memory = self.memory.new_for_same_key();
        memory.grow(memory::TURN_OVERHEAD_BYTES + 2 * chunk.len())?;
        let task = JobTask::Transcribe(chunk.to_vec());
        let caller = self.caller.clone();
        let mut admitted = AdmittedRequest::with_defaults(
            ctx,
            caller,
            self.model.clone(),
            task,
            self.audited_body.clone(),
            memory,
            self.gate_proof,
        );
        admitted.job_spec.prompt = self.prompt.clone();
        admitted.job_spec.sampling.temperature = temperature;
        // The same recording always gets the same transcript.
        admitted.job_spec.sampling.seed = temperature.to_bits().into();
        admitted.job_spec.sampling.max_tokens =
            max_tokens.unwrap_or(self.model.context_len - self.prompt.len() as u32);
        admitted.job_spec.sampling.logprobs = self.wants_confidence.then_some(1);
        let choice = self
            .transcriber
            .inference
            .answer(admitted)
            .await?
            .choices
            .remove(0);
        let confidence = choice.scored_tokens.first().and_then(|scored| {
            let silence = scored.top_logprobs.first()?.logprob;
            Some(TranscriptConfidence {
                avg_logprob: scored.logprob?,
                no_speech_prob: silence.exp(),
            })
        });
        Ok(ChunkTranscriptionAttempt {
            tokens: choice.transcript_tokens,
            confidence,
            temperature,
        })
    }

    /// The text of some tokens, without the special ones.
    fn detokenize(&self, tokens: &[TokenId]) -> String {
        let words = tokens
            .iter()
            .filter(|token| **token < self.special_tokens().end);
        let bytes: Vec<u8> = words
            .flat_map(|token| self.model.tokenizer.token_bytes(*token))
            .copied()
            .collect();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    fn special_tokens(&self) -> &WhisperTokens {
        self.model
            .tokenizer
            .speech_tokens()
            .expect("it was checked")
    }
}

/// The token that tells the model whether to translate.
fn select_task_token(
    model: &ResolvedModel,
    special_tokens: &WhisperTokens,
    request: &TranscriptionRequest<'_>,
) -> Result<TokenId, Error> {
    if !request.translates {
        return Ok(special_tokens.transcribe);
    }
    match model.tokenizer.encode_fragment("<|translate|>").as_deref() {
        Ok([token]) if !special_tokens.languages.is_empty() => Ok(*token),
        _ => {
            let message = format!(
                "the model `{}` knows only English, and cannot translate",
                model.name()
            );
            Err(Error::invalid("model", message))
        }
    }
}

fn build_prompt(
    model: &ResolvedModel,
    special_tokens: &WhisperTokens,
    request: &TranscriptionRequest<'_>,
    task_token: TokenId,
) -> Result<Vec<TokenId>, Error> {
    let mut prompt = Vec::new();
    let hint = request.hint.trim();
    if !hint.is_empty() {
        // As in OpenAI's implementation, the end of a long hint counts.
        let end = &hint[hint.ceil_char_boundary(hint.len().saturating_sub(4096))..];
        let mut tokens = model
            .tokenizer
            .encode_fragment(&format!(" {end}"))
            .map_err(|error| Error::invalid("prompt", error.to_string()))?;
        tokens.retain(|token| *token < special_tokens.end);
        prompt.push(special_tokens.previous);
        prompt.extend(
            &tokens[tokens
                .len()
                .saturating_sub((model.context_len as usize / 2).saturating_sub(1))..],
        );
    }
    prompt.push(special_tokens.start);

    // Browsers send codes such as zh-CN.
    let code = request
        .language
        .and_then(|code| code.split(['-', '_']).next());
    match code.map(str::to_ascii_lowercase).as_deref() {
        // The worker detects it. Clients of whisper.cpp ask for that with `auto`.
        None | Some("auto") => {}
        Some("en") if special_tokens.languages.is_empty() => {}
        Some(code) => {
            let message = format!(
                "the model does not know the language `{code:.20}`; use a code such as en or zh, or auto"
            );
            let language = special_tokens
                .languages
                .get(code)
                .ok_or_else(|| Error::invalid("language", message))?;
            prompt.extend([*language, task_token]);
        }
    }
    Ok(prompt)
}

/// Splits the tokens of a chunk into segments. Also returns how many of its samples they consume.
fn split_at_timestamps(
    tokens: &[TokenId],
    first_timestamp: TokenId,
    samples: usize,
) -> (Vec<TranscriptSegmentTokens<'_>>, usize) {
    let mut segments = Vec::new();
    let mut start = 0;
    let mut from = 0;
    for (at, token) in tokens
        .iter()
        .enumerate()
        .filter(|(_, token)| **token >= first_timestamp)
    {
        let time = samples.min((token - first_timestamp) as usize * AUDIO_SAMPLES_PER_TIMESTAMP);
        if at > from {
            segments.push(TranscriptSegmentTokens {
                start_sample: start,
                end_sample: time,
                text_tokens: &tokens[from..at],
            });
        }
        start = time;
        from = at + 1;
    }
    let is_closed =
        matches!(tokens, [.., text, time] if *text < first_timestamp && *time >= first_timestamp);
    match segments.last().map(|segment| segment.end_sample) {
        _ if is_closed => (segments, samples),
        // What follows was cut off, and is decoded again with the next chunk.
        Some(end) if end > 0 => (segments, end),
        _ => {
            segments.extend((from < tokens.len()).then(|| TranscriptSegmentTokens {
                start_sample: start,
                end_sample: samples,
                text_tokens: &tokens[from..],
            }));
            (segments, samples)
        }
    }
}

fn samples_to_seconds(samples: usize) -> f64 {
    (samples * 1000 / SAMPLE_RATE_HZ) as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_chunk_begins_after_the_last_whole_segment() {
        let decoded = |tokens: &[TokenId]| {
            let (segments, done) =
                split_at_timestamps(tokens, 100, 50 * AUDIO_SAMPLES_PER_TIMESTAMP);
            let ends = segments
                .iter()
                .map(|segment| segment.end_sample / AUDIO_SAMPLES_PER_TIMESTAMP);
            (ends.collect::<Vec<_>>(), done / AUDIO_SAMPLES_PER_TIMESTAMP)
        };
        assert_eq!(decoded(&[100, 1, 110, 110, 2, 120]), (vec![10, 20], 50));
        assert_eq!(decoded(&[100, 1, 110, 112]), (vec![10], 10));
        assert_eq!(decoded(&[100, 1, 110, 110, 2]), (vec![10], 10));
        assert_eq!(decoded(&[100, 1, 2]), (vec![50], 50));
        assert_eq!(decoded(&[]), (vec![], 50));
    }
}
