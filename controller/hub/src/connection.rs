//! HTTP to a hub: the token, the proxy, CAs, redirects, ranges, and what each refusal means.
//!
//! After a redirect, the token goes only to the hub's own origin, not even to another port of its host.
//! Errors name only the origin of a URL, whose query may be a credential.

use std::io::{self, Read};
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use hyper::{Request, Response};
use izar_http::blocking::{self, BlockingBodyReader, CallTimeout};
use izar_http::{
    CaBundle, ClientConnector, ClientTls, ConnectionRoute, HttpClient, HttpProxy, RequestBody,
};
use url::Url;

use crate::retry::{self, TransientError, retry};
use crate::settings::{HubProtocol, HubSettings};

/// The most redirects of a request. A renamed repository behind a mirror and a CDN takes three.
const MAX_REDIRECTS: usize = 10;
/// The longest time without a byte. A caching mirror may be silent while it fetches a file itself.
const STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The most that one request asks for. Hugging Face's storage refuses to send a very large file at once.
const MAX_HTTP_RANGE_REQUEST_BYTES: u64 = 4 << 30;
/// The largest page of a listing. 3,000 files take about 2 MB.
const MAX_LISTING_PAGE_BYTES: u64 = 16 << 20;

/// A client of one hub.
pub struct HubClient {
    client: HttpClient,
    endpoint: Url,
    pub hub: HubProtocol,
    token: Option<String>,
}

/// One page of a response of a hub's API.
pub struct HubApiPage {
    pub json: serde_json::Value,
    /// The query that asks for the next page.
    pub next_query: Option<String>,
}

impl HubClient {
    pub fn new(settings: &HubSettings) -> anyhow::Result<Self> {
        let hub = settings.hub;
        let endpoint = Url::parse(&settings.endpoint)
            .ok()
            .filter(|url| matches!(url.scheme(), "https" | "http"))
            .with_context(|| {
                format!(
                    "--mirror or {} must be an address that begins with https:// or http://",
                    hub.endpoint_variable()
                )
            })?;
        let is_encrypted = endpoint.scheme() == "https";
        let is_local = matches!(
            endpoint.host_str(),
            Some("localhost" | "127.0.0.1" | "[::1]")
        );
        ensure!(
            settings.token.is_none() || is_encrypted || is_local,
            "the token would be sent unencrypted; use https://, or no token ({})",
            hub.token_variable()
        );
        let proxy = match &settings.proxy {
            Some(address) => {
                Some(HttpProxy::new(address).context("--proxy: use http://HOST:PORT")?)
            }
            None => HttpProxy::from_environment(),
        };
        ensure!(
            proxy.iter().all(|proxy| !proxy.is_socks),
            "SOCKS proxies are not supported; unset ALL_PROXY, or use --proxy http://HOST:PORT"
        );
        let route = proxy.map_or(ConnectionRoute::Direct, ConnectionRoute::Proxy);
        Ok(Self {
            client: HttpClient::pooled(ClientConnector::new(
                route,
                Some(client_tls(&settings.ca_files)?),
            )),
            endpoint,
            hub,
            token: settings.token.as_ref().map(|token| token.trim().to_owned()),
        })
    }

    /// An address below the endpoint.
    pub fn url(&self, segments: &[&str], query: &[(&str, &str)]) -> Url {
        let mut url = self.endpoint.clone();
        url.path_segments_mut()
            .expect("an HTTP address has a path")
            .pop_if_empty()
            .extend(segments);
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        url
    }

    /// Calls the API, with retries.
    pub fn get_page(&self, url: &Url) -> anyhow::Result<HubApiPage> {
        retry(|| {
            let response = self.get(url, None)?;
            let next_query = next_page_query(header(&response, "link"));
            let mut text = Vec::new();
            let mut body = response.into_body().take(MAX_LISTING_PAGE_BYTES);
            body.read_to_end(&mut text)
                .map_err(TransientError::from_read_error)?;
            let json = serde_json::from_slice(&text).with_context(|| {
                format!(
                    "{} does not answer like a hub; check its address and the proxy",
                    origin(url)
                )
            })?;
            Ok(HubApiPage { json, next_query })
        })
    }

    /// Reads a file of `bytes` from `offset` on. It may end after [`MAX_HTTP_RANGE_REQUEST_BYTES`].
    pub fn open_range(
        &self,
        url: &Url,
        offset: u64,
        bytes: u64,
    ) -> anyhow::Result<impl Read + use<>> {
        let range = offset..bytes.min(offset + MAX_HTTP_RANGE_REQUEST_BYTES);
        let response = self.get(url, Some(range).filter(|range| !range.is_empty()))?;
        // ModelScope ignores ranges of small files, and may answer a range with status 200.
        let start = match header(&response, "content-range").strip_prefix("bytes ") {
            Some(range) => range.split('-').next().and_then(|start| start.parse().ok()),
            None => Some(0),
        };
        let skipped_bytes = start
            .and_then(|start| offset.checked_sub(start))
            .context("the hub sent another part of the file than was asked for")?;
        let mut body = response.into_body();
        io::copy(&mut (&mut body).take(skipped_bytes), &mut io::sink())
            .map_err(TransientError::from_read_error)?;
        Ok(body)
    }

