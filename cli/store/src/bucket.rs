//! Stores backups in a bucket of an S3-compatible store.
//!
//! The address and the access key come from the usual environment variables (`AWS_…`), so that no
//! secret is in a command line. A backup is uploaded in parts and appears when the last one has
//! arrived; an interrupted upload is aborted. Backups are encrypted and contain no prompts, answers
//! or keys, so the store need not be trusted. TLS still protects the access key.

use std::io::{self, Read};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use hyper::body::Bytes;
use izar_client::http::Endpoint;
use izar_common::tls::MinVersion;
use izar_consensus::backup::{ENDING, HEADER_LIMIT, Header};
use object_store::aws::{AmazonS3, AmazonS3Builder};
use object_store::path::Path;
use object_store::{
    BackoffConfig, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload,
    RetryConfig,
};
use tokio::sync::mpsc;

use super::place::Stored;
use super::transport::{Failure, Transport};

/// Size of the first parts, without and with weights. One part is in memory at a time.
const PART_BYTES: usize = 16 << 20;
const LARGE_PART_BYTES: usize = 128 << 20;
/// Most parts that a store accepts.
const PARTS: usize = 10_000;
/// How many headers are read at a time when backups are listed.
const READERS: usize = 8;
/// Downloaded pieces that wait for the reader of a backup. Each has about 100 KB.
const PIECES: usize = 16;
/// How long and how often a failing request is repeated. If that is not enough, there is another
/// backup an hour later.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRIES: usize = 5;

/// The address of the store, and the credentials for it.
struct Access {
    endpoint: String,
    region: String,
    key_id: String,
    secret: String,
    token: Option<String>,
    ca: Option<PathBuf>,
    min_tls: MinVersion,
    /// Whether the bucket's name goes before the host's name, instead of into the path.
    is_virtual: bool,
}

impl Access {
    /// Reads the environment variables. An empty one counts as unset, because a line in an
    /// environment file may be left empty.
    fn read(variable: impl Fn(&str) -> Option<String>) -> anyhow::Result<Self> {
        let get = |name: &str| variable(name).filter(|value| !value.is_empty());
        let need = |name: &str| {
            get(name).with_context(|| {
                format!("{name} is not set: the access key of the store comes from the environment")
            })
        };
        let region = get("AWS_REGION")
            .or_else(|| get("AWS_DEFAULT_REGION"))
            .unwrap_or_else(|| "us-east-1".to_owned());
        let endpoint = get("AWS_ENDPOINT_URL_S3").or_else(|| get("AWS_ENDPOINT_URL"));
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let plain = get("AWS_ALLOW_HTTP").is_some_and(|value| value == "true")
            || on_this_machine(&endpoint);
        ensure!(
            endpoint.starts_with("https://") || plain && endpoint.starts_with("http://"),
            "AWS_ENDPOINT_URL: {endpoint} does not use https. AWS_ALLOW_HTTP=true allows this: backups are still encrypted, but others on the network could destroy them or use the access key"
        );
        let min_tls = match get("IZAR_S3_MIN_TLS").as_deref() {
            None | Some("1.3") => MinVersion::Tls13,
            Some("1.2") => MinVersion::Tls12,
            Some(other) => bail!("IZAR_S3_MIN_TLS is {other:?}; use 1.2 or 1.3"),
        };
        let is_virtual = match get("IZAR_S3_ADDRESSING").as_deref() {
            None | Some("path") => false,
            Some("virtual") => true,
            Some(other) => bail!("IZAR_S3_ADDRESSING is {other:?}; use path or virtual"),
        };
        Ok(Self {
            min_tls,
            is_virtual,
            region,
            key_id: need("AWS_ACCESS_KEY_ID")?,
            secret: need("AWS_SECRET_ACCESS_KEY")?,
            token: get("AWS_SESSION_TOKEN"),
            ca: get("SSL_CERT_FILE").map(PathBuf::from),
            endpoint,
        })
    }
}

