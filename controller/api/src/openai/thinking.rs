//! The fields of a chat that say whether the model thinks, and where the client reads that.
//!
//! Every server and gateway has its own: OpenAI `reasoning_effort`, vLLM `chat_template_kwargs` and
//! `include_reasoning`, SGLang `separate_reasoning`, llama.cpp `reasoning_format`, OpenRouter
//! `reasoning`, and DeepSeek `thinking`. Clients send the one they know.

use std::fmt;

use izar_inference::error::Error;
pub use izar_inference::input::REASONING_EFFORTS;
use izar_inference::input::{ChatTemplateVariable, ReasoningPlacement, ThinkingBudget};
use schemars::JsonSchema;
use serde::Deserialize as FromJson;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::values::JsonInteger;

/// The longest `chat_template_kwargs`, in bytes. Parsed JSON needs many times the memory.
const MAX_TEMPLATE_KWARGS_BYTES: usize = 8 << 10;

/// The value of `thinking`: true, false, or an object as in DeepSeek's API.
#[derive(Debug, JsonSchema)]
#[schemars(schema_with = "crate::openapi::object_or::<bool>")]
pub struct ThinkingSwitch {
    on: Option<bool>,
    budget: Option<JsonInteger>,
}

#[derive(Debug, FromJson)]
struct ThinkingSwitchObject {
    r#type: Option<ThinkingSwitchType>,
    budget_tokens: Option<JsonInteger>,
}

#[derive(Debug, Clone, Copy, PartialEq, FromJson)]
#[serde(rename_all = "lowercase")]
enum ThinkingSwitchType {
    Enabled,
    Disabled,
    /// The model decides.
    Adaptive,
    Auto,
}

impl<'de> Deserialize<'de> for ThinkingSwitch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ThinkingSwitchVisitor;
        impl<'de> Visitor<'de> for ThinkingSwitchVisitor {
            type Value = ThinkingSwitch;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("true, false or an object with a type")
            }
            fn visit_bool<E: de::Error>(self, on: bool) -> Result<ThinkingSwitch, E> {
                Ok(ThinkingSwitch {
                    on: Some(on),
                    budget: None,
                })
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<ThinkingSwitch, A::Error> {
                let object = ThinkingSwitchObject::deserialize(MapAccessDeserializer::new(map))?;
                let on = match object.r#type {
                    Some(ThinkingSwitchType::Enabled) => Some(true),
                    Some(ThinkingSwitchType::Disabled) => Some(false),
                    Some(ThinkingSwitchType::Adaptive | ThinkingSwitchType::Auto) | None => None,
                };
                Ok(ThinkingSwitch {
                    on,
                    budget: object.budget_tokens,
                })
            }
        }
        deserializer.deserialize_any(ThinkingSwitchVisitor)
    }
}

/// `reasoning`, as in OpenRouter's API.
#[derive(Debug, Default, FromJson, JsonSchema)]
pub struct ReasoningIn {
    effort: Option<String>,
    enabled: Option<bool>,
    exclude: Option<bool>,
    max_tokens: Option<JsonInteger>,
}

/// All fields of a chat request that control thinking.
#[derive(Debug, Default)]
pub struct ThinkingFields {
    pub chat_template_kwargs: Option<Box<RawValue>>,
    pub enable_thinking: Option<bool>,
    pub thinking: Option<ThinkingSwitch>,
    pub thinking_budget: Option<JsonInteger>,
    pub thinking_token_budget: Option<JsonInteger>,
    pub reasoning_effort: Option<String>,
    pub reasoning: Option<ReasoningIn>,
    pub include_reasoning: Option<bool>,
    pub separate_reasoning: Option<bool>,
    pub reasoning_format: Option<String>,
}

