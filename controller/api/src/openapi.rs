//! `GET /openapi.json`: a description of the API for programs that generate clients, pages or tests.
//!
//! It is written from what runs: bodies from the types that read them (`shape`), answers and errors
//! from the dialects that write them (`samples`, `errors`). Only texts and ranges are written down
//! by hand, next to each dialect.
//!
//! The admin API describes itself, and the daemon passes that part in.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::Response;
use futures_util::FutureExt;
use http_body_util::BodyExt;
use izar_gateway::dialect::Dialect;
use izar_inference::error::Error;
use izar_state::access::tenants::DEADLINE_LIMIT_MS;
use serde_json::{Value, json};

pub use schema::{ANY, Limit, Note, note};
pub use shape::{Shape, object_or};

mod errors;
mod samples;
mod schema;
mod shape;

/// The API of routes that belong to no dialect.
const OWN: &str = "izar";

const JSON: &str = "application/json";
const EVENTS: &str = "text/event-stream";

/// The security scheme of API keys, and that of the token for metrics.
const KEY: &str = "key";
const METRICS_TOKEN: &str = "metrics_token";

/// The security schemes of the signed API, which are all needed together.
const SIGNATURE: &[Note] = &[
    note(
        "X-DS-AccessKey",
        "The access key of a pair (`izar keys create --pair`).",
    ),
    note(
        "X-DS-Timestamp",
        "Unix seconds or RFC 3339, within 300 s of the server's clock.",
    ),
    note(
        "X-DS-Nonce",
        "16 to 64 ASCII characters, new for every attempt.",
    ),
    note(
        "X-DS-Signature",
        "HMAC-SHA256 under the secret key, of six lines: the method, the path, the sorted and percent-encoded query, the timestamp, the nonce, and the body's SHA-256. Both hashes are in lower-case hexadecimal.",
    ),
];

/// Headers that every route with a model reads.
const URGENCY: &[Note] = &[
    note(
        "X-Izar-Deadline-Ms",
        "The milliseconds within which you need the whole answer. If that is impossible, the request is refused at once.",
    )
    .within(&[Limit::Range(1.0, DEADLINE_LIMIT_MS as f64)]),
    note(
        "X-Izar-Class",
        "How urgent the request is, up to what its project allows.",
    )
    .within(&[Limit::Texts(&["urgent", "interactive", "batch"])]),
];

/// Headers that dialects read as well.
const REPEATING: &[Note] = &[
    note(
        "X-Izar-Replica",
        "The only replica that may answer, such as `prod.0`. It needs a key with the system role.",
    ),
    note(
        "Idempotency-Key",
        "Makes the request safe to repeat: the same key and body get the same answer.",
    )
    .within(&[Limit::Length(1, 255)]),
    note(
        "Last-Event-ID",
        "Resumes a stream after the event with this id.",
    ),
    note(
        "X-Izar-Event-Ids",
        "`true` also sends the ids of events as `id:` lines, as browsers' `EventSource` expects them.",
    )
    .within(&[Limit::Texts(&["true", "false"])]),
];

/// Which errors a route can answer with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Errors {
    Never,
    /// Those about the API key.
    Key,
    /// Also that the model is unknown.
    Model,
    /// Also all those of running a model.
    Run,
    /// The same with a signature instead of a key.
    Signed,
    /// Those about the token for metrics.
    Metrics,
}

/// One route of the API.
pub struct Route {
    /// In lower case, as OpenAPI writes it.
    method: &'static str,
    path: &'static str,
    summary: &'static str,
    /// Which API it belongs to. Its errors have the same form on every route.
    api: &'static str,
    query: &'static [Note],
    /// The schema and an example of what it reads.
    body: Option<Value>,
    /// The same for what it answers with, by media type.
    answers: BTreeMap<&'static str, Value>,
    /// A status other than 200 that is no error, and what it means.
    other: Option<(u16, &'static str)>,
    errors: Errors,
    write_error: fn(&Error) -> Response<Body>,
}

impl Route {
    /// A route that is read with GET.
    pub fn get(
        path: &'static str,
        summary: &'static str,
        errors: Errors,
        write_error: fn(&Error) -> Response<Body>,
    ) -> Self {
        Self {
            method: "get",
            path,
            summary,
            api: OWN,
            query: &[],
            body: None,
            answers: BTreeMap::new(),
            other: None,
            errors,
            write_error,
        }
    }

