//! `GET /openapi.json`: a description of the API for programs that generate clients, pages or tests.
//!
//! The document is derived from the code that runs: request bodies from the types that parse them (`shape`), responses
//! and errors from the dialects that write them (`samples`, `errors`). Only descriptions and ranges are written by
//! hand, next to each dialect.
//!
//! The admin API describes itself, and the daemon passes that part in.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::Response;
use futures_util::FutureExt;
use http_body_util::BodyExt;
use izar_gateway::dialect::ApiDialect;
use izar_inference::error::Error;
use izar_state::access::tenants::MAX_REQUEST_DEADLINE_MS;
use serde_json::{Value, json};

pub use schema::{FieldDoc, NO_UPPER_LIMIT, OpenApiFieldConstraint, field_doc};
pub use shape::{OpenApiFieldTypes, object_or};

/// The field `truncation`, which several dialects have.
pub const TRUNCATION_FIELD_DOC: FieldDoc = field_doc(
    "truncation",
    "`auto` leaves out the oldest messages until the rest fits; `disabled` refuses instead.",
)
.constrained(&[OpenApiFieldConstraint::OneOf(&["auto", "disabled"])]);

/// Lines of a usage report. Their cached tokens are known, unknown, and hidden.
pub fn sample_usage_lines() -> [Value; 3] {
    let hidden = json!({
        "day": "2026-12-24", "tenant": "default", "project": "default", "key": "key-5f0c2a9e41d7b386", "model": "smollm2-135m",
        "calls": 2, "prompt_tokens": 62, "completion_tokens": 40, "reserved_tokens": 0,
    });
    let [known, unknown] = [Some(16), None].map(|tokens| {
        let mut line = hidden.clone();
        line["cached_tokens"] = tokens.into();
        line
    });
    [known, unknown, hidden]
}

mod errors;
mod samples;
mod schema;
mod shape;

/// The API name of routes that belong to no dialect.
const NATIVE_ROUTES_API_NAME: &str = "izar";

const JSON_MEDIA_TYPE: &str = "application/json";
const SSE_MEDIA_TYPE: &str = "text/event-stream";

/// The security scheme of API keys, and that of the token for metrics.
const API_KEY_SECURITY_SCHEME: &str = "key";
const METRICS_SECURITY_SCHEME: &str = "metrics_token";

/// The security schemes of the signed API, which are all needed together.
const SIGNATURE_HEADER_DOCS: &[FieldDoc] = &[
    field_doc(
        "X-DS-AccessKey",
        "The access key of a pair (`izar keys create --pair`).",
    ),
    field_doc(
        "X-DS-Timestamp",
        "Unix seconds or RFC 3339, within 300 s of the server's clock.",
    ),
    field_doc(
        "X-DS-Nonce",
        "16 to 64 ASCII characters, new for every attempt.",
    ),
    field_doc(
        "X-DS-Signature",
        "HMAC-SHA256 under the secret key, of six lines: the method, the path, the sorted and percent-encoded query, the timestamp, the nonce, and the body's SHA-256. Both hashes are in lower-case hexadecimal.",
    ),
];

