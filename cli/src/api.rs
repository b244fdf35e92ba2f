//! A client of the API for applications, for the commands that act as a project: `izar knowledge` and
//! `izar tune`. They use an API key, so that administrators need no access to a tenant's records.

use std::io;
use std::iter::once;
use std::path::Path;

use anyhow::{Context, bail};
use bytes::Bytes;
use http_body_util::{BodyExt, StreamBody};
use hyper::Method;
use hyper::body::{Frame, Incoming};
use izar_client::http::Endpoint;
use serde_json::Value;

use crate::Common;
use crate::chat::{Access, error_text};

pub struct Api {
    endpoints: Vec<Endpoint>,
    key: String,
}

/// The server has answered with an error.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct Refused {
    pub status: u16,
    /// The error's `code` and `param`.
    pub code: String,
    pub field: String,
    text: String,
}

/// A list that is read page by page.
pub struct Pages<'a> {
    api: &'a Api,
    /// The paths of two pages.
    first: String,
    next: Option<String>,
}

impl Pages<'_> {
    pub async fn next(&mut self) -> anyhow::Result<Option<Vec<Value>>> {
        let Some(path) = self.next.take() else {
            return Ok(None);
        };
        let page = self.api.get(&path).await?;
        if page["has_more"] == true {
            self.next = Some(format!("{}&after={}", self.first, text(&page["last_id"])));
        }
        Ok(Some(page["data"].as_array().cloned().unwrap_or_default()))
    }
}

impl Api {
    pub fn new(access: &Access, common: &Common) -> anyhow::Result<Self> {
        let (endpoints, key) = access.resolve(common)?;
        Ok(Self { endpoints, key })
    }

    pub async fn get(&self, path: &str) -> anyhow::Result<Value> {
        parse(&self.download(path).await?)
    }

    pub async fn download(&self, path: &str) -> anyhow::Result<Bytes> {
        collect(self.stream(path).await?).await
    }

    /// Begins a download that need not fit into memory.
    pub async fn stream(&self, path: &str) -> anyhow::Result<Incoming> {
        self.send(Method::GET, path, JSON, &[], izar_http::body(Vec::new()))
            .await
    }

    pub async fn post(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        self.post_with(&[], path, body).await
    }

    /// Like `post`, with further headers.
    pub async fn post_with(
        &self,
        headers: &[(&str, &str)],
        path: &str,
        body: &Value,
    ) -> anyhow::Result<Value> {
        let body = izar_http::body(body.to_string().into());
        let answer = self.send(Method::POST, path, JSON, headers, body).await?;
        parse(&collect(answer).await?)
    }

    pub async fn delete(&self, path: &str) -> anyhow::Result<Value> {
        let body = izar_http::body(Vec::new());
        let answer = self.send(Method::DELETE, path, JSON, &[], body).await?;
        parse(&collect(answer).await?)
    }

    /// Reads all pages of a list.
    pub async fn list(&self, path: &str) -> anyhow::Result<Vec<Value>> {
        let mut all = Vec::new();
        let mut pages = self.pages(path, "");
        while let Some(page) = pages.next().await? {
            all.extend(page);
        }
        Ok(all)
    }