impl ThinkingFields {
    /// The chat template variables that the client sets. If several fields set the same variable, the last one applies,
    /// so the most precise field comes last.
    pub fn take_template_variables(&mut self) -> Result<Vec<ChatTemplateVariable>, Error> {
        let reasoning = self.reasoning.as_ref();
        let switch = |field: &str, on: bool| ChatTemplateVariable {
            name: "enable_thinking".to_owned(),
            value: on.into(),
            field: field.to_owned(),
        };
        let enabled = reasoning.and_then(|reasoning| reasoning.enabled);
        let thinking = self.thinking.as_ref().and_then(|switch| switch.on);
        let switches = [
            ("reasoning.enabled", enabled),
            ("thinking", thinking),
            ("enable_thinking", self.enable_thinking),
        ];
        let efforts = [
            (
                "reasoning.effort",
                reasoning.and_then(|reasoning| reasoning.effort.as_deref()),
            ),
            ("reasoning_effort", self.reasoning_effort.as_deref()),
        ];
        let mut variables = Vec::new();
        for (field, effort) in efforts {
            if let Some(effort) = effort {
                variables.push(self::parse_effort(field, effort)?);
            }
        }
        let switches = switches.into_iter();
        variables.extend(switches.filter_map(|(field, on)| Some(switch(field, on?))));
        if let Some(json) = self.chat_template_kwargs.take() {
            variables.extend(parse_template_kwargs(&json)?);
        }
        Ok(variables)
    }

    /// The most tokens of thinking. If several fields set it, the smallest applies.
    pub fn token_budget(&self) -> Result<Option<ThinkingBudget>, Error> {
        let fields = [
            ("thinking_budget", self.thinking_budget),
            ("thinking_token_budget", self.thinking_token_budget),
            (
                "thinking.budget_tokens",
                self.thinking.as_ref().and_then(|switch| switch.budget),
            ),
            (
                "reasoning.max_tokens",
                self.reasoning
                    .as_ref()
                    .and_then(|reasoning| reasoning.max_tokens),
            ),
        ];
        let mut budgets = Vec::new();
        for (field, tokens) in fields {
            if let Some(JsonInteger(tokens)) = tokens {
                budgets.extend(ThinkingBudget::parse(field, tokens)?);
            }
        }
        Ok(budgets
            .into_iter()
            .min_by_key(|thinking_budget| thinking_budget.tokens))
    }

    /// Where the client wants to read what the model thinks.
    pub fn reasoning_output(&self) -> Result<ReasoningPlacement, Error> {
        let exclude = self
            .reasoning
            .as_ref()
            .and_then(|reasoning| reasoning.exclude);
        if self.include_reasoning == Some(false) || exclude == Some(true) {
            return Ok(ReasoningPlacement::Hidden);
        }
        match self.reasoning_format.as_deref() {
            Some("none" | "raw") => Ok(ReasoningPlacement::Inline),
            Some("hidden") => Ok(ReasoningPlacement::Hidden),
            Some("auto" | "deepseek" | "parsed") => Ok(ReasoningPlacement::Apart),
            Some(_) => Err(Error::invalid(
                "reasoning_format",
                "`reasoning_format` must be auto, deepseek or parsed (apart from the answer), none or raw (in its text), or hidden",
            )),
            None if self.separate_reasoning == Some(false) => Ok(ReasoningPlacement::Inline),
            None => Ok(ReasoningPlacement::Apart),
        }
    }
}

/// Reads an effort that the client sent in `field`.
pub fn parse_effort(field: &str, effort: &str) -> Result<ChatTemplateVariable, Error> {
    if !REASONING_EFFORTS.contains(&effort) {
        let message = format!("`{field}` must be one of {}", REASONING_EFFORTS.join(", "));
        return Err(Error::invalid(field, message));
    }
    Ok(ChatTemplateVariable {
        name: "reasoning_effort".to_owned(),
        value: effort.into(),
        field: field.to_owned(),
    })
}

