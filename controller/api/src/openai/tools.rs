//! The fields `tools` and `tool_choice` of a chat.

use std::fmt;

use izar_common::chat::{Tool, ToolChoice};
use izar_inference::error::Error;
use izar_inference::input::Options;
use izar_inference::omitted::Omitted;
use schemars::JsonSchema;
use serde::Deserialize as FromJson;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::tools::Tools;

/// The value of `tool_choice`: a word or an object.
#[derive(Debug, JsonSchema)]
#[schemars(schema_with = "crate::openapi::object_or::<String>")]
pub enum Choice {
    Mode(String),
    Object(ChoiceObject),
}

/// Names a function, or a group of them.
#[derive(Debug, Default, FromJson)]
pub struct ChoiceObject {
    r#type: Option<String>,
    function: Option<Named>,
    allowed_tools: Option<Allowed>,
}

#[derive(Debug, FromJson)]
struct Named {
    name: Option<String>,
}

#[derive(Debug, FromJson)]
struct Allowed {
    mode: Option<String>,
    tools: Option<Vec<ChoiceObject>>,
}

impl<'de> Deserialize<'de> for Choice {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either;
        impl<'de> Visitor<'de> for Either {
            type Value = Choice;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or an object that names a function")
            }
            fn visit_str<E: de::Error>(self, mode: &str) -> Result<Choice, E> {
                Ok(Choice::Mode(mode.to_owned()))
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Choice, A::Error> {
                ChoiceObject::deserialize(MapAccessDeserializer::new(map)).map(Choice::Object)
            }
        }
        deserializer.deserialize_any(Either)
    }
}

/// Reads the tools to describe in the prompt, and whether the model must call one.
pub fn read(
    definitions: Vec<Box<RawValue>>,
    choice: Option<Choice>,
    options: &mut Options,
) -> Result<(Vec<Tool>, ToolChoice), Error> {
    let mut tools = Tools::default();
    for (i, json) in definitions.iter().enumerate() {
        add(
            &mut tools,
            &format!("tools[{i}]"),
            json,
            &mut options.omitted,
        )?;
    }
    options.tool_paths = tools.paths();
    let choice = match choice {
        None => ToolChoice::Auto,
        Some(choice) => match choose(&mut tools, choice)? {
            Some(choice) => choice,
            None => return Ok((Vec::new(), ToolChoice::Auto)),
        },
    };
    if choice != ToolChoice::Auto && tools.is_empty() {
        let message = "`tool_choice` requires a tool call, but `tools` has no function";
        return Err(Error::invalid("tool_choice", message));
    }
    Ok((tools.into_vec(), choice))
}

/// Checks a definition and adds it.
fn add(tools: &mut Tools, at: &str, json: &RawValue, omitted: &mut Omitted) -> Result<(), Error> {
    let required = |field: String, what: &str| {
        let message = format!("`{field}` is required and must be {what}");
        Err(Error::invalid(field, message))
    };
    let Value::Object(mut tool) = tools.parse(at, json)? else {
        return required(at.to_owned(), "an object");
    };
    match tool.get("type").and_then(Value::as_str) {
        Some("function") => {}
        // Other servers take it for a function as well. Templates expect the type to be there.
        None if !tool.contains_key("type") => {
            let first = ("type".to_owned(), "function".into());
            tool = std::iter::once(first).chain(tool).collect();
        }
        // A mistyped function is no tool of another kind.
        Some(_) if tool.get("function").is_some_and(Value::is_object) => {
            return required(format!("{at}.type"), "\"function\"");
        }
        Some(kind) => {
            omitted.add(at, kind);
            return Ok(());
        }
        None => return required(format!("{at}.type"), "a string"),
    }
    let Some(function) = tool.get("function").and_then(Value::as_object) else {
        return required(format!("{at}.function"), "an object");
    };
    let Some(name) = function.get("name").and_then(Value::as_str) else {
        return required(format!("{at}.function.name"), "a string");
    };
    let name = name.to_owned();
    check_parameters(function, at)?;
    tools.add(&format!("{at}.function.name"), &name, Value::Object(tool))
}

fn check_parameters(function: &Map<String, Value>, at: &str) -> Result<(), Error> {
    match function.get("parameters") {
        None | Some(Value::Null | Value::Object(_)) => Ok(()),
        Some(_) => {
            let field = format!("{at}.function.parameters");
            let message = format!("`{field}` must be a JSON schema, which is an object");
            Err(Error::invalid(field, message))
        }
    }
}