    /// The route of a dialect. `notes` are about its answers.
    pub fn of(
        dialect: &dyn Dialect,
        summary: &'static str,
        notes: &[Note],
        write_error: fn(&Error) -> Response<Body>,
    ) -> Self {
        let route = Self::get(dialect.route(), summary, Errors::Run, write_error);
        let route = route.answers(samples::answers(dialect), notes);
        let streams = dialect.stream_type().split(';').next().unwrap_or(EVENTS);
        Self {
            api: dialect.name(),
            ..route.text(streams, &samples::stream(dialect))
        }
    }

    /// Adds the body that it takes, which makes it a route for POST.
    pub fn reads(self, body: &Shape, notes: &[Note], example: Value) -> Self {
        let body = Some(json!({"schema": schema::schema(body, notes), "example": example}));
        Self {
            body,
            ..self.post()
        }
    }

    /// Makes it a route for POST.
    pub fn post(self) -> Self {
        Self {
            method: "post",
            ..self
        }
    }

    /// Makes it a route for DELETE.
    pub fn delete(self) -> Self {
        Self {
            method: "delete",
            ..self
        }
    }

    /// Adds optional parameters.
    pub fn query(self, query: &'static [Note]) -> Self {
        Self { query, ..self }
    }

    /// Makes it a route that needs a signature.
    pub fn signed(self) -> Self {
        Self {
            errors: Errors::Signed,
            ..self
        }
    }

    /// Moves it to another path.
    pub fn at(self, path: &'static str) -> Self {
        Self { path, ..self }
    }

    /// Adds the JSON that it answers with: its schema covers all `examples`.
    pub fn answers(mut self, examples: Vec<Value>, notes: &[Note]) -> Self {
        let shapes = examples.iter().map(Shape::of);
        let shape = shapes.reduce(Shape::or).expect("there is an example");
        let example = examples.into_iter().next().expect("there is an example");
        let schema = schema::schema(&shape, notes);
        self.answers
            .insert(JSON, json!({"schema": schema, "example": example}));
        self
    }

    /// Adds a text that it answers with. Events have no schema: it would be that of the whole stream
    /// to some programs, and that of each event to others.
    pub fn text(mut self, kind: &'static str, example: &str) -> Self {
        let mut content = json!({"example": example});
        if kind != EVENTS && !kind.ends_with("ndjson") {
            content["schema"] = json!({"type": "string"});
        }
        self.answers.insert(kind, content);
        self
    }

    fn operation(&self) -> Value {
        let mut operation = json!({"summary": self.summary, "operationId": self.id()});
        let parameters = self.parameters();
        if !parameters.is_empty() {
            operation["parameters"] = parameters.into();
        }
        if let Some(body) = &self.body {
            operation["requestBody"] = json!({"content": {JSON: body}, "required": true});
        }

        let responses = &mut operation["responses"];
        for (status, text) in [(200, "The answer.")].into_iter().chain(self.other) {
            responses[status.to_string()] = json!({"description": text, "content": self.answers});
        }
        for status in self.errors().into_keys() {
            let error = format!("#/components/responses/{}", self.error_name(status));
            responses[status.to_string()] = json!({"$ref": error});
        }

        operation["security"] = match self.errors {
            Errors::Never => json!([]),
            Errors::Metrics => json!([{METRICS_TOKEN: []}]),
            Errors::Signed => {
                let all: Value = SIGNATURE
                    .iter()
                    .map(|note| (note.field, json!([])))
                    .collect();
                json!([all])
            }
            _ => json!([{KEY: []}]),
        };
        operation
    }