    fn get(
        &self,
        url: &Url,
        range: Option<Range<u64>>,
    ) -> anyhow::Result<Response<BlockingBodyReader>> {
        let mut url = url.clone();
        for _ in 0..=MAX_REDIRECTS {
            ensure!(
                url.scheme() == "https" || self.endpoint.scheme() != "https",
                "the hub redirects to {}, which is not encrypted; try another mirror",
                origin(&url)
            );
            let response = self
                .build_request(&url, range.as_ref())
                .and_then(|request| {
                    blocking::send(&self.client, request, CallTimeout::Stall(STALL_TIMEOUT))
                })
                .map_err(|error| self.connection_error(&url, &error))?;
            if response.status().is_success() {
                return Ok(response);
            }
            if !response.status().is_redirection() {
                return Err(self.status_error(&url, &response));
            }
            url = url
                .join(header(&response, "location"))
                .context("follow a redirect")?;
        }
        bail!(
            "{} redirects more than {MAX_REDIRECTS} times; try another mirror",
            origin(&url)
        )
    }

    fn build_request(
        &self,
        url: &Url,
        range: Option<&Range<u64>>,
    ) -> anyhow::Result<Request<RequestBody>> {
        let mut request = Request::get(url.as_str()).header("accept-encoding", "identity");
        if let Some(Range { start, end }) = range {
            request = request.header("range", format!("bytes={start}-{}", end - 1));
        }
        if let Some(token) = &self.token
            && url.origin() == self.endpoint.origin()
        {
            // As text, a header value must be ASCII.
            request = request.header("authorization", format!("Bearer {token}").into_bytes());
            if self.hub == HubProtocol::ModelScope {
                request = request.header("cookie", format!("m_session_id={token}").into_bytes());
            }
        }
        request
            .body(RequestBody::default())
            .map_err(|error| anyhow!("http: {error}"))
    }

    fn connection_error(&self, url: &Url, error: &anyhow::Error) -> anyhow::Error {
        let origin = origin(url);
        if error.to_string().contains("certificate") {
            return anyhow!(
                "{origin} is not trusted ({error}); name its CA with --ca or SSL_CERT_FILE"
            );
        }
        anyhow!(TransientError {
            reason: format!(
                "cannot reach {origin} ({error}); {} names a mirror, and HTTPS_PROXY a proxy",
                self.hub.endpoint_variable()
            ),
            retry_after: Duration::ZERO,
        })
    }

    fn status_error(&self, url: &Url, response: &Response<BlockingBodyReader>) -> anyhow::Error {
        let status_text = format!("{} answered {}", origin(url), response.status());
        let variable = self.hub.token_variable();
        let token_advice = match self.token {
            Some(_) => format!("check that the token ({variable}) is valid and may read it"),
            None => format!("set {variable}"),
        };
        match (response.status().as_u16(), header(response, "x-error-code")) {
            (408 | 429 | 500.., _) => {
                // `RateLimit` comes with other answers too, but only describes the quota then.
                let is_limited = response.status() == 429;
                let limit = if is_limited {
                    header(response, "ratelimit")
                } else {
                    ""
                };
                anyhow!(TransientError {
                    reason: format!("{status_text}; try again later"),
                    retry_after: retry::parse_retry_after(header(response, "retry-after"), limit),
                })
            }
            (407, _) => anyhow!(
                "the proxy answered {}; check its user and password",
                response.status()
            ),
            (_, "GatedRepo") => anyhow!(
                "the model is gated; accept its terms on its page at {}, and {token_advice}",
                origin(url)
            ),
            (_, "RevisionNotFound") => {
                anyhow!("the model has no such revision; name a branch, tag or commit")
            }
            // Hubs do not tell strangers whether a private model exists.
            (401 | 403 | 404, _) if url.origin() == self.endpoint.origin() => anyhow!(
                "the model was not found ({status_text}); check its name and revision, and if it is private or gated, {token_advice}"
            ),
            _ => anyhow!("{status_text}; check that the proxy and the firewall allow this host"),
        }
    }
}

fn client_tls(files: &[PathBuf]) -> anyhow::Result<ClientTls> {
    let mut ca_bundle = CaBundle::default();
    for file in files {
        let context = || format!("read the CAs in {}", file.display());
        let pem = std::fs::read(file).with_context(context)?;
        ca_bundle.add(&pem).with_context(context)?;
    }
    Ok(ClientTls::for_web(ca_bundle))
}

/// Takes only the query of a `Link`, because a mirror may leave the hub's own address in it.
fn next_page_query(links: &str) -> Option<String> {
    let link = links
        .split('<')
        .find(|link| link.contains("rel=\"next\""))?;
    Some(link.split_once('>')?.0.split_once('?')?.1.to_owned())
}

fn header<'a>(response: &'a Response<BlockingBodyReader>, name: &str) -> &'a str {
    let value = response.headers().get(name);
    value
        .and_then(|value| str::from_utf8(value.as_bytes()).ok())
        .unwrap_or_default()
}

fn origin(url: &Url) -> String {
    url.origin().ascii_serialization()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_needs_encryption() {
        let settings = HubSettings {
            endpoint: "http://mirror.example".into(),
            token: Some("secret".into()),
            ..HubSettings::from_environment(HubProtocol::HuggingFace.into())
        };
        let error = HubClient::new(&settings).err().unwrap().to_string();
        assert!(error.contains("unencrypted"), "{error}");
    }

    #[test]
    fn a_token_need_not_be_ascii() {
        let client = HubClient {
            client: HttpClient::unpooled(ClientConnector::new(ConnectionRoute::Direct, None)),
            endpoint: Url::parse("http://127.0.0.1").unwrap(),
            hub: HubProtocol::ModelScope,
            token: Some("令牌".to_owned()),
        };
        let request = client.build_request(&client.endpoint, None).unwrap();
        assert_eq!(request.headers()["authorization"], "Bearer 令牌");
        assert_eq!(request.headers()["cookie"], "m_session_id=令牌");
    }
}