/// Headers that every route with a model reads.
const DEADLINE_AND_PRIORITY_HEADER_DOCS: &[FieldDoc] = &[
    field_doc(
        "X-Izar-Deadline-Ms",
        "The milliseconds within which you need the whole answer. If that is impossible, the request is refused at once.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(1.0, MAX_REQUEST_DEADLINE_MS as f64)]),
    field_doc(
        "X-Izar-Class",
        "How urgent the request is, up to what its project allows.",
    )
    .constrained(&[OpenApiFieldConstraint::OneOf(&["urgent", "interactive", "batch"])]),
];

/// Further headers that the routes of dialects read.
const DIALECT_HEADER_DOCS: &[FieldDoc] = &[
    field_doc(
        "X-Izar-Replica",
        "The only replica that may answer, such as `prod.0`. It needs a key with the system role.",
    ),
    field_doc(
        "Idempotency-Key",
        "Makes the request safe to repeat: the same key and body get the same answer.",
    )
    .constrained(&[OpenApiFieldConstraint::StringLength(1, 255)]),
    field_doc(
        "Last-Event-ID",
        "Resumes a stream after the event with this id.",
    ),
    field_doc(
        "X-Izar-Event-Ids",
        "`true` also sends the ids of events as `id:` lines, as browsers' `EventSource` expects them.",
    )
    .constrained(&[OpenApiFieldConstraint::OneOf(&["true", "false"])]),
];

/// The set of errors that a route can respond with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteErrorSet {
    Never,
    /// Errors about the API key.
    ApiKey,
    /// Errors about the API key, and an unknown model.
    ModelLookup,
    /// The errors of `ModelLookup`, and all errors of running a model.
    Inference,
    /// The errors of `Inference`, with a signature instead of a key.
    Signed,
    /// Errors about the token for metrics.
    Metrics,
}

/// The OpenAPI description of one route.
pub struct RouteDoc {
    /// In lower case, as OpenAPI writes it.
    method: &'static str,
    path: &'static str,
    summary: &'static str,
    /// Which API it belongs to. Its errors have the same form on every route.
    api: &'static str,
    query_params: &'static [FieldDoc],
    /// The schema and an example of the request body.
    request_body: Option<Value>,
    /// The schema and an example of the response, by media type.
    responses: BTreeMap<&'static str, Value>,
    /// A status other than 200 that has the same kind of body.
    other_status: Option<HttpStatusDoc>,
    error_set: RouteErrorSet,
    write_error: fn(&Error) -> Response<Body>,
}

/// An HTTP status of a route, and what it means.
#[derive(Clone, Copy)]
struct HttpStatusDoc {
    status: u16,
    description: &'static str,
}

impl RouteDoc {
    /// Starts the description of a GET route.
    pub fn get(
        path: &'static str,
        summary: &'static str,
        error_set: RouteErrorSet,
        write_error: fn(&Error) -> Response<Body>,
    ) -> Self {
        Self::new("get", path, summary, error_set, write_error)
    }

    /// Starts the description of a POST route.
    pub fn post(
        path: &'static str,
        summary: &'static str,
        error_set: RouteErrorSet,
        write_error: fn(&Error) -> Response<Body>,
    ) -> Self {
        Self::new("post", path, summary, error_set, write_error)
    }

    /// Starts the description of a DELETE route.
    pub fn delete(
        path: &'static str,
        summary: &'static str,
        error_set: RouteErrorSet,
        write_error: fn(&Error) -> Response<Body>,
    ) -> Self {
        Self::new("delete", path, summary, error_set, write_error)
    }

    /// Starts the description of a dialect's POST route. `field_docs` describe the fields of its responses.
    pub fn post_for_dialect(
        dialect: &dyn ApiDialect,
        summary: &'static str,
        field_docs: &[FieldDoc],
        write_error: fn(&Error) -> Response<Body>,
    ) -> Self {
        Self::post(
            dialect.path(),
            summary,
            RouteErrorSet::Inference,
            write_error,
        )
        .dialect_responses(dialect, field_docs)
    }

    fn new(
        method: &'static str,
        path: &'static str,
        summary: &'static str,
        error_set: RouteErrorSet,
        write_error: fn(&Error) -> Response<Body>,
    ) -> Self {
        Self {
            method,
            path,
            summary,
            api: NATIVE_ROUTES_API_NAME,
            query_params: &[],
            request_body: None,
            responses: BTreeMap::new(),
            other_status: None,
            error_set,
            write_error,
        }
    }

    /// Adds the route's JSON request body.
    pub fn request_body(
        self,
        shape: &OpenApiFieldTypes,
        field_docs: &[FieldDoc],
        example: Value,
    ) -> Self {
        let schema = schema::to_schema(shape, field_docs);
        Self {
            request_body: Some(json!({"schema": schema, "example": example})),
            ..self
        }
    }