/// Whether a URL has a loopback address.
fn on_this_machine(url: &str) -> bool {
    let host = url
        .parse::<hyper::Uri>()
        .ok()
        .and_then(|uri| uri.host().map(str::to_owned))
        .unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// The address of a bucket that is a virtual host of its store.
fn virtual_host(endpoint: &str, bucket: &str) -> anyhow::Result<String> {
    let uri: hyper::Uri = endpoint.parse().context("AWS_ENDPOINT_URL")?;
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    ensure!(
        host.parse::<IpAddr>().is_err(),
        "IZAR_S3_ADDRESSING=virtual needs a host name in AWS_ENDPOINT_URL, not the address {host}"
    );
    let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
    ensure!(
        bucket.bytes().all(is_allowed),
        "bucket {bucket:?} cannot be a part of a host name; use IZAR_S3_ADDRESSING=path"
    );
    Ok(endpoint
        .trim_end_matches('/')
        .replacen("://", &format!("://{bucket}."), 1))
}

/// Backups under one prefix of a bucket.
#[derive(Debug, Clone)]
pub struct Bucket {
    store: Arc<AmazonS3>,
    name: String,
    prefix: Path,
    endpoint: String,
    region: String,
    min_tls: MinVersion,
}

impl Bucket {
    /// Parses `s3://bucket/prefix`, without connecting to the store.
    pub fn parse(url: &str) -> anyhow::Result<Self> {
        let (name, prefix) = split(url)?;
        let Access {
            endpoint,
            region,
            key_id,
            secret,
            token,
            ca,
            min_tls,
            is_virtual,
        } = Access::read(|name| std::env::var(name).ok())?;
        let endpoint = if is_virtual {
            virtual_host(&endpoint, name)?
        } else {
            endpoint
        };
        let ca = ca.or_else(|| Some(izar_cluster::outbound::system_ca()).filter(|ca| ca.exists()));
        let route = Endpoint::with_min_tls(&endpoint, ca.as_deref(), min_tls)
            .context("see AWS_ENDPOINT_URL, and SSL_CERT_FILE for its CA")?;
        let backoff = BackoffConfig {
            max_backoff: Duration::from_secs(5),
            ..BackoffConfig::default()
        };
        let retry = RetryConfig {
            backoff,
            max_retries: RETRIES,
            retry_timeout: RETRY_TIMEOUT,
        };
        let mut builder = AmazonS3Builder::new()
            .with_endpoint(&endpoint)
            .with_virtual_hosted_style_request(is_virtual)
            .with_region(&region)
            .with_bucket_name(name)
            .with_access_key_id(key_id)
            .with_secret_access_key(secret)
            .with_retry(retry)
            // Some stores do not support bulk deletes.
            .with_disable_bulk_delete(true)
            .with_http_connector(Transport(route.for_uploads()));
        if let Some(token) = token {
            builder = builder.with_token(token);
        }
        let store = Arc::new(builder.build().with_context(|| url.to_owned())?);
        Ok(Self {
            store,
            name: name.to_owned(),
            prefix: Path::parse(prefix)?,
            endpoint,
            region,
            min_tls,
        })
    }

    fn path(&self, name: &str) -> Path {
        self.prefix.clone().join(name)
    }

    fn shown(&self, name: &str) -> String {
        format!("s3://{}/{}", self.name, self.path(name))
    }

    /// Starts to store a backup. `large` means that it includes weights.
    ///
    /// This would replace an object with the same name. But names are unique, because they contain
    /// the time, the log position and the node.
    pub async fn begin(&self, name: &str, large: bool) -> anyhow::Result<Upload> {
        let parts = self
            .store
            .put_multipart(&self.path(name))
            .await
            .map_err(|error| self.explain(error))?;
        let part_bytes = if large { LARGE_PART_BYTES } else { PART_BYTES };
        let shown = self.shown(name);
        Ok(Upload {
            bucket: self.clone(),
            shown,
            sent: 0,
            bytes: 0,
            part_bytes,
            part: Vec::new(),
            filled: 0,
            parts,
        })
    }

    /// All backups under the prefix, in no particular order.
    pub async fn list(&self) -> anyhow::Result<Vec<Stored>> {
        let prefix = Some(&self.prefix).filter(|prefix| !prefix.as_ref().is_empty());
        let found = self
            .store
            .list_with_delimiter(prefix)
            .await
            .map_err(|error| self.explain(error))?;
        let backups = found
            .objects
            .into_iter()
            .filter(|object| object.location.as_ref().ends_with(ENDING));
        stream::iter(backups)
            .map(|object| self.look(object))
            .buffered(READERS)
            .try_collect()
            .await
    }

    /// The names of all objects under the prefix.
    pub async fn names(&self) -> anyhow::Result<Vec<String>> {
        let prefix = Some(&self.prefix).filter(|prefix| !prefix.as_ref().is_empty());
        let found = self
            .store
            .list_with_delimiter(prefix)
            .await
            .map_err(|error| self.explain(error))?;
        Ok(found
            .objects
            .iter()
            .filter_map(|object| object.location.filename())
            .map(str::to_owned)
            .collect())
    }

    async fn look(&self, object: ObjectMeta) -> anyhow::Result<Stored> {
        let name = object.location.filename().unwrap_or_default().to_owned();
        let begin = match object.size.min(12 + HEADER_LIMIT as u64) {
            0 => Bytes::new(),
            some => self
                .store
                .get_range(&object.location, 0..some)
                .await
                .map_err(|error| self.explain(error))?,
        };
        let header = Header::read(&mut &begin[..]).ok().map(|(header, _)| header);
        Ok(Stored {
            name,
            bytes: object.size,
            header,
        })
    }

    /// Removes a backup.
    pub async fn remove(&self, name: &str) -> anyhow::Result<()> {
        let removed = self.store.delete(&self.path(name)).await;
        removed
            .map_err(|error| self.explain(error))
            .with_context(|| format!("remove {}", self.shown(name)))
    }

    /// Opens a backup, which only a thread that may block can read. A task of this runtime
    /// downloads it.
    pub async fn open(&self, name: &str) -> anyhow::Result<Fetched> {
        let found = self
            .store
            .get(&self.path(name))
            .await
            .map_err(|error| self.explain(error))?;
        let (mut came, bucket) = (found.into_stream(), self.clone());
        let (sender, pieces) = mpsc::channel(PIECES);
        tokio::spawn(async move {
            while let Some(piece) = came.next().await {
                let piece =
                    piece.map_err(|error| io::Error::other(format!("{:#}", bucket.explain(error))));
                let last = piece.is_err();
                if sender.send(piece).await.is_err() || last {
                    return;
                }
            }
        });
        Ok(Fetched {
            pieces,
            piece: Bytes::new(),
        })
    }

    /// Explains an error of the store and what to do. Only its code and message are shown,
    /// because the rest contains the access key and the signed request.
    fn explain(&self, error: object_store::Error) -> anyhow::Error {
        if let Some(Failure(failure)) = found_in(&error) {
            return anyhow!(
                "{failure}; check AWS_ENDPOINT_URL ({}), and SSL_CERT_FILE for its CA{}",
                self.endpoint,
                self.min_tls.advice("IZAR_S3_MIN_TLS=1.2")
            );
        }
        let text = error.to_string();
        if let Some(code) = element(&text, "Code") {
            let advice = self.advice(&code).unwrap_or_else(|| {
                let message = element(&text, "Message");
                let message = message.as_deref().unwrap_or("see its documentation");
                format!("the store at {} failed: {message}", self.endpoint)
            });
            return anyhow!("{advice} ({code})");
        }
        let kind = match &error {
            object_store::Error::NotFound { .. } => "NoSuchKey",
            object_store::Error::PermissionDenied { .. }
            | object_store::Error::Unauthenticated { .. } => "AccessDenied",
            _ if text.contains("configured region") => "PermanentRedirect",
            _ => "",
        };
        match self.advice(kind) {
            Some(advice) => anyhow!(advice),
            None => anyhow!("the store at {} failed: {text}", self.endpoint),
        }
    }

    /// What to do about an S3 error code.
    fn advice(&self, code: &str) -> Option<String> {
        let Self {
            name,
            endpoint,
            region,
            ..
        } = self;
        Some(match code {
            "NoSuchBucket" => {
                format!("there is no bucket {name} at {endpoint}; create it, or use another one")
            }
            "NoSuchKey" => {
                format!(
                    "bucket {name} has no such backup; izar backup list --to s3://{name}/… lists its backups"
                )
            }
            "InvalidAccessKeyId" => {
                format!(
                    "the store at {endpoint} does not know this access key; check AWS_ACCESS_KEY_ID"
                )
            }
            "SignatureDoesNotMatch" => {
                "the secret does not match the access key; check AWS_SECRET_ACCESS_KEY and AWS_REGION"
                    .to_owned()
            }
            "RequestTimeTooSkewed" => {
                "the clocks of this machine and of the store differ; synchronize them with NTP".to_owned()
            }
            "AccessDenied" => format!(
                "the access key has too few permissions for bucket {name}; it needs to put, list, get and delete objects, and to abort uploads"
            ),
            // Aliyun OSS, Tencent COS and Huawei OBS.
            "SecondLevelDomainForbidden" | "PathStyleDomainForbidden" | "VirtualHostDomainRequired" => {
                format!("the store at {endpoint} needs the bucket in the host name; set IZAR_S3_ADDRESSING=virtual")
            }
            "PermanentRedirect" | "AuthorizationHeaderMalformed" => {
                format!("bucket {name} is not in region {region}; check AWS_REGION")
            }
            _ => return None,
        })
    }
}

/// The text of an element in a store's error, fit for a terminal.
fn element(xml: &str, name: &str) -> Option<String> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    let (text, _) = rest.split_once('<')?;
    Some(format!("{text:.300}").replace(char::is_control, " "))
}

