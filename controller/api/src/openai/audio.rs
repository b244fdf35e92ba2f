//! `POST /v1/audio/transcriptions` and `/v1/audio/translations`: a recording goes in, its text comes out.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::routing::post;
use futures_util::{StreamExt, stream};
use izar_gateway::form::Form;
use izar_gateway::front::Streamed;
use izar_gateway::request::{Endpoint, Taken};
use izar_gateway::response::{event_stream, typed};
use izar_gateway::{Gateway, headers};
use izar_inference::error::Error;
use izar_inference::omitted::Omitted;
use izar_services::speech::{Recording, Segment, Transcriber, Transcription};
use izar_state::access::policy::Operation;
use serde_json::{Value, json};

use super::Chat;
use super::objects::{Answered, answer};

pub const ROUTE: &str = "/v1/audio/transcriptions";
pub const TRANSLATIONS: &str = "/v1/audio/translations";

const FORMATS: [&str; 5] = ["json", "text", "verbose_json", "srt", "vtt"];

pub fn routes(router: Router<Gateway>, transcriber: &Arc<Transcriber>) -> Router<Gateway> {
    let endpoint = Endpoint::new(&Chat, Operation::Audio, transcriber, transcribe)
        .for_uploads()
        .available();
    router
        .route(ROUTE, post(endpoint.clone()))
        .route(TRANSLATIONS, post(endpoint))
}

/// The key's permit for preparing a request is kept to the end, because the recording stays in memory.
async fn transcribe(transcriber: Arc<Transcriber>, taken: Taken) -> Answered {
    let form = Form::read(&taken.head.headers, taken.body.clone()).await?;
    let format = form.get("response_format").unwrap_or("json");
    check(&form, format)?;
    let translates = taken.head.uri.path() == TRANSLATIONS;
    let recording = Recording {
        translates,
        temperature: temperature(&form)?,
        model: form.need("model")?,
        file: &form.file,
        language: form.get("language"),
        hint: form.get("prompt").unwrap_or_default(),
        wants_confidence: format == "verbose_json",
    };
    let mut transcription =
        Transcription::new(transcriber, taken.caller, taken.ctx, recording).await?;
    drop(taken.body);

    // The first piece comes before the response, so that a refusal gets its status.
    let mut segments = transcription.next().await?.unwrap_or_default();
    if form
        .get("stream")
        .is_some_and(|word| word.eq_ignore_ascii_case("true"))
    {
        let mut response = event_stream(events(transcription, segments));
        response.extensions_mut().insert(Streamed);
        return Ok(response);
    }
    while let Some(more) = transcription.next().await? {
        segments.extend(more);
    }

    let mut response = whole(format, translates, &transcription, &segments)?;
    let mut omitted = Omitted::default();
    for piece in segments
        .chunk_by(|a, b| a.seek == b.seek)
        .filter(|piece| piece[0].is_looping)
    {
        omitted.add(&format!("file[{}s]", piece[0].start as u64), "repetition");
    }
    headers::write_omitted(&omitted, response.headers_mut());
    Ok(response)
}

fn whole(
    format: &str,
    translates: bool,
    transcription: &Transcription,
    segments: &[Segment],
) -> Answered {
    let text: String = segments.iter().map(|segment| &*segment.text).collect();
    let (text, seconds) = (text.trim(), transcription.seconds());
    let usage = json!({"type": "duration", "seconds": seconds.ceil() as u64});
    let plain = |text: String| Ok(typed("text/plain; charset=utf-8", text));
    match format {
        "text" => plain(format!("{text}\n")),
        "srt" => plain(subtitles(segments, ',')),
        "vtt" => plain(format!("WEBVTT\n\n{}", subtitles(segments, '.'))),
        "verbose_json" => {
            let segments: Value = segments.iter().enumerate().map(verbose).collect();
            answer(&json!({
                "task": if translates { "translate" } else { "transcribe" }, "language": transcription.language(), "duration": seconds,
                "text": text, "segments": segments, "usage": usage,
            }))
        }
        _ => answer(&json!({"text": text, "usage": usage})),
    }
}

fn verbose((id, segment): (usize, &Segment)) -> Value {
    let mut object = json!({
        "id": id, "seek": segment.seek, "start": segment.start, "end": segment.end, "text": segment.text,
        "tokens": segment.tokens, "compression_ratio": segment.compression_ratio,
        "temperature": (f64::from(segment.temperature) * 1000.0).round() / 1000.0,
    });
    flag(segment, &mut object);
    if let Some(confidence) = segment.confidence {
        object["avg_logprob"] = confidence.avg_logprob.into();
        object["no_speech_prob"] = confidence.no_speech_prob.into();
    }
    object
}

/// Marks the JSON of a segment from which words may be missing.
fn flag(segment: &Segment, object: &mut Value) {
    if segment.is_looping {
        object["repetition_cut"] = true.into();
    }
}

fn temperature(form: &Form) -> Result<f32, Error> {
    let number = form.get("temperature").map_or(Ok(0.0), str::parse).ok();
    let wrong = || Error::invalid("temperature", "`temperature` must be a number from 0 to 1");
    number
        .filter(|number| (0.0..=1.0).contains(number))
        .ok_or_else(wrong)
}

fn check(form: &Form, format: &str) -> Result<(), Error> {
    if !FORMATS.contains(&format) {
        let message = format!("`response_format` must be one of {}", FORMATS.join(", "));
        return Err(Error::invalid("response_format", message));
    }
    if form
        .all("timestamp_granularities")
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
fn events(transcription: Transcription, first: Vec<Segment>) -> Body {
    let event = |data: Value| format!("data: {data}\n\n");
    let deltas = move |segments: Vec<Segment>, all: &mut String| {
        let delta = |segment: Segment| {
            let delta = if all.is_empty() {
                segment.text.trim_start()
            } else {
                &segment.text
            };
            all.push_str(delta);
            let mut data = json!({"type": "transcript.text.delta", "delta": delta, "start": segment.start, "end": segment.end});
            flag(&segment, &mut data);
            event(data)
        };
        segments.into_iter().map(delta).collect::<String>()
    };
    let mut all = String::new();
    let first = deltas(first, &mut all);
    let rest = stream::unfold(Some((transcription, all)), move |state| async move {
        let (mut transcription, mut all) = state?;
        let last = match transcription.next().await {
            Ok(Some(segments)) => {
                return Some((deltas(segments, &mut all), Some((transcription, all))));
            }
            Ok(None) => json!({"type": "transcript.text.done", "text": all}),
            Err(error) => {
                json!({"error": {"message": error.to_string(), "type": error.row().kind, "code": error.row().code}})
            }
        };
        Some((event(last), None))
    });
    Body::from_stream(stream::iter([first]).chain(rest).map(Ok::<_, Infallible>))
}

/// Writes cues as SubRip and WebVTT have them. They differ in the mark before the milliseconds.
fn subtitles(segments: &[Segment], mark: char) -> String {
    let time = |seconds: f64| {
        let ms = (seconds * 1000.0).round() as u64;
        format!(
            "{:02}:{:02}:{:02}{mark}{:03}",
            ms / 3_600_000,
            ms / 60_000 % 60,
            ms / 1000 % 60,
            ms % 1000
        )
    };
    let cue = |(number, segment): (usize, &Segment)| {
        format!(
            "{number}\n{} --> {}\n{}\n\n",
            time(segment.start),
            time(segment.end),
            segment.text.trim()
        )
    };
    (1..).zip(segments).map(cue).collect()
}