    /// Begins to read a list. Each of the `filters` is written as `&name=value`.
    pub fn pages(&self, path: &str, filters: &str) -> Pages<'_> {
        let first = format!("{path}?limit=1000{filters}");
        Pages {
            api: self,
            next: Some(first.clone()),
            first,
        }
    }

    /// Uploads a file from the disk, and returns its id.
    pub async fn upload(&self, file: &Path, purpose: &str) -> anyhow::Result<String> {
        let content = std::fs::read(file).context("read the file")?;
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let uploaded = self
            .form("/v1/files", &[("purpose", purpose)], &name, &content)
            .await?;
        Ok(text(&uploaded["id"]))
    }

    /// Posts fields and a file as `multipart/form-data`.
    pub async fn form(
        &self,
        path: &str,
        fields: &[(&str, &str)],
        name: &str,
        file: &[u8],
    ) -> anyhow::Result<Value> {
        let whole = once(Ok(Bytes::copy_from_slice(file)));
        self.form_of_parts(path, fields, name, file.len(), whole)
            .await
    }

    /// Like `form`, for a file of `bytes` whose parts are read while it is sent.
    pub async fn form_of_parts(
        &self,
        path: &str,
        fields: &[(&str, &str)],
        name: &str,
        bytes: usize,
        parts: impl Iterator<Item = io::Result<Bytes>> + Send + 'static,
    ) -> anyhow::Result<Value> {
        let boundary = format!("{:032x}", rand::random::<u128>());
        let part = |field: &str| {
            format!("--{boundary}\r\nContent-Disposition: form-data; name=\"{field}\"")
        };
        let mut head: String = fields
            .iter()
            .map(|(field, value)| format!("{}\r\n\r\n{value}\r\n", part(field)))
            .collect();
        head += &format!(
            "{}; filename=\"{}\"\r\n\r\n",
            part("file"),
            name.replace(['"', '\\', '\r', '\n'], "_")
        );
        let tail = format!("\r\n--{boundary}--\r\n");
        let length = (head.len() + bytes + tail.len()).to_string();
        let headers = [("content-length", length.as_str())];
        let kind = format!("multipart/form-data; boundary={boundary}");
        let body = enclose(head, parts, tail);
        let answer = self.send(Method::POST, path, &kind, &headers, body).await?;
        parse(&collect(answer).await?)
    }

    /// Uses the first endpoint that accepts a connection.
    async fn send(
        &self,
        method: Method,
        path: &str,
        kind: &str,
        headers: &[(&str, &str)],
        body: izar_http::Body,
    ) -> anyhow::Result<Incoming> {
        let (last, others) = self.endpoints.split_last().expect("there is an endpoint");
        let mut chosen = last;
        for endpoint in others {
            if endpoint.connect().await.is_ok() {
                chosen = endpoint;
                break;
            }
        }
        let upload = (kind != JSON).then(|| chosen.for_uploads());
        let mut headers = headers.to_vec();
        headers.push(("content-type", kind));
        let response = upload
            .as_ref()
            .unwrap_or(chosen)
            .send_body(&headers, method, path, Some(&self.key), body)
            .await?;
        let status = response.status().as_u16();
        let body = response.into_body();
        if status >= 300 {
            let body = collect(body).await?;
            let answer = parse(&body).unwrap_or_default();
            bail!(Refused {
                status,
                code: text(&answer["error"]["code"]),
                field: text(&answer["error"]["param"]),
                text: error_text(status, &body)
            });
        }
        Ok(body)
    }
}

const JSON: &str = "application/json";

fn enclose(
    head: String,
    parts: impl Iterator<Item = io::Result<Bytes>> + Send + 'static,
    tail: String,
) -> izar_http::Body {
    let [head, tail] = [head, tail].map(|text| once(io::Result::Ok(Bytes::from(text))));
    let frames = head
        .chain(parts)
        .chain(tail)
        .map(|part| part.map(Frame::data));
    izar_http::Body::new(StreamBody::new(futures_util::stream::iter(frames)))
}

async fn collect(body: Incoming) -> anyhow::Result<Bytes> {
    Ok(body.collect().await.context("read the answer")?.to_bytes())
}

fn parse(body: &[u8]) -> anyhow::Result<Value> {
    serde_json::from_slice(body).context("parse the answer")
}

/// A value as a person reads it: a string without quotes, and a dash for nothing.
pub fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => "-".to_owned(),
        other => other.to_string(),
    }
}

/// A table of objects. Each column has a header and a JSON pointer.
pub fn table(objects: &[Value], columns: &[(&str, &str)]) -> String {
    let cell = |object: &Value, pointer| text(object.pointer(pointer).unwrap_or(&Value::Null));
    let row = |object| {
        columns
            .iter()
            .map(|(_, pointer)| cell(object, pointer))
            .collect()
    };
    let headers: Vec<&str> = columns.iter().map(|(header, _)| *header).collect();
    crate::show::table(&headers, &objects.iter().map(row).collect::<Vec<_>>())
}