/// Splits `s3://bucket/prefix`.
fn split(url: &str) -> anyhow::Result<(&str, &str)> {
    let rest = url
        .strip_prefix(SCHEME)
        .with_context(|| format!("`{url}` does not begin with {SCHEME}"))?;
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    ensure!(
        !bucket.is_empty(),
        "`{url}` has no bucket name; use s3://BUCKET/PREFIX"
    );
    Ok((bucket, prefix.trim_matches('/')))
}

/// The beginning of a bucket's URL.
pub const SCHEME: &str = "s3://";

/// Splits the URL of a backup into the place and the name.
pub fn split_object(url: &str) -> anyhow::Result<(&str, &str)> {
    match split(url)? {
        (_, "") => bail!("`{url}` has no backup name; use s3://BUCKET/PREFIX/NAME"),
        _ => Ok(url
            .rsplit_once('/')
            .expect("there is a slash before the prefix")),
    }
}

/// Finds the error of our own transport among the causes.
fn found_in<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Failure> {
    std::iter::successors(Some(error), |error| error.source())
        .find_map(|error| error.downcast_ref())
}

/// A backup that is being uploaded.
pub struct Upload {
    bucket: Bucket,
    shown: String,
    parts: Box<dyn MultipartUpload>,
    /// Parts uploaded so far.
    sent: usize,
    bytes: u64,
    part_bytes: usize,
    /// The next part, and its size so far.
    part: Vec<Bytes>,
    filled: usize,
}

