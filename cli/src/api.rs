//! A client of the API for applications, for the commands that act as a project: `izar knowledge` and
//! `izar tune`. They use an API key, so that administrators need no access to a tenant's records.

use std::io;
use std::iter::once;
use std::path::Path;

use anyhow::{Context, bail};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use izar_client::http::ServerEndpoint;
use izar_http::{RequestBody, ResponseBody};
use serde_json::Value;

use crate::GlobalArgs;
use crate::chat::{ApiConnectionArgs, format_api_error};

/// An HTTP client of the OpenAI-compatible API, authenticated with a project's key.
pub struct InferenceApiClient {
    endpoints: Vec<ServerEndpoint>,
    key: String,
}

/// An error response of the API.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct ApiErrorResponse {
    pub status: u16,
    /// The error's `code` and `param`.
    pub code: String,
    pub param: String,
    message: String,
}

/// Reads a list of the API page by page.
pub struct ListPaginator<'a> {
    api: &'a InferenceApiClient,
    /// The path of the first page. A later page's path adds a cursor to it.
    first_path: String,
    next_path: Option<String>,
}

impl ListPaginator<'_> {
    pub async fn next_page(&mut self) -> anyhow::Result<Option<Vec<Value>>> {
        let Some(path) = self.next_path.take() else {
            return Ok(None);
        };
        let page = self.api.get(&path).await?;
        if page["has_more"] == true {
            self.next_path = Some(format!(
                "{}&after={}",
                self.first_path,
                json_text(&page["last_id"])
            ));
        }
        Ok(Some(page["data"].as_array().cloned().unwrap_or_default()))
    }
}

impl InferenceApiClient {
    pub fn new(connection: &ApiConnectionArgs, globals: &GlobalArgs) -> anyhow::Result<Self> {
        let (endpoints, key) = connection.resolve(globals)?;
        Ok(Self { endpoints, key })
    }

    pub async fn get(&self, path: &str) -> anyhow::Result<Value> {
        parse_json(&self.download(path).await?)
    }

    pub async fn download(&self, path: &str) -> anyhow::Result<Bytes> {
        read_body(self.stream(path).await?).await
    }

    /// Begins a download that need not fit into memory.
    pub async fn stream(&self, path: &str) -> anyhow::Result<ResponseBody> {
        self.send(
            Method::GET,
            path,
            JSON_CONTENT_TYPE,
            &[],
            RequestBody::default(),
        )
        .await
    }

    pub async fn post(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        self.post_with_headers(&[], path, body).await
    }

    /// Like `post`, with further headers.
    pub async fn post_with_headers(
        &self,
        headers: &[(&str, &str)],
        path: &str,
        body: &Value,
    ) -> anyhow::Result<Value> {
        let body = body.to_string().into();
        let response = self
            .send(Method::POST, path, JSON_CONTENT_TYPE, headers, body)
            .await?;
        parse_json(&read_body(response).await?)
    }

    pub async fn delete(&self, path: &str) -> anyhow::Result<Value> {
        let body = RequestBody::default();
        let response = self
            .send(Method::DELETE, path, JSON_CONTENT_TYPE, &[], body)
            .await?;
        parse_json(&read_body(response).await?)
    }

    /// Reads all pages of a list.
    pub async fn list_all(&self, path: &str) -> anyhow::Result<Vec<Value>> {
        let mut items = Vec::new();
        let mut pages = self.paginate(path, "");
        while let Some(page) = pages.next_page().await? {
            items.extend(page);
        }
        Ok(items)
    }