    /// Adds optional query parameters.
    pub fn with_query(self, query_params: &'static [FieldDoc]) -> Self {
        Self {
            query_params,
            ..self
        }
    }

    /// Makes it a route that needs a signature.
    pub fn signed(self) -> Self {
        Self {
            error_set: RouteErrorSet::Signed,
            ..self
        }
    }

    /// Adds a dialect's whole and streamed responses, and makes the route a part of its API. `field_docs` describe the
    /// fields of the responses.
    pub fn dialect_responses(self, dialect: &dyn ApiDialect, field_docs: &[FieldDoc]) -> Self {
        let route = self.json_response(samples::json_responses(dialect), field_docs);
        let stream_media_type = dialect
            .stream_media_type()
            .split(';')
            .next()
            .unwrap_or(SSE_MEDIA_TYPE);
        Self {
            api: dialect.name(),
            ..route.text_response(stream_media_type, &samples::streamed_response(dialect))
        }
    }

    /// Adds the route's JSON response. Its schema covers all `examples`.
    pub fn json_response(mut self, examples: Vec<Value>, field_docs: &[FieldDoc]) -> Self {
        let shapes = examples.iter().map(OpenApiFieldTypes::of_value);
        let shape = shapes
            .reduce(OpenApiFieldTypes::union)
            .expect("there is an example");
        let example = examples.into_iter().next().expect("there is an example");
        let schema = schema::to_schema(&shape, field_docs);
        self.responses.insert(
            JSON_MEDIA_TYPE,
            json!({"schema": schema, "example": example}),
        );
        self
    }

    /// Adds a text response. Event streams have no schema: some programs would apply it to the whole stream, and others
    /// to each event.
    pub fn text_response(mut self, media_type: &'static str, example: &str) -> Self {
        let mut content = json!({"example": example});
        if media_type != SSE_MEDIA_TYPE && !media_type.ends_with("ndjson") {
            content["schema"] = json!({"type": "string"});
        }
        self.responses.insert(media_type, content);
        self
    }