impl Upload {
    pub async fn write(&mut self, mut piece: Bytes) -> anyhow::Result<()> {
        self.bytes += piece.len() as u64;
        while !piece.is_empty() {
            let now = piece.split_to(piece.len().min(self.part_bytes - self.filled));
            self.filled += now.len();
            self.part.push(now);
            if self.filled == self.part_bytes {
                self.send().await?;
            }
        }
        Ok(())
    }

    async fn send(&mut self) -> anyhow::Result<()> {
        ensure!(
            self.sent < PARTS,
            "{} would have more than {PARTS} parts of {} bytes",
            self.shown,
            self.part_bytes
        );
        self.filled = 0;
        let part = PutPayload::from_iter(std::mem::take(&mut self.part));
        self.parts
            .put_part(part)
            .await
            .map_err(|error| self.bucket.explain(error))?;
        self.sent += 1;
        self.part_bytes = self.part_bytes.max(grown_part_bytes(self.sent));
        Ok(())
    }

    /// Completes the upload. Returns the location and size of the backup.
    pub async fn finish(&mut self) -> anyhow::Result<(String, u64)> {
        if self.filled > 0 {
            self.send().await?;
        }
        self.parts
            .complete()
            .await
            .map_err(|error| self.bucket.explain(error))?;
        Ok((self.shown.clone(), self.bytes))
    }