    /// Begins to read a list. Each of the `filters` is written as `&name=value`.
    pub fn paginate(&self, path: &str, filters: &str) -> ListPaginator<'_> {
        let first_path = format!("{path}?limit=1000{filters}");
        ListPaginator {
            api: self,
            next_path: Some(first_path.clone()),
            first_path,
        }
    }

    /// Uploads a file from the disk, and returns its id.
    pub async fn upload(&self, file: &Path, purpose: &str) -> anyhow::Result<String> {
        let content = std::fs::read(file).context("read the file")?;
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        let uploaded = self
            .post_multipart("/v1/files", &[("purpose", purpose)], &name, &content)
            .await?;
        Ok(json_text(&uploaded["id"]))
    }

    /// Posts fields and a file as `multipart/form-data`.
    pub async fn post_multipart(
        &self,
        path: &str,
        fields: &[(&str, &str)],
        file_name: &str,
        content: &[u8],
    ) -> anyhow::Result<Value> {
        let chunks = once(Ok(Bytes::copy_from_slice(content)));
        self.post_multipart_stream(path, fields, file_name, content.len(), chunks)
            .await
    }

    /// Like `post_multipart`, for a file of `file_bytes` whose chunks are read while it is sent.
    pub async fn post_multipart_stream(
        &self,
        path: &str,
        fields: &[(&str, &str)],
        file_name: &str,
        file_bytes: usize,
        chunks: impl Iterator<Item = io::Result<Bytes>> + Send + 'static,
    ) -> anyhow::Result<Value> {
        let boundary = format!("{:032x}", rand::random::<u128>());
        let part_header = |field: &str| {
            format!("--{boundary}\r\nContent-Disposition: form-data; name=\"{field}\"")
        };
        let mut head: String = fields
            .iter()
            .map(|(field, value)| format!("{}\r\n\r\n{value}\r\n", part_header(field)))
            .collect();
        head += &format!(
            "{}; filename=\"{}\"\r\n\r\n",
            part_header("file"),
            file_name.replace(['"', '\\', '\r', '\n'], "_")
        );
        let tail = format!("\r\n--{boundary}--\r\n");
        let length = (head.len() + file_bytes + tail.len()).to_string();
        let headers = [("content-length", length.as_str())];
        let content_type = format!("multipart/form-data; boundary={boundary}");
        let body = multipart_body(head, chunks, tail);
        let response = self
            .send(Method::POST, path, &content_type, &headers, body)
            .await?;
        parse_json(&read_body(response).await?)
    }

    /// Uses the first endpoint that accepts a connection.
    async fn send(
        &self,
        method: Method,
        path: &str,
        content_type: &str,
        headers: &[(&str, &str)],
        body: RequestBody,
    ) -> anyhow::Result<ResponseBody> {
        let (last, others) = self.endpoints.split_last().expect("there is an endpoint");
        let mut chosen = last;
        for endpoint in others {
            if endpoint.connect().await.is_ok() {
                chosen = endpoint;
                break;
            }
        }
        let upload_endpoint = (content_type != JSON_CONTENT_TYPE).then(|| chosen.for_uploads());
        let mut headers = headers.to_vec();
        headers.push(("content-type", content_type));
        let response = upload_endpoint
            .as_ref()
            .unwrap_or(chosen)
            .send_body(&headers, method, path, Some(&self.key), body)
            .await?;
        let status = response.status().as_u16();
        let body = response.into_body();
        if status >= 300 {
            let body = read_body(body).await?;
            let error_json = parse_json(&body).unwrap_or_default();
            bail!(ApiErrorResponse {
                status,
                code: json_text(&error_json["error"]["code"]),
                param: json_text(&error_json["error"]["param"]),
                message: format_api_error(status, &body)
            });
        }
        Ok(body)
    }
}

const JSON_CONTENT_TYPE: &str = "application/json";

fn multipart_body(
    head: String,
    chunks: impl Iterator<Item = io::Result<Bytes>> + Send + 'static,
    tail: String,
) -> RequestBody {
    let [head, tail] = [head, tail].map(|text| once(io::Result::Ok(Bytes::from(text))));
    RequestBody::wrap_stream(futures_util::stream::iter(head.chain(chunks).chain(tail)))
}

async fn read_body(body: ResponseBody) -> anyhow::Result<Bytes> {
    Ok(body.collect().await.context("read the answer")?.to_bytes())
}

fn parse_json(body: &[u8]) -> anyhow::Result<Value> {
    serde_json::from_slice(body).context("parse the answer")
}

/// Formats a JSON value for a person: a string without quotes, and a dash for null.
pub fn json_text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => "-".to_owned(),
        other => other.to_string(),
    }
}

/// A table of objects. Each column has a header and a JSON pointer.
pub fn json_table(objects: &[Value], columns: &[(&str, &str)]) -> String {
    let cell = |object: &Value, pointer| json_text(object.pointer(pointer).unwrap_or(&Value::Null));
    let row = |object| {
        columns
            .iter()
            .map(|(_, pointer)| cell(object, pointer))
            .collect()
    };
    let headers: Vec<&str> = columns.iter().map(|(header, _)| *header).collect();
    crate::show::table(&headers, &objects.iter().map(row).collect::<Vec<_>>())
}