    fn parameters(&self) -> Vec<Value> {
        let mut parameters = Vec::new();
        for name in self.path.split('{').skip(1) {
            let name = name.split('}').next().unwrap_or_default();
            parameters.push(
                json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}}),
            );
        }
        parameters.extend(self.query.iter().map(|note| parameter(note, "query")));
        if self.body.is_some() {
            let repeating = if self.api == OWN { &[] } else { REPEATING };
            let headers = URGENCY.iter().chain(repeating);
            parameters.extend(headers.map(|note| parameter(note, "header")));
        }
        parameters
    }

    /// A name for generated clients, such as `post_v1_chat_completions`.
    fn id(&self) -> String {
        let words = self.path.split(|c: char| !c.is_alphanumeric());
        let words = words.filter(|word| !word.is_empty());
        words.fold(self.method.to_owned(), |id, word| format!("{id}_{word}"))
    }

    /// The name of an error's form. Routes that belong to no dialect can have any form.
    fn error_name(&self, status: u16) -> String {
        match self.api {
            _ if self.errors == Errors::Signed => format!("signed_{status}"),
            OWN => format!("{}_{status}", self.id()),
            api => format!("{api}_{status}"),
        }
    }

    /// Its errors by status.
    fn errors(&self) -> BTreeMap<u16, Vec<Error>> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for error in errors::of(self.errors) {
            let status = (self.write_error)(&error).status().as_u16();
            all.entry(status).or_default().push(error);
        }
        all
    }

    /// The form of errors with the same status, with an example for each code.
    fn error(&self, errors: &[Error]) -> Value {
        let write = |error| {
            let body = (self.write_error)(error).into_body();
            let body = body.collect().now_or_never();
            let body = body.and_then(Result::ok).expect("errors are in memory");
            serde_json::from_slice::<Value>(&body.to_bytes()).expect("errors are JSON")
        };
        let examples: Vec<_> = errors.iter().map(write).collect();
        let shape = examples.iter().map(Shape::of).reduce(Shape::or);
        let schema = schema::schema(&shape.unwrap_or_default(), &[]);
        let codes: Vec<_> = errors.iter().map(|error| error.row().code).collect();
        let examples = codes.iter().zip(examples);
        let examples: Value = examples
            .map(|(code, json)| (*code, json!({"value": json})))
            .collect();
        let mut response = json!({
            "description": format!("Why the request failed: `{}`.", codes.join("`, `")),
            "content": {JSON: {"schema": schema, "examples": examples}},
        });
        if errors
            .iter()
            .any(|error| error.row().retry_after_s.is_some())
        {
            response["headers"] = json!({"Retry-After": {"schema": {"type": "integer"}}});
        }
        response
    }
}

fn parameter(note: &Note, place: &str) -> Value {
    let is_number = matches!(note.limits, [Limit::Range(..)]);
    let shape = Shape {
        integer: is_number,
        string: !is_number,
        ..Shape::default()
    };
    let value = Note {
        field: "",
        text: "",
        ..*note
    };
    json!({
        "name": note.field,
        "in": place,
        "description": note.text,
        "required": false,
        "schema": schema::schema(&shape, &[value]),
    })
}

fn bearer(text: &str) -> Value {
    json!({"type": "http", "scheme": "bearer", "description": text})
}

/// The routes that belong to no API: those for operators and load balancers, and this document.
pub fn operating(write_error: fn(&Error) -> Response<Body>) -> Vec<Route> {
    let get = |path, summary, errors| Route::get(path, summary, errors, write_error);
    let is_running = "Says whether the process is running";
    let health = |path| Route {
        other: Some((503, "One of the controller's loops hangs.")),
        ..get(path, is_running, Errors::Never).text("text/plain", "ok\n")
    };
    let readiness =
        json!({"ready": true, "available": false, "deployments": ["smollm2-135m"], "reasons": []});
    let missing = json!({"ready": false, "available": false, "deployments": [], "reasons": ["no leader is known"]});
    let readyz = get(
        "/readyz",
        "Says whether the controller can generate answers; with an API key, also why not",
        Errors::Never,
    );
    vec![
        health("/healthz"),
        health("/health"),
        Route {
            other: Some((503, "The controller cannot generate answers now.")),
            ..readyz.answers(vec![readiness, missing], &[])
        },
        get("/metrics", "Prometheus metrics", Errors::Metrics)
            .text("text/plain", "izar_requests_memory_bytes 0\n"),
        get("/openapi.json", "This document", Errors::Never)
            .answers(vec![json!({"openapi": "3.1.0"})], &[]),
        get(
            "/v1/streams/{id}",
            "Resumes a stream after the event with this id, without repeating the request",
            Errors::Run,
        )
        .text(EVENTS, "data: [DONE]\n\n"),
    ]
}

/// Writes the document, with the paths and components in `admin`.
pub fn document(routes: &[Route], admin: Value) -> Vec<u8> {
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Izar",
            "description": "Language models on your own servers, with the APIs of OpenAI, Anthropic and Ollama, a signed API under `/api/v1`, and the admin API under `/admin`.",
            "version": env!("CARGO_PKG_VERSION"),
        },
        "servers": [{"url": "/"}],
    });
    for route in routes {
        document["paths"][route.path][route.method] = route.operation();
        for (status, errors) in route.errors() {
            document["components"]["responses"][route.error_name(status)] = route.error(&errors);
        }
    }
    if let Some(paths) = document["paths"].as_object_mut() {
        paths.sort_keys();
    }

    let schemes = &mut document["components"]["securitySchemes"];
    for note in SIGNATURE {
        schemes[note.field] =
            json!({"type": "apiKey", "in": "header", "name": note.field, "description": note.text});
    }
    schemes[KEY] = bearer("An API key (`izar keys create`).");
    schemes[METRICS_TOKEN] = bearer("The token for metrics.");

    merge(&mut document, admin);
    document.to_string().into()
}