/// Applies `tool_choice`. Returns `None` if the model must not call any tool.
fn choose(tools: &mut Tools, choice: Choice) -> Result<Option<ToolChoice>, Error> {
    match choice {
        Choice::Mode(mode) => by_mode("tool_choice", &mode),
        Choice::Object(ChoiceObject {
            r#type: Some(kind),
            allowed_tools: Some(allowed),
            ..
        }) if kind == "allowed_tools" => {
            let mut names = Vec::new();
            for (i, tool) in allowed.tools.unwrap_or_default().into_iter().enumerate() {
                let field = format!("tool_choice.allowed_tools.tools[{i}].function.name");
                names.push(named(tools, tool, &field)?);
            }
            tools.retain(&names);
            let mode = allowed.mode.as_deref().unwrap_or("auto");
            by_mode("tool_choice.allowed_tools.mode", mode)
        }
        Choice::Object(object) => {
            let name = named(tools, object, "tool_choice.function.name")?;
            Ok(Some(ToolChoice::Named(name)))
        }
    }
}

fn by_mode(field: &str, mode: &str) -> Result<Option<ToolChoice>, Error> {
    match mode {
        "none" => Ok(None),
        "auto" => Ok(Some(ToolChoice::Auto)),
        "required" => Ok(Some(ToolChoice::Required)),
        other => {
            let other: String = other.chars().take(40).collect();
            let message = format!(
                "`{field}` is `{other}`; it must be none, auto, required, or an object that names a function"
            );
            Err(Error::invalid(field, message))
        }
    }
}

/// The name of a function that `tools` must have.
fn named(tools: &Tools, object: ChoiceObject, field: &str) -> Result<String, Error> {
    let Some(name) = object.function.and_then(|function| function.name) else {
        return Err(Error::invalid(field, format!("`{field}` is required")));
    };
    tools.find(field, &name)?;
    Ok(name)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn weather() -> Value {
        json!({"type": "function", "function": {"name": "weather", "strict": true,
            "parameters": {"type": "object", "properties": {"z": {}, "a": {}}}}})
    }

    fn ask(tools: Value, choice: Value) -> Result<(Vec<Tool>, ToolChoice), Error> {
        let tools = serde_json::from_str(&tools.to_string()).unwrap();
        read(
            tools,
            serde_json::from_value(choice).unwrap(),
            &mut Options::default(),
        )
    }

    #[test]
    fn definitions_stay_as_the_client_wrote_them() {
        let (tools, choice) = ask(json!([weather()]), json!(null)).unwrap();
        assert_eq!((&*tools[0].name, choice), ("weather", ToolChoice::Auto));
        assert_eq!(tools[0].definition.to_string(), weather().to_string());
        let bare = json!([{"function": {"name": "f"}}]);
        let (tools, _) = ask(bare, json!("auto")).unwrap();
        let text = r#"{"type":"function","function":{"name":"f"}}"#;
        assert_eq!(tools[0].definition.to_string(), text);
    }

    #[test]
    fn the_choice_says_which_tools_are_shown_and_whether_one_must_be_called() {
        let other = json!({"type": "function", "function": {"name": "other"}});
        let both = json!([weather(), other]);
        let named = json!({"type": "function", "function": {"name": "other"}});
        let allowed = |mode: &str| json!({"type": "allowed_tools", "allowed_tools": {"mode": mode, "tools": [named]}});
        for (choice, shown, expected) in [
            (json!("auto"), 2, ToolChoice::Auto),
            (json!("required"), 2, ToolChoice::Required),
            (json!("none"), 0, ToolChoice::Auto),
            (named.clone(), 2, ToolChoice::Named("other".into())),
            (allowed("auto"), 1, ToolChoice::Auto),
            (allowed("required"), 1, ToolChoice::Required),
        ] {
            let (tools, read) = ask(both.clone(), choice.clone()).unwrap();
            assert_eq!((tools.len(), read), (shown, expected), "{choice}");
        }
        assert_eq!(
            ask(json!([]), json!("none")),
            Ok((vec![], ToolChoice::Auto))
        );
    }

    #[test]
    fn an_invalid_tool_or_choice_is_refused_with_its_path() {
        for (tool, field) in [
            (json!(5), "tools[0]"),
            (
                json!({"type": "Function", "function": {"name": "f"}}),
                "tools[0].type",
            ),
            (json!({"type": 5}), "tools[0].type"),
            (json!({"type": "function"}), "tools[0].function"),
            (
                json!({"type": "function", "function": {}}),
                "tools[0].function.name",
            ),
            (
                json!({"function": {"name": "a b"}}),
                "tools[0].function.name",
            ),
            (
                json!({"function": {"name": "a", "parameters": "x"}}),
                "tools[0].function.parameters",
            ),
        ] {
            let error = ask(json!([tool]), json!(null)).unwrap_err();
            assert_eq!(error.field(), Some(field), "{error}");
            assert!(error.to_string().contains(field), "{error}");
        }
        for (tools, choice, field) in [
            (json!([weather()]), json!("always"), "tool_choice"),
            (json!([]), json!("required"), "tool_choice"),
            (
                json!([weather()]),
                json!({"type": "function"}),
                "tool_choice.function.name",
            ),
            (
                json!([weather()]),
                json!({"type": "function", "function": {"name": "sun"}}),
                "tool_choice.function.name",
            ),
        ] {
            let error = ask(tools, choice).unwrap_err();
            assert_eq!(error.field(), Some(field), "{error}");
        }
    }
}
