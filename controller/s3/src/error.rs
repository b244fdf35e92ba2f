//! Explains the errors of a store. Only their code and message are shown, because the rest contains the
//! access key and the signed request.

use crate::S3Client;
use crate::transport::TransportError;

/// Why a request failed.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{detail}")]
pub struct Error {
    /// For users. It names no address, bucket or setting.
    pub reason: String,
    /// For operators, with what to do.
    pub detail: String,
    /// The store works, but has no such object.
    pub is_missing: bool,
}

impl Error {
    pub fn new(reason: impl Into<String>, detail: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            detail: detail.into(),
            is_missing: false,
        }
    }
}

impl S3Client {
    /// Explains an error of [`S3Client::store`].
    pub fn explain(&self, error: object_store::Error) -> Error {
        let Self {
            endpoint,
            setting_names,
            ..
        } = self;
        if let Some(TransportError(failure)) = find_transport_error(&error) {
            let detail = format!(
                "{failure}; check {} ({endpoint}), and {} for its CA{}",
                setting_names.endpoint,
                setting_names.ca,
                self.min_tls.handshake_hint(setting_names.tls_12)
            );
            return Error::new("it cannot be reached", detail);
        }

        let text = error.to_string();
        let stated_code = xml_element_text(&text, "Code");
        let code = match (&stated_code, &error) {
            (Some(code), _) => code.as_str(),
            (_, object_store::Error::NotFound { .. }) => "NoSuchKey",
            (
                _,
                object_store::Error::PermissionDenied { .. }
                | object_store::Error::Unauthenticated { .. },
            ) => "AccessDenied",
            _ if text.contains("configured region") => "PermanentRedirect",
            _ => {
                let detail = format!("the store at {endpoint} failed: {text}");
                return Error::new("it answered with an error", detail);
            }
        };
        let advice = self.advice(code).unwrap_or_else(|| {
            let message = xml_element_text(&text, "Message");
            let message = message.as_deref().unwrap_or("see its documentation");
            format!("the store at {endpoint} failed: {message}")
        });
        Error {
            reason: format!("it answered {code}"),
            detail: format!("{advice} ({code})"),
            is_missing: code == "NoSuchKey",
        }
    }

    /// What to do about an S3 error code.
    fn advice(&self, code: &str) -> Option<String> {
        let Self {
            bucket: name,
            setting_names,
            endpoint,
            region,
            ..
        } = self;
        Some(match code {
            "NoSuchBucket" => {
                format!("there is no bucket {name} at {endpoint}; create it, or use another one")
            }
            "InvalidAccessKeyId" => {
                format!(
                    "the store at {endpoint} does not know this access key; check {}",
                    setting_names.key_id
                )
            }
            "SignatureDoesNotMatch" => {
                format!(
                    "the secret does not match the access key; check {} and {}",
                    setting_names.secret, setting_names.region
                )
            }
            "RequestTimeTooSkewed" => {
                "the clocks of this machine and of the store differ; synchronize them with NTP"
                    .to_owned()
            }
            "AccessDenied" => format!(
                "the access key has too few permissions for bucket {name}; it needs to put, list, get and delete objects, and to abort uploads"
            ),
            // Aliyun OSS, Tencent COS and Huawei OBS.
            "SecondLevelDomainForbidden"
            | "PathStyleDomainForbidden"
            | "VirtualHostDomainRequired" => {
                format!(
                    "the store at {endpoint} needs the bucket in the host name; set {}",
                    setting_names.virtual_host
                )
            }
            "PermanentRedirect" | "AuthorizationHeaderMalformed" => {
                format!(
                    "bucket {name} is not in region {region}; check {}",
                    setting_names.region
                )
            }
            _ => return None,
        })
    }
}

/// The text of an element in a store's error, fit for a terminal.
fn xml_element_text(xml: &str, name: &str) -> Option<String> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    let (text, _) = rest.split_once('<')?;
    Some(format!("{text:.300}").replace(char::is_control, " "))
}

/// Finds an error of Izar's own transport among the causes.
fn find_transport_error<'a>(
    error: &'a (dyn std::error::Error + 'static),
) -> Option<&'a TransportError> {
    std::iter::successors(Some(error), |error| error.source())
        .find_map(|error| error.downcast_ref())
}