fn merge(into: &mut Value, more: Value) {
    match more {
        Value::Object(fields) if into.is_object() => {
            for (name, field) in fields {
                merge(&mut into[name], field);
            }
        }
        _ => *into = more,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;
    use crate::routes::{DIALECTS, documented};

    fn written() -> Value {
        serde_json::from_slice(&document(&documented(), json!({}))).unwrap()
    }

    /// The paths in the sources of the gateway. Those of the form `/v1/models/` are only prefixes.
    fn routes(source: &Path, found: &mut BTreeSet<String>) {
        let name = source.file_name().unwrap().to_string_lossy();
        if name.starts_with("tests") {
            return;
        }
        if source.is_dir() {
            for entry in source.read_dir().unwrap() {
                routes(&entry.unwrap().path(), found);
            }
            return;
        }
        let text = std::fs::read_to_string(source).unwrap();
        let (code, _) = text.split_once("#[cfg(test)]").unwrap_or((&text, ""));
        let code = code
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"));
        for line in code {
            let texts = line.split('"').skip(1).step_by(2);
            let paths = texts.filter(|text| text.len() > 1 && text.starts_with('/'));
            let paths = paths.filter(|path| !path.ends_with('/') && !path.contains(' '));
            found.extend(paths.map(|path| path.replace("{*", "{")));
        }
    }

    #[test]
    fn the_document_has_every_route_and_no_other() {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let mut expected = BTreeSet::new();
        routes(&source.join("routes.rs"), &mut expected);
        for module in [
            "openai.rs",
            "openai",
            "anthropic.rs",
            "anthropic",
            "ollama.rs",
            "ollama",
            "signed.rs",
            "signed",
        ] {
            routes(&source.join(module), &mut expected);
        }
        let document = written();
        let paths = document["paths"].as_object().unwrap().keys();
        assert_eq!(paths.cloned().collect::<BTreeSet<_>>(), expected);
    }

    #[test]
    fn every_reference_in_the_document_leads_somewhere() {
        fn check(value: &Value, document: &Value) {
            if let Some(reference) = value["$ref"].as_str() {
                let target = document.pointer(&reference[1..]);
                assert!(target.is_some(), "{reference}");
            }
            let fields = value
                .as_object()
                .into_iter()
                .flat_map(|fields| fields.values());
            let elements = value.as_array().into_iter().flatten();
            for part in fields.chain(elements) {
                check(part, document);
            }
        }
        let document = written();
        check(&document, &document);
        assert_eq!(document["openapi"], "3.1.0");
    }

    #[test]
    fn answers_may_repeat_what_a_request_sets() {
        let document = written();
        let answer =
            &document["paths"]["/v1/responses"]["post"]["responses"]["200"]["content"][JSON];
        let limit = &answer["schema"]["properties"]["max_output_tokens"]["type"];
        assert_eq!(*limit, json!(["integer", "null"]));
    }

    /// Sets each number in a request to its limits and beyond them.
    #[test]
    fn the_ranges_in_the_document_are_those_that_requests_are_checked_for() {
        let document = written();
        let mut checked = 0;
        for dialect in DIALECTS {
            let body = &document["paths"][dialect.route()]["post"]["requestBody"]["content"][JSON];
            let mut request = body["example"].clone();
            if dialect.route().ends_with("chat/completions") {
                request["logprobs"] = true.into();
            }
            let refused = |field: &str, value: f64| {
                let mut request = request.clone();
                request[field] = match value.fract() == 0.0 {
                    true => (value as i64).into(),
                    false => value.into(),
                };
                let error = dialect.parse(request.to_string().as_bytes()).err();
                error.is_some_and(|error| error.field() == Some(field))
            };
            for (field, schema) in body["schema"]["properties"].as_object().unwrap() {
                let route = dialect.route();
                for (limit, beyond) in [("minimum", -1.0), ("maximum", 1.0)] {
                    let Some(limit) = schema[limit].as_f64() else {
                        continue;
                    };
                    assert!(!refused(field, limit), "{route}: {field} can be {limit}");
                    assert!(refused(field, limit + beyond), "{route}: {field}: {limit}");
                    checked += 1;
                }
                if let Some(limit) = schema["exclusiveMinimum"].as_f64() {
                    assert!(refused(field, limit), "{route}: {field} is above {limit}");
                }
            }
        }
        assert!(checked > 20, "{checked} limits");
    }
}
