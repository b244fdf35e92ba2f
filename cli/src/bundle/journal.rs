//! This server's journal, with the fields of each record, which journalctl's text leaves out.

use std::process::Command;

use anyhow::{Context, anyhow};
use serde_json::{Map, Value};

use super::archive::SupportArchive;
use crate::show;

/// Covers some hours of a quiet node.
const MAX_JOURNAL_LINES: usize = 5000;
/// The prefixes of fields that say where a record came from, not what happened.
const JOURNALD_METADATA_FIELD_PREFIXES: [&str; 7] = [
    "_", "CODE_", "SYSLOG_", "MESSAGE", "PRIORITY", "TARGET", "TID",
];

/// Recent entries, from the namespace that the units log to and from the units themselves.
pub fn read(archive: &SupportArchive) -> anyhow::Result<String> {
    let mut text = String::new();
    let mut stderr = String::new();
    for source in ["--namespace=izar", "--unit=izar-*"] {
        let output = Command::new("journalctl")
            .args([source, "--no-pager", "--output=json", "--all"])
            .arg(format!("--lines={MAX_JOURNAL_LINES}"))
            .output()
            .context("run journalctl; without journald, add the daemons' logs yourself")?;
        stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        if !output.stdout.is_empty() {
            text += &format!("== {source}\n");
            let entries = String::from_utf8_lossy(&output.stdout);
            text.extend(
                entries
                    .lines()
                    .filter_map(|entry| format_entry(entry, archive)),
            );
        }
    }
    if text.is_empty() {
        Err(anyhow!(
            "this user sees no entries of Izar in the journal. {stderr}"
        ))
    } else {
        Ok(text)
    }
}

fn format_entry(entry: &str, archive: &SupportArchive) -> Option<String> {
    let Ok(fields) = serde_json::from_str::<Map<String, Value>>(entry) else {
        return Some(archive.strip_engine_output(entry) + "\n");
    };
    let field = |name: &str| fields.get(name).map(field_text).unwrap_or_default();
    let program = field("SYSLOG_IDENTIFIER");
    // An agent passes on its engines' output this way. A journal can reach back to a release that did not mark it.
    let may_quote = program == "izar-agent" && field("_TRANSPORT") == "stdout";
    if may_quote && !archive.has_engine_output {
        return None;
    }

    let at_us: u64 = field("__REALTIME_TIMESTAMP").parse().unwrap_or(0);
    let message = archive.strip_engine_output(&field("MESSAGE"));
    let mut line = format!(
        "{} {program}[{}]: {message}",
        show::time(at_us / 1000),
        field("_PID")
    );
    for (name, value) in &fields {
        if !JOURNALD_METADATA_FIELD_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
        {
            line += &format!(
                " {}={}",
                name.to_lowercase(),
                archive.strip_engine_output(&field_text(value))
            );
        }
    }
    Some(line + "\n")
}

/// Returns a field's text. journalctl writes a value with control characters as a list of bytes.
fn field_text(value: &Value) -> String {
    if let Some(text) = value.as_str() {
        return text.to_owned();
    }
    let bytes: Vec<u8> = serde_json::from_value(value.clone()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn records_keep_their_fields_and_lose_an_engines_words() {
        let entry = |transport: &str| {
            let reason = "the engine ended | \u{1b}[31m\n张伟".as_bytes();
            json!({
                "SYSLOG_IDENTIFIER": "izar-agent", "_PID": "7", "_TRANSPORT": transport,
                "MESSAGE": "worker failed", "REASON": reason, "WORKER": "m.0",
            })
            .to_string()
        };
        let record = format_entry(&entry("journal"), &SupportArchive::new(false)).unwrap();
        let expected = " izar-agent[7]: worker failed reason=the engine ended (engine output left out) worker=m.0\n";
        assert!(record.ends_with(expected), "{record}");
        assert_eq!(
            format_entry(&entry("stdout"), &SupportArchive::new(false)),
            None
        );
        assert!(
            format_entry(&entry("stdout"), &SupportArchive::new(true))
                .unwrap()
                .contains("张伟")
        );
    }
}
