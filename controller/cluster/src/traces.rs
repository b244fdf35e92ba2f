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
use izar_admin_types::alerts::ExternalServiceKind;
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

use crate::outbound::{HttpPostResponse, OutboundHttpClient};
use crate::problems::ProblemRegistry;

pub const TRACEPARENT_HEADER: HeaderName = HeaderName::from_static("traceparent");

/// The longest wait for the collector, also when the controller stops.
const TRACE_EXPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often a collector that has failed is tried.
const TRACE_COLLECTOR_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Starts spans; by default, none are exported. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct RequestTracer(Option<(SdkTracerProvider, SdkTracer, Arc<TraceCollectorClient>)>);

/// The span of a request. It ends when it is dropped.
pub struct RequestTraceSpan {
    context: Context,
    tracer: SdkTracer,
}

/// Carries the exporter's requests, on its thread. A bare reqwest client would neither limit a response nor report an
/// outage.
#[derive(Debug, Clone)]
struct TraceCollectorClient {
    url: String,
    client: OutboundHttpClient,
    problems: ProblemRegistry,
}

/// Checks the settings, and reads the CA's file.
pub fn build_client(settings: &Settings) -> anyhow::Result<OutboundHttpClient> {
    settings.check()?;
    let uri: hyper::Uri = settings.url.parse().context("the URL is not valid")?;
    let secure = || OutboundHttpClient::for_url(&settings.url, &settings.ca, TRACE_EXPORT_TIMEOUT);
    match uri.scheme_str() {
        Some("http") if settings.allow_http => Ok(OutboundHttpClient::plain(TRACE_EXPORT_TIMEOUT)),
        Some("http") => secure().context("allow_http is not set"),
        _ => secure(),
    }
}

impl RequestTracer {
    /// `identity` says which controller the spans come from.
    pub fn start(
        settings: &Settings,
        identity: &izar_common::id::NodeIdentity,
        problems: ProblemRegistry,
    ) -> anyhow::Result<Self> {
        let collector = TraceCollectorClient {
            url: settings.url.clone(),
            client: build_client(settings)?,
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
    pub fn start_span(
        &self,
        name: impl FnOnce() -> String,
        request: &HeaderMap,
    ) -> Option<RequestTraceSpan> {
        let (_, tracer, _) = self.0.as_ref()?;
        let parent = parent_context(request);
        let builder = tracer.span_builder(name()).with_kind(SpanKind::Server);
        Some(RequestTraceSpan {
            context: parent.with_span(builder.start_with_context(tracer, &parent)),
            tracer: tracer.clone(),
        })
    }

    /// Whether there is a collector.
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Sends an empty batch to a collector that has failed, until it responds. Runs for ever. Cancellation-safe.
    pub async fn probe_failed_collector(self) {
        let Some((.., collector)) = self.0 else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(TRACE_COLLECTOR_RETRY_INTERVAL).await;
            let outages = collector.problems.outages();
            if outages
                .iter()
                .any(|outage| outage.kind == ExternalServiceKind::TraceCollector.name())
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
            let _ =
                spawn_blocking(move || provider.shutdown_with_timeout(TRACE_EXPORT_TIMEOUT)).await;
        }
    }
}

/// The `traceparent` for a response: that of its span, or else the request's own if it is valid.
pub fn traceparent(span: Option<&RequestTraceSpan>, request: &HeaderMap) -> Option<HeaderValue> {
    if span.is_none() && !request.contains_key(TRACEPARENT_HEADER) {
        return None;
    }
    let mut headers = HeaderMap::new();
    let context = span.map_or_else(|| parent_context(request), |span| span.context.clone());
    TraceContextPropagator::new().inject_context(&context, &mut HeaderInjector(&mut headers));
    headers.remove(TRACEPARENT_HEADER)
}

fn parent_context(request: &HeaderMap) -> Context {
    // Spans are exported with the client's `tracestate`.
    let mut states = request.get_all("tracestate").into_iter();
    if states.any(|state| izar_common::secret_scan::has_secret(state.as_bytes())) {
        let mut without = request.clone();
        without.remove("tracestate");
        return parent_context(&without);
    }
    TraceContextPropagator::new().extract_with_context(&Context::new(), &HeaderExtractor(request))
}

impl RequestTraceSpan {
    pub fn is_sampled(&self) -> bool {
        self.context.span().is_recording()
    }

    pub fn set_attribute(&self, key: &'static str, value: impl Into<Value>) {
        self.context.span().set_attribute(KeyValue::new(key, value));
    }

    pub fn mark_failed(&self) {
        self.context.span().set_status(Status::error(""));
    }

    /// Adds a child span that has already ended.
    pub fn add_child(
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
impl HttpClient for TraceCollectorClient {
    async fn send_bytes(
        &self,
        request: hyper::Request<Bytes>,
    ) -> Result<hyper::Response<Bytes>, HttpError> {
        let headers = request.headers().iter();
        let headers: Vec<_> = headers
            .filter_map(|(name, value)| Some((name.as_str(), value.to_str().ok()?)))
            .collect();
        let collector_response = self.post(&headers, request.body())?;
        let response = hyper::Response::builder().status(collector_response.status);
        Ok(response.body(collector_response.body.into())?)
    }
}

impl TraceCollectorClient {
    /// Blocks on the network, and records the result in the problem registry.
    fn post(&self, headers: &[(&str, &str)], body: &[u8]) -> anyhow::Result<HttpPostResponse> {
        let response = self.client.post(&self.url, headers, body);
        let reason = match &response {
            Ok(response) if response.status < 300 => None,
            Ok(response) => Some(format!("status {}", response.status)),
            Err(error) => Some(format!("{error:#}")),
        };
        let describe = |reason| {
            format!(
                "cannot export traces ({reason}); check the collector and traces.url, which usually ends in /v1/traces"
            )
        };
        self.problems.set_service_outage(
            ExternalServiceKind::TraceCollector,
            "collector",
            reason.map(describe),
        );
        response
    }
}
