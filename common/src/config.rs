//! Reads the daemons' TOML files once, at start. Errors name the file, line, column and key.
//!
//! Each daemon defines its own struct with `deny_unknown_fields`, so that a typo is an error, not a
//! silent default. A key file may be given as `credential:NAME`, which refers to a systemd
//! credential. No setting comes from the environment.

pub mod overlay;

use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use toml::de::{DeTable, DeValue};

/// The largest configuration file. Real ones have some hundred lines; a larger file is probably the
/// wrong one.
const MAX_CONFIG_FILE_BYTES: u64 = 1 << 20;

/// Why a configuration is invalid.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the configuration {path}", path = path.display())]
    Read {
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("the configuration {path} has {bytes} bytes, the limit is {MAX_CONFIG_FILE_BYTES}", path = path.display())]
    TooLarge { path: PathBuf, bytes: u64 },
    /// The text does not match the struct. `key` is empty if the error concerns no key.
    #[error("{path}:{line}:{column}: {key}{message}", path = path.display(), key = key_prefix(key))]
    Invalid {
        path: PathBuf,
        line: usize,
        column: usize,
        key: String,
        message: String,
    },
}

fn key_prefix(key: &str) -> String {
    if key.is_empty() {
        String::new()
    } else {
        format!("`{key}`: ")
    }
}

/// Reads a configuration file.
pub fn load<T: DeserializeOwned>(path: impl AsRef<Path>) -> Result<T, Error> {
    let path = path.as_ref();
    parse(path, &read_text(path)?)
}