/// The variables that a client sets by name. Null means "not given", as everywhere.
fn parse_template_kwargs(json: &RawValue) -> Result<Vec<ChatTemplateVariable>, Error> {
    let field = "chat_template_kwargs";
    let invalid = |reason: &dyn fmt::Display| Error::invalid(field, format!("`{field}`: {reason}"));
    if json.get().len() > MAX_TEMPLATE_KWARGS_BYTES {
        let reason = format!("it may have at most {MAX_TEMPLATE_KWARGS_BYTES} bytes");
        return Err(invalid(&reason));
    }
    let variables: Map<String, Value> =
        serde_json::from_str(json.get()).map_err(|error| invalid(&error))?;
    let variables = variables.into_iter().filter(|(_, value)| !value.is_null());
    let variable = |(name, value)| ChatTemplateVariable {
        field: format!("{field}.{name}"),
        name,
        value,
    };
    Ok(variables.map(variable).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn raw(json: Value) -> Box<RawValue> {
        RawValue::from_string(json.to_string()).unwrap()
    }

    #[test]
    fn every_servers_field_becomes_a_variable_and_the_most_precise_one_comes_last() {
        let object = r#"{"type": "enabled"}"#;
        let mut fields = ThinkingFields {
            chat_template_kwargs: Some(raw(json!({"thinking": false, "a": [1], "b": null}))),
            enable_thinking: Some(true),
            thinking: Some(serde_json::from_str(object).unwrap()),
            reasoning_effort: Some("low".into()),
            reasoning: Some(serde_json::from_str(r#"{"effort": "none", "summary": 1}"#).unwrap()),
            ..ThinkingFields::default()
        };
        let variables = fields.take_template_variables().unwrap();
        let read: Vec<_> = variables
            .iter()
            .map(|v| (&*v.field, &*v.name, v.value.clone()))
            .collect();
        let expected = [
            ("reasoning.effort", "reasoning_effort", json!("none")),
            ("reasoning_effort", "reasoning_effort", json!("low")),
            ("thinking", "enable_thinking", json!(true)),
            ("enable_thinking", "enable_thinking", json!(true)),
            ("chat_template_kwargs.thinking", "thinking", json!(false)),
            ("chat_template_kwargs.a", "a", json!([1])),
        ];
        assert_eq!(read, expected);
    }

    #[test]
    fn invalid_values_are_refused_by_name() {
        let check = |mut fields: ThinkingFields, field: &str| {
            let error = fields
                .take_template_variables()
                .and_then(|_| fields.token_budget())
                .and_then(|_| fields.reasoning_output())
                .unwrap_err();
            assert_eq!(error.field(), Some(field), "{error}");
        };
        let effort = ThinkingFields {
            reasoning_effort: Some("much".into()),
            ..ThinkingFields::default()
        };
        check(effort, "reasoning_effort");
        let long = ThinkingFields {
            chat_template_kwargs: Some(raw(json!({"a": "x".repeat(MAX_TEMPLATE_KWARGS_BYTES)}))),
            ..ThinkingFields::default()
        };
        check(long, "chat_template_kwargs");
        let budget = ThinkingFields {
            reasoning: Some(serde_json::from_str(r#"{"max_tokens": -5}"#).unwrap()),
            ..ThinkingFields::default()
        };
        check(budget, "reasoning.max_tokens");
        let format = ThinkingFields {
            reasoning_format: Some("deepseek-legacy".into()),
            ..ThinkingFields::default()
        };
        check(format, "reasoning_format");
    }

    #[test]
    fn a_client_chooses_where_it_reads_the_thinking() {
        let place = |json: Value| {
            let text = |name: &str| json[name].as_str().map(str::to_owned);
            let fields = ThinkingFields {
                include_reasoning: json["include"].as_bool(),
                separate_reasoning: json["separate"].as_bool(),
                reasoning_format: text("format"),
                ..ThinkingFields::default()
            };
            fields.reasoning_output().unwrap()
        };
        for (json, expected) in [
            (json!({}), ReasoningPlacement::Apart),
            (
                json!({"include": true, "separate": true, "format": "auto"}),
                ReasoningPlacement::Apart,
            ),
            (json!({"include": false}), ReasoningPlacement::Hidden),
            (json!({"separate": false}), ReasoningPlacement::Inline),
            (json!({"format": "none"}), ReasoningPlacement::Inline),
        ] {
            assert_eq!(place(json.clone()), expected, "{json}");
        }
    }
}