    fn operation(&self) -> Value {
        let mut operation = json!({"summary": self.summary, "operationId": self.operation_id()});
        let parameters = self.parameters();
        if !parameters.is_empty() {
            operation["parameters"] = parameters.into();
        }
        if let Some(body) = &self.request_body {
            operation["requestBody"] =
                json!({"content": {JSON_MEDIA_TYPE: body}, "required": true});
        }

        let responses = &mut operation["responses"];
        let success = HttpStatusDoc {
            status: 200,
            description: "The answer.",
        };
        for HttpStatusDoc {
            status,
            description,
        } in [success].into_iter().chain(self.other_status)
        {
            responses[status.to_string()] =
                json!({"description": description, "content": self.responses});
        }
        for status in self.errors_by_status().into_keys() {
            let error = format!(
                "#/components/responses/{}",
                self.error_component_name(status)
            );
            responses[status.to_string()] = json!({"$ref": error});
        }

        operation["security"] = match self.error_set {
            RouteErrorSet::Never => json!([]),
            RouteErrorSet::Metrics => json!([{METRICS_SECURITY_SCHEME: []}]),
            RouteErrorSet::Signed => {
                let schemes: Value = SIGNATURE_HEADER_DOCS
                    .iter()
                    .map(|field_doc| (field_doc.path, json!([])))
                    .collect();
                json!([schemes])
            }
            _ => json!([{API_KEY_SECURITY_SCHEME: []}]),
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
        parameters.extend(
            self.query_params
                .iter()
                .map(|field_doc| parameter_object(field_doc, "query")),
        );
        if self.request_body.is_some() {
            let dialect_headers = if self.api == NATIVE_ROUTES_API_NAME {
                &[]
            } else {
                DIALECT_HEADER_DOCS
            };
            let headers = DEADLINE_AND_PRIORITY_HEADER_DOCS
                .iter()
                .chain(dialect_headers);
            parameters.extend(headers.map(|field_doc| parameter_object(field_doc, "header")));
        }
        parameters
    }

    /// A name for generated clients, such as `post_v1_chat_completions`.
    fn operation_id(&self) -> String {
        let words = self.path.split(|c: char| !c.is_alphanumeric());
        let words = words.filter(|word| !word.is_empty());
        words.fold(self.method.to_owned(), |id, word| format!("{id}_{word}"))
    }

    /// The name of an error response among the document's components. Routes that belong to no dialect can have any
    /// error format, so each gets its own name.
    fn error_component_name(&self, status: u16) -> String {
        match self.api {
            _ if self.error_set == RouteErrorSet::Signed => format!("signed_{status}"),
            NATIVE_ROUTES_API_NAME => format!("{}_{status}", self.operation_id()),
            api => format!("{api}_{status}"),
        }
    }

    /// The route's errors, grouped by HTTP status.
    fn errors_by_status(&self) -> BTreeMap<u16, Vec<Error>> {
        let mut by_status = BTreeMap::<_, Vec<_>>::new();
        for error in errors::examples(self.error_set) {
            let status = (self.write_error)(&error).status().as_u16();
            by_status.entry(status).or_default().push(error);
        }
        by_status
    }

    /// The response object for errors with the same status, with an example for each code.
    fn error_component(&self, errors: &[Error]) -> Value {
        let to_json = |error| {
            let body = (self.write_error)(error).into_body();
            let body = body.collect().now_or_never();
            let body = body.and_then(Result::ok).expect("errors are in memory");
            serde_json::from_slice::<Value>(&body.to_bytes()).expect("errors are JSON")
        };
        let examples: Vec<_> = errors.iter().map(to_json).collect();
        let shape = examples
            .iter()
            .map(OpenApiFieldTypes::of_value)
            .reduce(OpenApiFieldTypes::union);
        let schema = schema::to_schema(&shape.unwrap_or_default(), &[]);
        let codes: Vec<_> = errors.iter().map(|error| error.http_spec().code).collect();
        let examples = codes.iter().zip(examples);
        let examples: Value = examples
            .map(|(code, json)| (*code, json!({"value": json})))
            .collect();
        let mut response = json!({
            "description": format!("Why the request failed: `{}`.", codes.join("`, `")),
            "content": {JSON_MEDIA_TYPE: {"schema": schema, "examples": examples}},
        });
        if errors
            .iter()
            .any(|error| error.http_spec().retry_after_s.is_some())
        {
            response["headers"] = json!({"Retry-After": {"schema": {"type": "integer"}}});
        }
        response
    }
}

fn parameter_object(field_doc: &FieldDoc, location: &str) -> Value {
    let is_number = matches!(field_doc.constraints, [OpenApiFieldConstraint::Range(..)]);
    let shape = OpenApiFieldTypes {
        integer: is_number,
        string: !is_number,
        ..OpenApiFieldTypes::default()
    };
    let value = FieldDoc {
        path: "",
        description: "",
        ..*field_doc
    };
    json!({
        "name": field_doc.path,
        "in": location,
        "description": field_doc.description,
        "required": false,
        "schema": schema::to_schema(&shape, &[value]),
    })
}

fn bearer_scheme(description: &str) -> Value {
    json!({"type": "http", "scheme": "bearer", "description": description})
}

/// The routes that belong to no API: those for operators and load balancers, and this document.
pub fn operational_routes(write_error: fn(&Error) -> Response<Body>) -> Vec<RouteDoc> {
    let get = |path, summary, error_set| RouteDoc::get(path, summary, error_set, write_error);
    let health_summary = "Says whether the process is running";
    let health = |path| RouteDoc {
        other_status: Some(HttpStatusDoc {
            status: 503,
            description: "One of the controller's loops hangs.",
        }),
        ..get(path, health_summary, RouteErrorSet::Never).text_response("text/plain", "ok\n")
    };
    let readiness =
        json!({"ready": true, "available": false, "deployments": ["smollm2-135m"], "reasons": []});
    let not_ready = json!({"ready": false, "available": false, "deployments": [], "reasons": ["no leader is known"]});
    let readyz = get(
        "/readyz",
        "Says whether the controller can generate answers; with an API key, also why not",
        RouteErrorSet::Never,
    );
    vec![
        health("/healthz"),
        health("/health"),
        RouteDoc {
            other_status: Some(HttpStatusDoc {
                status: 503,
                description: "The controller cannot generate answers now.",
            }),
            ..readyz.json_response(vec![readiness, not_ready], &[])
        },
        get("/metrics", "Prometheus metrics", RouteErrorSet::Metrics)
            .text_response("text/plain", "izar_requests_memory_bytes 0\n"),
        get("/openapi.json", "This document", RouteErrorSet::Never)
            .json_response(vec![json!({"openapi": "3.1.0"})], &[]),
        get(
            "/v1/streams/{id}",
            "Resumes a stream after the event with this id, without repeating the request",
            RouteErrorSet::Inference,
        )
        .text_response(SSE_MEDIA_TYPE, "data: [DONE]\n\n"),
    ]
}

/// Writes the document, with the paths and components in `admin`.
pub fn write_document(routes: &[RouteDoc], admin: Value) -> Vec<u8> {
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
        for (status, errors) in route.errors_by_status() {
            document["components"]["responses"][route.error_component_name(status)] =
                route.error_component(&errors);
        }
    }
    if let Some(paths) = document["paths"].as_object_mut() {
        paths.sort_keys();
    }

