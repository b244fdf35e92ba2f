//! `POST /v1/audio/transcriptions` and `/v1/audio/translations`: a recording goes in, its text comes out.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use futures_util::{StreamExt, stream};
use izar_gateway::form::MultipartForm;
use izar_gateway::middleware::StreamedResponseMarker;
use izar_gateway::request::{AuthorizedRequest, AuthorizingRouteHandler};
use izar_gateway::response::{sse_response, typed_response};
use izar_gateway::{Gateway, headers};
use izar_inference::error::Error;
use izar_inference::omissions::OmittedRequestFields;
use izar_services::speech::{
    Transcriber, TranscriptSegment, TranscriptionRequest, TranscriptionSession,
};
use izar_state::access::policy::ApiOperationScope;
use serde_json::{Value, json};

use super::OpenAiChatDialect;
use super::objects::{HandlerResult, json_response};

pub const TRANSCRIPTIONS_ROUTE: &str = "/v1/audio/transcriptions";
pub const TRANSLATIONS_ROUTE: &str = "/v1/audio/translations";

const TRANSCRIPTION_FORMATS: [&str; 5] = ["json", "text", "verbose_json", "srt", "vtt"];

pub fn routes(router: Router<Gateway>, transcriber: &Arc<Transcriber>) -> Router<Gateway> {
    let endpoint = AuthorizingRouteHandler::new(
        &OpenAiChatDialect,
        ApiOperationScope::Audio,
        transcriber,
        transcribe,
    )
    .accepting_uploads()
    .available_without_quorum();
    router
        .route(TRANSCRIPTIONS_ROUTE, post(endpoint.clone()))
        .route(TRANSLATIONS_ROUTE, post(endpoint))
}

/// The key's intake permit is kept to the end, because the recording stays in memory.
async fn transcribe(transcriber: Arc<Transcriber>, request: AuthorizedRequest) -> HandlerResult {
    let form = MultipartForm::parse(&request.http_head.headers, request.body.clone()).await?;
    let format = form.get("response_format").unwrap_or("json");
    check_supported(&form, format)?;
    let is_translation = request.http_head.uri.path() == TRANSLATIONS_ROUTE;
    let recording = TranscriptionRequest {
        translates: is_translation,
        temperature: read_temperature(&form)?,
        model: form.require("model")?,
        file: &form.file,
        language: form.get("language"),
        hint: form.get("prompt").unwrap_or_default(),
        wants_confidence: format == "verbose_json",
    };
    let mut transcription =
        TranscriptionSession::new(transcriber, request.caller, request.ctx, recording).await?;
    drop(request.body);

    // The first segments are awaited before the response begins, so that a refusal gets its status.
    let mut segments = transcription.next_segments().await?.unwrap_or_default();
    if form
        .get("stream")
        .is_some_and(|word| word.eq_ignore_ascii_case("true"))
    {
        let mut response = sse_response(event_stream_body(transcription, segments));
        response.extensions_mut().insert(StreamedResponseMarker);
        return Ok(response);
    }
    while let Some(more) = transcription.next_segments().await? {
        segments.extend(more);
    }

    let mut response = transcript_response(format, is_translation, &transcription, &segments)?;
    let mut omissions = OmittedRequestFields::default();
    for piece in segments
        .chunk_by(|a, b| a.seek == b.seek)
        .filter(|piece| piece[0].is_looping)
    {
        omissions.add(&format!("file[{}s]", piece[0].start as u64), "repetition");
    }
    headers::write_omitted(&omissions, response.headers_mut());
    Ok(response)
}

fn transcript_response(
    format: &str,
    is_translation: bool,
    transcription: &TranscriptionSession,
    segments: &[TranscriptSegment],
) -> HandlerResult {
    let text: String = segments.iter().map(|segment| &*segment.text).collect();
    let text = text.trim();
    let seconds = transcription.duration_s();
    let usage = json!({"type": "duration", "seconds": seconds.ceil() as u64});
    let plain = |text: String| Ok(typed_response("text/plain; charset=utf-8", text));
    match format {
        "text" => plain(format!("{text}\n")),
        "srt" => plain(format_subtitles(segments, ',')),
        "vtt" => plain(format!("WEBVTT\n\n{}", format_subtitles(segments, '.'))),
        "verbose_json" => {
            let segments: Value = segments
                .iter()
                .enumerate()
                .map(verbose_segment_json)
                .collect();
            json_response(&json!({
                "task": if is_translation { "translate" } else { "transcribe" }, "language": transcription.language(), "duration": seconds,
                "text": text, "segments": segments, "usage": usage,
            }))
        }
        _ => json_response(&json!({"text": text, "usage": usage})),
    }
}

