//! Exports spans to an OpenTelemetry collector, and reads and writes W3C `traceparent` headers.
//!
//! The SDK batches spans on its own thread, in a bounded queue that drops spans when it is full. So a
//! collector that is slow or down never delays a request. Spans contain no prompts, answers or keys.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::{HeaderName, HeaderValue};
use izar_admin_types::alerts::Neighbour;
use izar_common::tasks::spawn_blocking;
use izar_config::traces::Settings;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{
    Span as _, SpanKind, Status, TraceContextExt, Tracer as _, TracerProvider,
};
use opentelemetry::{Context, KeyValue, Value};
use opentelemetry_http::{HeaderExtractor, HeaderInjector, HttpClient, HttpError};
use opentelemetry_otlp::{SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider};

use crate::outbound::{Answer, Client};
use crate::problems::Problems;

pub const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// The longest wait for the collector, also when the controller stops.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How often a collector that has failed is tried.
const RETRY: Duration = Duration::from_secs(10);

/// Starts spans; by default, none are exported. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Traces(Option<(SdkTracerProvider, SdkTracer, Arc<Collector>)>);

/// The span of a request. It ends when it is dropped.
pub struct Span {
    context: Context,
    tracer: SdkTracer,
}

/// Carries the exporter's requests, on its thread.
#[derive(Debug, Clone)]
struct Collector {
    url: String,
    client: Client,
    problems: Problems,
}

/// Checks the settings, and reads the CA's file.
pub fn client(settings: &Settings) -> anyhow::Result<Client> {
    settings.check()?;
    let uri: hyper::Uri = settings.url.parse().context("the URL is not valid")?;
    let secure = || Client::for_url(&settings.url, &settings.ca, TIMEOUT);
    match uri.scheme_str() {
        Some("http") if settings.allow_http => Ok(Client::plain(TIMEOUT)),
        Some("http") => secure().context("allow_http is not set"),
        _ => secure(),
    }
}

impl Traces {
    /// `identity` says which controller the spans come from.
    pub fn start(
        settings: &Settings,
        identity: &izar_common::id::Identity,
        problems: Problems,
    ) -> anyhow::Result<Self> {
        let collector = Collector {
            url: settings.url.clone(),
            client: client(settings)?,
            problems,
        };
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(collector.clone())
            .with_endpoint(&settings.url)
            .build()
            .context("create the exporter")?;
        let resource = Resource::builder()
            .with_service_name("izar-controller")
            .with_attributes([
                KeyValue::new("service.namespace", identity.cluster.to_string()),
                KeyValue::new("service.instance.id", identity.node.to_string()),
                KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
                KeyValue::new("izar.site", identity.site.to_string()),
            ]);
        let sampler = Sampler::TraceIdRatioBased(settings.sample_ratio);
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_sampler(Sampler::ParentBased(sampler.into()))
            .with_resource(resource.build())
            .build();
        let tracer = provider.tracer("izar");
        Ok(Self(Some((provider, tracer, Arc::new(collector)))))
    }

    /// Starts the span of a request, as a child of its `traceparent`; `None` if nothing is exported.
    pub fn span(&self, name: impl FnOnce() -> String, request: &HeaderMap) -> Option<Span> {
        let (_, tracer, _) = self.0.as_ref()?;
        let parent = parent(request);
        let builder = tracer.span_builder(name()).with_kind(SpanKind::Server);
        Some(Span {
            context: parent.with_span(builder.start_with_context(tracer, &parent)),
            tracer: tracer.clone(),
        })
    }

    /// Whether there is a collector.
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Sends an empty batch to a collector that has failed, until it answers. Runs for ever. Cancellation-safe.
    pub async fn watch(self) {
        let Some((.., collector)) = self.0 else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(RETRY).await;
            let outages = collector.problems.outages();
            if outages
                .iter()
                .any(|one| one.kind == Neighbour::Traces.name())
            {
                let collector = collector.clone();
                let headers = [("content-type", "application/x-protobuf")];
                let _ = spawn_blocking(move || collector.post(&headers, &[])).await;
            }
        }
    }

    /// Sends the spans that are left.
    pub async fn stop(self) {
        if let Some((provider, ..)) = self.0 {
            let _ = spawn_blocking(move || provider.shutdown_with_timeout(TIMEOUT)).await;
        }
    }
}

/// The `traceparent` for a response: that of its span, or else the request's own if it is valid.
pub fn traceparent(span: Option<&Span>, request: &HeaderMap) -> Option<HeaderValue> {
    if span.is_none() && !request.contains_key(TRACEPARENT) {
        return None;
    }
    let mut headers = HeaderMap::new();
    let context = span.map_or_else(|| parent(request), |span| span.context.clone());
    TraceContextPropagator::new().inject_context(&context, &mut HeaderInjector(&mut headers));
    headers.remove(TRACEPARENT)
}

fn parent(request: &HeaderMap) -> Context {
    // Spans are exported with the client's `tracestate`.
    let mut states = request.get_all("tracestate").into_iter();
    if states.any(|state| izar_common::key_text::has_secret(state.as_bytes())) {
        let mut without = request.clone();
        without.remove("tracestate");
        return parent(&without);
    }
    TraceContextPropagator::new().extract_with_context(&Context::new(), &HeaderExtractor(request))
}

impl Span {
    pub fn is_sampled(&self) -> bool {
        self.context.span().is_recording()
    }

    pub fn set(&self, key: &'static str, value: impl Into<Value>) {
        self.context.span().set_attribute(KeyValue::new(key, value));
    }

    pub fn fail(&self) {
        self.context.span().set_status(Status::error(""));
    }

    /// Adds a child that is already over.
    pub fn child(
        &self,
        name: &'static str,
        [start, end]: [SystemTime; 2],
        attributes: &[(&'static str, String)],
    ) {
        let attributes = attributes.iter().cloned();
        self.tracer
            .span_builder(name)
            .with_start_time(start)
            .with_attributes(attributes.map(|(key, value)| KeyValue::new(key, value)))
            .start_with_context(&self.tracer, &self.context)
            .end_with_timestamp(end);
    }
}

#[async_trait::async_trait]
impl HttpClient for Collector {
    async fn send_bytes(
        &self,
        request: hyper::Request<Bytes>,
    ) -> Result<hyper::Response<Bytes>, HttpError> {
        let headers = request.headers().iter();
        let headers: Vec<_> = headers
            .filter_map(|(name, value)| Some((name.as_str(), value.to_str().ok()?)))
            .collect();
        let answer = self.post(&headers, request.body())?;
        let response = hyper::Response::builder().status(answer.status);
        Ok(response.body(answer.body.into())?)
    }
}

impl Collector {
    /// Blocks on the network, and notes the result.
    fn post(&self, headers: &[(&str, &str)], body: &[u8]) -> anyhow::Result<Answer> {
        let answer = self.client.post(&self.url, headers, body);
        let reason = match &answer {
            Ok(answer) if answer.status < 300 => None,
            Ok(answer) => Some(format!("status {}", answer.status)),
            Err(error) => Some(format!("{error:#}")),
        };
        let describe = |reason| {
            format!(
                "cannot export traces ({reason}); check the collector and traces.url, which usually ends in /v1/traces"
            )
        };
        self.problems
            .note_neighbour(Neighbour::Traces, "collector", reason.map(describe));
        answer
    }
}