    let schemes = &mut document["components"]["securitySchemes"];
    for field_doc in SIGNATURE_HEADER_DOCS {
        schemes[field_doc.path] = json!({"type": "apiKey", "in": "header", "name": field_doc.path, "description": field_doc.description});
    }
    schemes[API_KEY_SECURITY_SCHEME] = bearer_scheme("An API key (`izar keys create`).");
    schemes[METRICS_SECURITY_SCHEME] = bearer_scheme("The token for metrics.");

    merge_json(&mut document, admin);
    document.to_string().into()
}

fn merge_json(target: &mut Value, source: Value) {
    match source {
        Value::Object(fields) if target.is_object() => {
            for (name, field) in fields {
                merge_json(&mut target[name], field);
            }
        }
        _ => *target = source,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;
    use crate::routes::{DIALECTS, route_docs};

    fn written() -> Value {
        serde_json::from_slice(&write_document(&route_docs(), json!({}))).unwrap()
    }

    /// The paths in the sources of the gateway. Those of the form `/v1/models/` are only prefixes, and a redirect leads
    /// to another crate's route.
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
            .filter(|line| !line.trim_start().starts_with("//") && !line.contains("Redirect::"));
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
        let answer = &document["paths"]["/v1/responses"]["post"]["responses"]["200"]["content"]
            [JSON_MEDIA_TYPE];
        let limit = &answer["schema"]["properties"]["max_output_tokens"]["type"];
        assert_eq!(*limit, json!(["integer", "null"]));
    }

    /// Sets each number in a request to its limits and beyond them.
    #[test]
    fn the_ranges_in_the_document_are_those_that_requests_are_checked_for() {
        let document = written();
        let mut checked = 0;
        for dialect in DIALECTS {
            let body = &document["paths"][dialect.path()]["post"]["requestBody"]["content"]
                [JSON_MEDIA_TYPE];
            let mut request = body["example"].clone();
            if dialect.path().ends_with("chat/completions") {
                request["logprobs"] = true.into();
            }
            let refused = |field: &str, value: f64| {
                let mut request = request.clone();
                request[field] = if value.fract() == 0.0 {
                    (value as i64).into()
                } else {
                    value.into()
                };
                let error = dialect.parse_request(request.to_string().as_bytes()).err();
                error.is_some_and(|error| error.field() == Some(field))
            };
            for (field, schema) in body["schema"]["properties"].as_object().unwrap() {
                let route = dialect.path();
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