fn verbose_segment_json((id, segment): (usize, &TranscriptSegment)) -> Value {
    let mut object = json!({
        "id": id, "seek": segment.seek, "start": segment.start, "end": segment.end, "text": segment.text,
        "tokens": segment.tokens, "compression_ratio": segment.compression_ratio,
        "temperature": (f64::from(segment.temperature) * 1000.0).round() / 1000.0,
    });
    flag_repetition(segment, &mut object);
    if let Some(confidence) = segment.confidence {
        object["avg_logprob"] = confidence.avg_logprob.into();
        object["no_speech_prob"] = confidence.no_speech_prob.into();
    }
    object
}

/// Marks the JSON of a segment from which words may be missing.
fn flag_repetition(segment: &TranscriptSegment, object: &mut Value) {
    if segment.is_looping {
        object["repetition_cut"] = true.into();
    }
}

fn read_temperature(form: &MultipartForm) -> Result<f32, Error> {
    let number = form.get("temperature").map_or(Ok(0.0), str::parse).ok();
    let out_of_range =
        || Error::invalid("temperature", "`temperature` must be a number from 0 to 1");
    number
        .filter(|number| (0.0..=1.0).contains(number))
        .ok_or_else(out_of_range)
}

fn check_supported(form: &MultipartForm, format: &str) -> Result<(), Error> {
    if !TRANSCRIPTION_FORMATS.contains(&format) {
        let message = format!(
            "`response_format` must be one of {}",
            TRANSCRIPTION_FORMATS.join(", ")
        );
        return Err(Error::invalid("response_format", message));
    }
    if form
        .get_all("timestamp_granularities")
        .any(|unit| unit != "segment")
    {
        return Err(Error::unsupported(
            "timestamp_granularities",
            "only segments have timestamps",
        ));
    }
    match form.get("include") {
        Some(_) => Err(Error::unsupported(
            "include",
            "tokens have no log-probabilities; verbose_json has their mean",
        )),
        None => Ok(()),
    }
}

/// An event for each segment, and one with the whole text.
fn event_stream_body(
    transcription: TranscriptionSession,
    first_segments: Vec<TranscriptSegment>,
) -> Body {
    let event = |data: Value| format!("data: {data}\n\n");
    let deltas = move |segments: Vec<TranscriptSegment>, full_text: &mut String| {
        let delta = |segment: TranscriptSegment| {
            let delta = if full_text.is_empty() {
                segment.text.trim_start()
            } else {
                &segment.text
            };
            full_text.push_str(delta);
            let mut data = json!({"type": "transcript.text.delta", "delta": delta, "start": segment.start, "end": segment.end});
            flag_repetition(&segment, &mut data);
            event(data)
        };
        segments.into_iter().map(delta).collect::<String>()
    };
    let mut full_text = String::new();
    let first_segments = deltas(first_segments, &mut full_text);
    let rest = stream::unfold(Some((transcription, full_text)), move |state| async move {
        let (mut transcription, mut full_text) = state?;
        let last_event = match transcription.next_segments().await {
            Ok(Some(segments)) => {
                return Some((
                    deltas(segments, &mut full_text),
                    Some((transcription, full_text)),
                ));
            }
            Ok(None) => json!({"type": "transcript.text.done", "text": full_text}),
            Err(error) => {
                json!({"error": {"message": error.to_string(), "type": error.http_spec().error_type, "code": error.http_spec().code}})
            }
        };
        Some((event(last_event), None))
    });
    Body::from_stream(
        stream::iter([first_segments])
            .chain(rest)
            .map(Ok::<_, Infallible>),
    )
}

/// Writes cues as SubRip and WebVTT have them. They differ in the separator before the milliseconds.
fn format_subtitles(segments: &[TranscriptSegment], separator: char) -> String {
    let time = |seconds: f64| {
        let ms = (seconds * 1000.0).round() as u64;
        format!(
            "{:02}:{:02}:{:02}{separator}{:03}",
            ms / 3_600_000,
            ms / 60_000 % 60,
            ms / 1000 % 60,
            ms % 1000
        )
    };
    let cue = |(number, segment): (usize, &TranscriptSegment)| {
        format!(
            "{number}\n{} --> {}\n{}\n\n",
            time(segment.start),
            time(segment.end),
            segment.text.trim()
        )
    };
    (1..).zip(segments).map(cue).collect()
}
