//! A user's file with a few settings, which are laid over a generated configuration.
//!
//! Only the merged configuration can be checked. The user has never seen its text, so each error about it is traced
//! back to a line of the user's file.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use toml::de::DeTable;
use toml::{Table, Value};

use super::{Error, line_and_column, parse, read_text};

/// The settings of a file, and their positions.
#[derive(Debug, Clone)]
pub struct ConfigOverlay {
    path: PathBuf,
    text: String,
    table: Table,
}

impl ConfigOverlay {
    /// Reads a file, and checks only that it is TOML.
    pub fn load(path: &Path) -> Result<Self, Error> {
        let text = read_text(path)?;
        Ok(Self {
            path: path.to_owned(),
            table: parse(path, &text)?,
            text,
        })
    }

    /// Whether the file has a setting or a table, such as `api.listen`.
    pub fn contains(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// A setting, if the file has it and it is a string.
    pub fn string(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_str()
    }

    /// Every setting that is a string, with its whole key.
    pub fn strings_mut(&mut self) -> Vec<(String, &mut String)> {
        let mut strings = Vec::new();
        let mut tables = vec![(String::new(), &mut self.table)];
        while let Some((prefix, table)) = tables.pop() {
            for (name, value) in table.iter_mut() {
                match value {
                    Value::String(text) => strings.push((format!("{prefix}{name}"), text)),
                    Value::Table(inner) => tables.push((format!("{prefix}{name}."), inner)),
                    _ => {}
                }
            }
        }
        strings
    }

    /// Merges the settings into the text of a configuration, table by table. Any other value replaces that of `base`.
    pub fn merge_into(&self, base: &str) -> anyhow::Result<String> {
        let mut merged: Table = toml::from_str(base)?;
        merge(&mut merged, &self.table);
        Ok(toml::to_string(&merged)?)
    }

    /// Puts the file, and the line and column of the setting that a message names, before that message.
    pub fn locate(&self, message: &str) -> String {
        let path = self.path.display();
        let document = DeTable::parse(&self.text).ok();
        let offset = document.and_then(|document| find_named_key(document.get_ref(), message));
        match offset.map(|offset| line_and_column(&self.text, offset)) {
            Some((line, column)) => format!("{path}:{line}:{column}: {message}"),
            None => format!("{path}: {message}"),
        }
    }

    fn get(&self, key: &str) -> Option<&Value> {
        let mut names = key.split('.');
        let first = self.table.get(names.next()?)?;
        names.try_fold(first, |value, name| value.get(name))
    }
}

fn merge(base: &mut Table, overlay: &Table) {
    for (name, value) in overlay {
        if let (Some(Value::Table(inner)), Value::Table(added)) = (base.get_mut(name), value) {
            merge(inner, added);
        } else {
            base.insert(name.clone(), value.clone());
        }
    }
}

/// The offset of the innermost key that a message names. Messages name tables first, but in several forms:
/// `cache.max_age_s: use…` and `guards.a: timeout_ms must…`.
fn find_named_key(table: &DeTable<'_>, message: &str) -> Option<usize> {
    let named = table.iter().filter_map(|(key, value)| {
        let start = find_word(message, key.get_ref())?;
        Some((start, start + key.get_ref().len(), key, value))
    });
    let (_, end, key, value) = named.min_by_key(|(start, end, ..)| (*start, Reverse(*end)))?;
    let inner = value.get_ref().as_table();
    let inner = inner.and_then(|inner| find_named_key(inner, &message[end..]));
    Some(inner.unwrap_or(key.span().start))
}

fn find_word(text: &str, word: &str) -> Option<usize> {
    let is_in_word = |c: char| c.is_alphanumeric() || "_-/".contains(c);
    let mut starts = text.match_indices(word).map(|(start, _)| start);
    starts.find(|&start| {
        !text[..start].ends_with(is_in_word) && !text[start + word.len()..].starts_with(is_in_word)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn overlay(text: &str) -> ConfigOverlay {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        ConfigOverlay {
            path: "my.toml".into(),
            ..ConfigOverlay::load(file.path()).unwrap()
        }
    }

    #[test]
    fn tables_are_merged_and_other_values_replaced() {
        let mut added = overlay("\u{feff}api.b = [2]\r\n[guards.g]\r\nca = 'x'\r\n");
        assert!(added.contains("api.b") && added.contains("guards") && !added.contains("api.a"));
        for (key, text) in added.strings_mut() {
            *text = key;
        }
        let merged = added.merge_into("[api]\na = 1\nb = [1]\n").unwrap();
        let expected = "api = { a = 1, b = [2] }\nguards.g.ca = 'guards.g.ca'";
        assert_eq!(
            merged.parse::<Table>().unwrap(),
            expected.parse::<Table>().unwrap()
        );
    }

    #[test]
    fn a_message_gets_the_line_of_the_setting_that_it_names() {
        let added = overlay("[guards.a]\nurl = ''\n[guards.b]\nurl = ''\nca = ''\n");
        for (message, place) in [
            ("guards.b: url must have a ca", "my.toml:4:1"),
            ("`guards.b.ca`: expected one of `url`", "my.toml:5:1"),
            ("guard services: guards.a: read /url/x", "my.toml:1:9"),
            ("something else", "my.toml"),
        ] {
            assert_eq!(added.locate(message), format!("{place}: {message}"));
        }
    }
}
