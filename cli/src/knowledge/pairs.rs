//! The `KEY=VALUE` pairs of the command line: attributes of documents, and conditions on them.

use std::collections::BTreeSet;

use anyhow::{bail, ensure};
use clap::Args;
use izar_documents::attribute;
use serde_json::{Value, json};

use crate::api::InferenceApiClient;
use crate::printable;

#[derive(Debug, Args)]
pub struct AttributeFilterArgs {
    /// Only documents with this attribute, or in a search with KEY!=VALUE without it; can be repeated
    #[arg(long = "where", value_name = "KEY=VALUE", value_parser = parse_pair)]
    pub conditions: Vec<(String, String)>,
}

impl AttributeFilterArgs {
    /// Builds the filter of a search. Warns of a condition that matches no document, because a typo in it would let
    /// through what it should leave out, and fails if it sees that typo.
    pub async fn search_filter(
        &self,
        api: &InferenceApiClient,
        store_id: &str,
    ) -> anyhow::Result<Value> {
        for (key, value) in &self.conditions {
            let key = key.strip_suffix('!').unwrap_or(key);
            // A key that may only search cannot list the documents.
            if !is_attribute_used(api, store_id, key, value)
                .await
                .unwrap_or(true)
            {
                let shown = printable::line(&format!("{key}={value}"));
                if let Some(typo) = find_typo(key, value) {
                    bail!("no document has the attribute {shown}; it has {typo}");
                }
                eprintln!("izar: warning: no document has the attribute {shown}");
            }
        }
        let to_comparison = |(key, value): &(String, String)| match key.strip_suffix('!') {
            Some(key) => json!({"type": "nin", "key": key, "value": json_interpretations(value)}),
            None => json!({"type": "in", "key": key, "value": json_interpretations(value)}),
        };
        Ok(match &self.conditions[..] {
            [] => Value::Null,
            all => {
                json!({"type": "and", "filters": all.iter().map(to_comparison).collect::<Value>()})
            }
        })
    }
}

/// Whether a document has an attribute, as the command line writes it.
pub fn has_attribute(document: &Value, key: &str, value: &str) -> bool {
    document["attributes"].get(key).is_some_and(|stored| {
        let mut interpretations = json_interpretations(value).into_iter();
        interpretations.any(|interpretation| attribute::is_same(stored, &interpretation))
    })
}

/// The JSON values that `value` matches: its text, and also the number or boolean that it spells.
fn json_interpretations(value: &str) -> Vec<Value> {
    value.parse().into_iter().chain([value.into()]).collect()
}

/// The query filters whose listings together contain every document with an attribute.
pub fn listing_filters(key: &str, value: &str) -> BTreeSet<String> {
    let filter = |interpretation| {
        format!(
            "&attribute_sha256={}",
            attribute::hash(key, &interpretation)
        )
    };
    json_interpretations(value)
        .into_iter()
        .map(filter)
        .collect()
}

/// Refuses slips, because a later filter or erasure would miss the document.
pub fn collect_attributes(pairs: Vec<(String, String)>) -> anyhow::Result<Value> {
    let mut attributes = serde_json::Map::new();
    for (key, value) in pairs {
        let shown = printable::line(&key);
        ensure!(!key.is_empty(), "an attribute has no key; write KEY=VALUE");
        if let Some(typo) = find_typo(&key, &value) {
            bail!(
                "nothing was changed, because the attribute {shown} has {typo}, and filters and erasures would miss it; correct it"
            );
        }
        let earlier = attributes.insert(key, value.as_str().into());
        ensure!(
            earlier.is_none_or(|earlier| earlier == value),
            "nothing was changed, because the attribute {shown} has two values; give one"
        );
    }
    Ok(attributes.into())
}

pub fn parse_pair(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("use KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

async fn is_attribute_used(
    api: &InferenceApiClient,
    store_id: &str,
    key: &str,
    value: &str,
) -> anyhow::Result<bool> {
    for filter in listing_filters(key, value) {
        let path = format!("/v1/vector_stores/{store_id}/files?limit=1{filter}");
        if api.get(&path).await?["data"][0].is_object() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Describes a likely typo, which makes an attribute differ from the one that it looks like.
fn find_typo(key: &str, value: &str) -> Option<&'static str> {
    let is_full_width = |c| matches!(c, '０'..='９' | 'Ａ'..='Ｚ' | 'ａ'..='ｚ');
    if key.contains(is_full_width) || value.contains(is_full_width) {
        Some("full-width digits or letters")
    } else if key != key.trim() || value != value.trim() {
        Some("a space around its key or value")
    } else if value.contains('=') && value.contains([',', '，', ';', '；', '、', ' ']) {
        Some("another KEY=VALUE inside its value")
    } else {
        None
    }
}