    /// Removes the uploaded parts.
    pub async fn abort(&mut self) -> anyhow::Result<()> {
        let aborted = self
            .parts
            .abort()
            .await
            .map_err(|error| self.bucket.explain(error));
        aborted.with_context(|| format!("parts of {} may be left in the bucket", self.shown))
    }
}

/// The size of the part after `sent` others. Parts grow because their number is limited, and the size
/// of a backup is not known in advance. They stay below 100 MiB for 700 GB, and are enough for 5 TB.
fn grown_part_bytes(sent: usize) -> usize {
    match sent {
        ..1_000 => PART_BYTES,
        1_000..8_000 => 96 << 20,
        8_000..8_500 => 512 << 20,
        _ => 3 << 30,
    }
}

/// Reads what a task downloads. Only for a thread that may block.
pub struct Fetched {
    pieces: mpsc::Receiver<io::Result<Bytes>>,
    piece: Bytes,
}

impl Read for Fetched {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            match self.pieces.blocking_recv() {
                Some(piece) => self.piece = piece?,
                None => return Ok(0),
            }
        }
        let now = self.piece.split_to(self.piece.len().min(out.len()));
        out[..now.len()].copy_from_slice(&now);
        Ok(now.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> anyhow::Result<Access> {
        Access::read(|name| {
            variables
                .iter()
                .find(|(n, _)| *n == name)
                .map(|(_, value)| (*value).to_owned())
        })
    }

    const KEY: [(&str, &str); 2] = [
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];

    #[test]
    fn only_this_machine_is_used_without_tls_unless_allowed() {
        let allowed = |endpoint: &str, allow_http: &str| {
            read(&[
                KEY[0],
                KEY[1],
                ("AWS_ENDPOINT_URL", endpoint),
                ("AWS_ALLOW_HTTP", allow_http),
            ])
            .is_ok()
        };
        for endpoint in [
            "https://minio.example:9000",
            "http://127.0.0.1:9000",
            "http://[::1]:9000",
            "http://localhost",
        ] {
            assert!(allowed(endpoint, ""), "{endpoint}");
        }
        for endpoint in [
            "http://10.0.0.1:9000",
            "http://127.0.0.1.example",
            "http://localhost.example:1",
        ] {
            assert!(
                !allowed(endpoint, "") && allowed(endpoint, "true"),
                "{endpoint}"
            );
        }
        assert!(!allowed("ftp://127.0.0.1", "true"));
    }

    #[test]
    fn a_missing_variable_is_named_and_others_have_defaults() {
        let error = read(&[KEY[0], ("AWS_SECRET_ACCESS_KEY", "")])
            .err()
            .unwrap()
            .to_string();
        assert!(
            error.contains("AWS_SECRET_ACCESS_KEY is not set"),
            "{error}"
        );
        let access = read(&[KEY[0], KEY[1], ("AWS_REGION", "eu-central-1")]).unwrap();
        assert_eq!(access.endpoint, "https://s3.eu-central-1.amazonaws.com");
    }

    #[test]
    fn a_virtual_host_has_the_bucket_before_the_name_of_the_store() {
        let address = virtual_host("https://obs.example:9000/", "obs").unwrap();
        assert_eq!(address, "https://obs.obs.example:9000");
        assert!(virtual_host("https://[::1]:9000", "b").is_err());
        assert!(virtual_host("https://obs.example", "a_b").is_err());
        assert!(read(&[KEY[0], KEY[1], ("IZAR_S3_ADDRESSING", "true")]).is_err());
    }

    #[test]
    fn urls_are_split() {
        assert_eq!(split("s3://b").unwrap(), ("b", ""));
        assert_eq!(split("s3://b/izar/east/").unwrap(), ("b", "izar/east"));
        assert_eq!(
            split_object("s3://b/izar/x.izarbak").unwrap(),
            ("s3://b/izar", "x.izarbak")
        );
        assert_eq!(
            split_object("s3://b/x.izarbak").unwrap(),
            ("s3://b", "x.izarbak")
        );
        assert!(
            split("s3:///x").is_err()
                && split_object("s3://b").is_err()
                && split_object("s3://b/").is_err()
        );
    }

    #[test]
    fn the_parts_of_an_upload_hold_five_terabytes() {
        assert!((0..PARTS).map(grown_part_bytes).sum::<usize>() > 5_000_000_000_000);
    }
}
