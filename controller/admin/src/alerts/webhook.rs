//! Sends notifications over HTTPS: as signed JSON, or to the group bots of DingTalk, WeCom and Feishu.
//!
//! The JSON is signed as the Standard Webhooks specification says, so receivers can use its libraries.

use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use izar_cluster::outbound::{HttpPostResponse, OutboundHttpClient, read_secret};
use izar_common::signature::hmac_sha256;
use izar_config::alerts::webhook::{Settings, WebhookFormat};
use serde_json::{Value, json};

use super::ALERT_RECEIVER_RESPONSE_TIMEOUT;
use super::notification::AlertNotification;

/// Sends notifications to one webhook receiver.
pub struct WebhookSender {
    client: OutboundHttpClient,
    format: WebhookFormat,
    url: String,
    signing_key: Option<Vec<u8>>,
}

impl WebhookSender {
    /// Reads the files that the settings name. Does not connect.
    pub fn new(settings: &Settings) -> anyhow::Result<Self> {
        let url = read_secret(&settings.url_file)?;
        let secret = settings
            .secret_file
            .as_deref()
            .map(read_secret)
            .transpose()?;
        let signing_key = match (settings.format, secret) {
            (WebhookFormat::Json, None) => {
                bail!("set secret_file; JSON webhooks are always signed")
            }
            (WebhookFormat::Json, Some(secret)) => {
                let signing_key = STANDARD.decode(secret.trim_start_matches("whsec_")).ok();
                Some(signing_key.filter(|signing_key| signing_key.len() >= 24).context(
                    "the secret must be at least 24 bytes in base64; create one with: openssl rand -base64 32",
                )?)
            }
            (WebhookFormat::Wecom, Some(_)) => {
                bail!("remove secret_file; WeCom bots have no secret")
            }
            (_, secret) => secret.map(String::into_bytes),
        };
        Ok(Self {
            client: OutboundHttpClient::for_url(
                &url,
                &settings.ca,
                ALERT_RECEIVER_RESPONSE_TIMEOUT,
            )?,
            format: settings.format,
            url,
            signing_key,
        })
    }

    /// Blocks until the server has accepted the notification.
    pub fn send(&self, notification: &AlertNotification) -> anyhow::Result<()> {
        let url = self.signed_url(notification);
        let body = self.body(notification).to_string();
        let signed = self.signed_headers(notification, &body);
        let mut headers = vec![("content-type", "application/json; charset=utf-8")];
        headers.extend(signed.iter().map(|(name, value)| (*name, value.as_str())));

        match self.client.post(&url, &headers, body.as_bytes()) {
            Ok(response) => self.check_response(&response),
            Err(error) => bail!("cannot reach the server ({error:#}); check url_file and ca"),
        }
    }

    /// DingTalk expects its signature in the query.
    fn signed_url(&self, notification: &AlertNotification) -> String {
        let (WebhookFormat::Dingtalk, Some(key)) = (self.format, &self.signing_key) else {
            return self.url.clone();
        };
        let now_ms = notification.now_ms;
        let signature = sign(key, &[format!("{now_ms}\n").as_bytes(), key].concat())
            .replace('+', "%2B")
            .replace('/', "%2F")
            .replace('=', "%3D");
        let separator = if self.url.contains('?') { '&' } else { '?' };
        format!("{}{separator}timestamp={now_ms}&sign={signature}", self.url)
    }

    /// Bots get plain text, so that no name or reason is taken for markup.
    fn body(&self, notification: &AlertNotification) -> Value {
        match self.format {
            WebhookFormat::Json => notification.webhook_payload(),
            WebhookFormat::Dingtalk | WebhookFormat::Wecom => {
                json!({"msgtype": "text", "text": {"content": notification.chat_text()}})
            }
            WebhookFormat::Feishu => {
                let text = notification.chat_text();
                let mut body = json!({"msg_type": "text", "content": {"text": text}});
                if let Some(key) = &self.signing_key {
                    // Feishu uses the time and the secret as the key, and signs an empty message.
                    let now_s = notification.now_ms / 1000;
                    let key = [format!("{now_s}\n").as_bytes(), key].concat();
                    body["timestamp"] = now_s.to_string().into();
                    body["sign"] = sign(&key, b"").into();
                }
                body
            }
        }
    }

    fn signed_headers(&self, notification: &AlertNotification, body: &str) -> Vec<(&str, String)> {
        let (WebhookFormat::Json, Some(key)) = (self.format, &self.signing_key) else {
            return Vec::new();
        };
        let id = notification.id();
        let now_s = notification.now_ms / 1000;
        let signature = sign(key, format!("{id}.{now_s}.{body}").as_bytes());
        vec![
            ("webhook-id", id),
            ("webhook-timestamp", now_s.to_string()),
            ("webhook-signature", format!("v1,{signature}")),
        ]
    }

    /// Bots respond with 200 even when they refuse a message. The result is in the body.
    fn check_response(&self, response: &HttpPostResponse) -> anyhow::Result<()> {
        let status = response.status;
        ensure!(
            (200..300).contains(&status),
            "the server answered with status {status}; check url_file, secret_file and the server's log"
        );
        let (code, message) = match self.format {
            WebhookFormat::Json => return Ok(()),
            WebhookFormat::Dingtalk | WebhookFormat::Wecom => ("errcode", "errmsg"),
            WebhookFormat::Feishu => ("code", "msg"),
        };
        let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        ensure!(
            // Older versions of Feishu say it differently.
            body[code] == 0 || body["StatusCode"] == 0,
            "the bot refused the message (code {}: {:.200}); check format, url_file and the bot's security settings",
            body[code],
            body[message].to_string()
        );
        Ok(())
    }
}

fn sign(key: &[u8], message: &[u8]) -> String {
    STANDARD.encode(hmac_sha256(key, message).0)
}