/// Reads a file or a pipe, without its byte order mark.
fn read_text(path: &Path) -> Result<String, Error> {
    let read = |source| Error::Read {
        path: path.to_owned(),
        source,
    };
    let file = std::fs::File::open(path).map_err(read)?;
    let mut bytes = file.metadata().map_err(read)?.len();
    let mut text = String::new();
    if bytes <= MAX_CONFIG_FILE_BYTES {
        // A pipe has no length.
        let mut limited = file.take(MAX_CONFIG_FILE_BYTES + 1);
        bytes = limited.read_to_string(&mut text).map_err(read)? as u64;
    }
    if bytes > MAX_CONFIG_FILE_BYTES {
        return Err(Error::TooLarge {
            path: path.to_owned(),
            bytes,
        });
    }
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Reads a configuration from `text`; errors call it `path`.
pub fn parse<T: DeserializeOwned>(path: &Path, text: &str) -> Result<T, Error> {
    toml::from_str(text).map_err(|error| {
        let span = error.span().unwrap_or(0..0);
        let (line, column) = line_and_column(text, span.start);
        // A parser's message may have several lines; ours have one.
        let message = error
            .message()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        Error::Invalid {
            path: path.to_owned(),
            line,
            column,
            key: key_at(text, span),
            message,
        }
    })
}

/// The prefix that refers to a credential instead of a file.
const SYSTEMD_CREDENTIAL_PREFIX: &str = "credential:";

/// Resolves a file that a configuration names: relative paths start at the configuration's folder,
/// and `credential:NAME` at the credentials folder. Without that folder the name stays as it is,
/// and opening it fails with that name.
pub fn resolve_path(base: &Path, file: &Path, credentials_dir: Option<&Path>) -> PathBuf {
    match (credential_name(file), credentials_dir) {
        (Some(name), Some(credentials_dir)) => credentials_dir.join(name),
        (Some(_), None) => file.to_owned(),
        (None, _) => base.join(file),
    }
}

/// The name of the credential that a path refers to, if it does.
pub fn credential_name(file: &Path) -> Option<&str> {
    file.to_str()?
        .strip_prefix(SYSTEMD_CREDENTIAL_PREFIX)
        .filter(|name| !name.is_empty() && !name.contains('/'))
}

/// Line and column, both from 1, of a byte offset.
fn line_and_column(text: &str, offset: usize) -> (usize, usize) {
    let before = text.get(..offset).unwrap_or(text);
    let line_start = before.rfind('\n').map_or(0, |at| at + 1);
    (
        before.matches('\n').count() + 1,
        before[line_start..].chars().count() + 1,
    )
}

/// Names the key at a span, with its table: `tls.ca`. The parser's error has no path.
fn key_at(text: &str, span: Range<usize>) -> String {
    let Ok(document) = DeTable::parse(text) else {
        return key_on_line(text, span.start);
    };
    // Nothing is found for the span of the whole document, which lacks a top-level key.
    let root = DeValue::Table(document.into_inner());
    find_key(&root, &span).unwrap_or_default().join(".")
}

/// The path from `value` to the key or value that has exactly this span.
fn find_key(value: &DeValue<'_>, span: &Range<usize>) -> Option<Vec<String>> {
    match value {
        DeValue::Table(table) => table.iter().find_map(|(key, inner)| {
            let mut path = vec![key.get_ref().to_string()];
            if key.span() != *span && inner.span() != *span {
                path.extend(find_key(inner.get_ref(), span)?);
            }
            Some(path)
        }),
        DeValue::Array(items) => items.iter().find_map(|item| {
            if item.span() == *span {
                return Some(Vec::new());
            }
            find_key(item.get_ref(), span)
        }),
        _ => None,
    }
}

/// Guesses the key at an offset in a text that is not TOML; good enough for files that people write.
fn key_on_line(text: &str, offset: usize) -> String {
    let (line, _) = line_and_column(text, offset);
    let lines: Vec<&str> = text.lines().take(line).collect();
    let current_line = lines.last().copied().unwrap_or_default().trim();
    let table = lines
        .iter()
        .rev()
        .map(|l| l.trim())
        .find(|l| l.starts_with('['));
    let table = table
        .map(|l| l.split(']').next().unwrap_or(l).trim_matches(['[', ' ']))
        .unwrap_or_default();
    match current_line.split_once('=') {
        Some((key, _)) if table.is_empty() => key.trim().to_owned(),
        Some((key, _)) => format!("{table}.{}", key.trim()),
        None => table.to_owned(),
    }
}

/// The folder of this process's credentials, if it has any.
pub fn credentials_dir() -> Option<PathBuf> {
    std::env::var_os("CREDENTIALS_DIRECTORY")
        .filter(|dir| !dir.is_empty())
        .map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Daemon {
        node: String,
        tls: Tls,
        #[serde(default)]
        members: Vec<Member>,
    }
    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Tls {
        ca: PathBuf,
    }
    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Member {
        id: u64,
    }

    fn check(text: &str, expected: &str) {
        let error = parse::<Daemon>(Path::new("/etc/izar/c.toml"), text)
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with(expected),
            "{error}\nshould start with\n{expected}"
        );
    }

    #[test]
    fn a_valid_file_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("c.toml");
        std::fs::write(
            &path,
            "node = \"n\"\n[tls]\nca = \"ca.pem\"\n[[members]]\nid = 1\n",
        )
        .unwrap();
        let daemon: Daemon = load(&path).unwrap();
        assert_eq!(daemon.members, [Member { id: 1 }]);
    }

    #[test]
    fn mistakes_name_file_line_column_and_key() {
        check(
            "node = \"n\"\n[tls]\nca = \"x\"\ncert = 1\n",
            "/etc/izar/c.toml:4:1: `tls.cert`: unknown field `cert`",
        );
        check(
            "nod = \"n\"\n",
            "/etc/izar/c.toml:1:1: `nod`: unknown field `nod`",
        );
        check(
            "node = 5\n[tls]\nca = \"x\"\n",
            "/etc/izar/c.toml:1:8: `node`: invalid type: integer",
        );
        check(
            "node = \"n\"\n[tls]\n",
            "/etc/izar/c.toml:2:1: `tls`: missing field `ca`",
        );
        check("node = \"n\"\ntls.ca = \n", "/etc/izar/c.toml:2:");
        check(
            "node = \"n\"\n[tls]\nca = \"x\"\n[[members]]\nid = 1\n[[members]]\nid = \"b\"\n",
            "/etc/izar/c.toml:7:6: `members.id`: invalid type",
        );
    }

    #[test]
    fn a_missing_setting_is_blamed_on_its_table_and_on_no_other_key() {
        for text in ["node = \"n\"\n", "[tls]\nca = \"x\"\n", ""] {
            check(text, "/etc/izar/c.toml:1:1: missing field");
        }
        check(
            "node = \"n\"\ntls = {}\n",
            "/etc/izar/c.toml:2:7: `tls`: missing field `ca`",
        );
        check(
            "members = [\n{ id = 1 },\n{},\n]\n",
            "/etc/izar/c.toml:3:1: `members`: missing field `id`",
        );
    }

    #[test]
    fn files_are_found_beside_the_configuration_and_credentials_in_their_folder() {
        let check = |file: &str, credentials_dir: Option<&str>, expected: &str| {
            let found = resolve_path(
                Path::new("/etc/izar"),
                Path::new(file),
                credentials_dir.map(Path::new),
            );
            assert_eq!(found, Path::new(expected));
        };
        check("pki/node.key", Some("/run/c"), "/etc/izar/pki/node.key");
        check("/srv/node.key", None, "/srv/node.key");
        check("credential:node.key", Some("/run/c"), "/run/c/node.key");
        check("credential:node.key", None, "credential:node.key");
        check(
            "credential:../shadow",
            Some("/run/c"),
            "/etc/izar/credential:../shadow",
        );
    }

    #[test]
    fn a_missing_file_is_named() {
        let error = load::<Daemon>("/no/such/file.toml").unwrap_err();
        assert_eq!(
            error.to_string(),
            "cannot read the configuration /no/such/file.toml"
        );
    }
}
