//! A key as a command names it: by its id, or by its secret, which is only ever sent in a body.

use std::io::{BufRead, IsTerminal, Read};
use std::path::Path;

use anyhow::{Context, ensure};
use izar_admin_types::{ApiKeyList, ApiKeyView};
use izar_client::admin::{AdminClient, percent_encode};
use izar_common::secret_scan::{BEARER_KEY_PREFIX, KEY_PAIR_SECRET_PREFIX};
use serde_json::json;

/// The limit of what is read from standard input. A secret has 48 characters.
const MAX_STDIN_KEY_BYTES: u64 = 512;
/// No id has more letters and digits in a row. A longer word is a secret whose prefix is damaged.
const MAX_KEY_ID_WORD_CHARS: usize = 32;

/// An API key as the user has specified it.
pub enum ApiKeyRef {
    /// An id or an access key.
    Id(String),
    Secret(String),
}

impl ApiKeyRef {
    /// Reads an argument; `-` stands for standard input.
    pub fn from_argument(argument: &str) -> anyhow::Result<Self> {
        let text = match argument {
            "-" => read_stdin()?,
            _ => argument.to_owned(),
        };
        let text = text.trim().to_owned();
        let mut words = text.split(|c: char| !c.is_ascii_alphanumeric());
        if text.contains(BEARER_KEY_PREFIX)
            || text.contains(KEY_PAIR_SECRET_PREFIX)
            || words.any(|word| word.len() > MAX_KEY_ID_WORD_CHARS)
        {
            return Ok(Self::Secret(text));
        }
        ensure!(
            text.split_whitespace().count() == 1,
            "give exactly one key: its secret, its id or its access key"
        );
        ensure!(
            !(text.contains(['.', '/']) && Path::new(&text).is_file()),
            "{text} is a file; to read the key from it, write: - < {text}"
        );
        Ok(Self::Id(text))
    }

    /// Returns an id or access key, which unlike a secret may appear in a URL.
    pub async fn resolve_id(self, admin: &AdminClient) -> anyhow::Result<String> {
        match self {
            Self::Id(id) => Ok(id),
            Self::Secret(_) => Ok(self.find(admin).await?.id.to_string()),
        }
    }

    pub async fn find(self, admin: &AdminClient) -> anyhow::Result<ApiKeyView> {
        match self {
            Self::Secret(secret) => {
                admin
                    .post("/v1/keys/identify", &json!({"secret": secret}))
                    .await
            }
            Self::Id(id) => {
                let ApiKeyList { keys, .. } = admin.get("/v1/keys").await?;
                let is_named = |key: &ApiKeyView| {
                    key.id.as_str() == id || key.access_key.as_ref() == Some(&id)
                };
                keys.into_iter()
                    .find(is_named)
                    .with_context(|| format!("there is no key {id}"))
            }
        }
    }

    pub async fn revoke(self, admin: &AdminClient) -> anyhow::Result<ApiKeyView> {
        let (path, body) = match self {
            Self::Secret(secret) => ("/v1/keys/revoke".to_owned(), json!({"secret": secret})),
            Self::Id(id) => (
                format!("/v1/keys/{}/revoke", percent_encode(&id)),
                json!({}),
            ),
        };
        admin.post(&path, &body).await
    }
}

fn read_stdin() -> anyhow::Result<String> {
    let stdin = std::io::stdin();
    let mut input = stdin.lock().take(MAX_STDIN_KEY_BYTES);
    let mut bytes = Vec::new();
    let read = if stdin.is_terminal() {
        eprint!("key: ");
        input.read_until(b'\n', &mut bytes)
    } else {
        input.read_to_end(&mut bytes)
    };
    read.context("read the key from standard input")?;
    ensure!(
        input.limit() > 0,
        "standard input must hold one key, in less than {MAX_STDIN_KEY_BYTES} bytes"
    );
    // Keys are ASCII, so this reads them in UTF-16 and behind a byte order mark, too.
    bytes.retain(|byte| byte.is_ascii() && *byte != 0);
    Ok(bytes.into_iter().map(char::from).collect())
}
