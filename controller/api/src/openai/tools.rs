//! The fields `tools` and `tool_choice` of a chat.

use std::fmt;

use izar_common::chat::{ChatTool, ToolChoice};
use izar_inference::error::Error;
use izar_inference::input::GenerationOptions;
use izar_inference::omissions::OmittedRequestFields;
use schemars::JsonSchema;
use serde::Deserialize as FromJson;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, Deserialize, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::tools::RequestToolCollector;

/// The value of `tool_choice`: a word or an object.
#[derive(Debug, JsonSchema)]
#[schemars(schema_with = "crate::openapi::object_or::<String>")]
pub enum ChatToolChoice {
    Mode(String),
    Object(ToolChoiceObject),
}

/// Names a function, or a group of them.
#[derive(Debug, Default, FromJson)]
pub struct ToolChoiceObject {
    r#type: Option<String>,
    function: Option<ToolChoiceFunction>,
    allowed_tools: Option<AllowedToolsParam>,
}

#[derive(Debug, FromJson)]
struct ToolChoiceFunction {
    name: Option<String>,
}

#[derive(Debug, FromJson)]
struct AllowedToolsParam {
    mode: Option<String>,
    tools: Option<Vec<ToolChoiceObject>>,
}

impl<'de> Deserialize<'de> for ChatToolChoice {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ChatToolChoiceVisitor;
        impl<'de> Visitor<'de> for ChatToolChoiceVisitor {
            type Value = ChatToolChoice;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a string or an object that names a function")
            }
            fn visit_str<E: de::Error>(self, mode: &str) -> Result<ChatToolChoice, E> {
                Ok(ChatToolChoice::Mode(mode.to_owned()))
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<ChatToolChoice, A::Error> {
                ToolChoiceObject::deserialize(MapAccessDeserializer::new(map))
                    .map(ChatToolChoice::Object)
            }
        }
        deserializer.deserialize_any(ChatToolChoiceVisitor)
    }
}

/// Reads the tools to describe in the prompt, and whether the model must call one.
pub fn parse_tools(
    definitions: Vec<Box<RawValue>>,
    choice: Option<ChatToolChoice>,
    options: &mut GenerationOptions,
) -> Result<(Vec<ChatTool>, ToolChoice), Error> {
    let mut tools = RequestToolCollector::default();
    for (i, json) in definitions.iter().enumerate() {
        add_definition(
            &mut tools,
            &format!("tools[{i}]"),
            json,
            &mut options.omissions,
        )?;
    }
    options.tool_paths = tools.paths();
    let choice = match choice {
        None => ToolChoice::Auto,
        Some(choice) => match resolve_tool_choice(&mut tools, choice)? {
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
fn add_definition(
    tools: &mut RequestToolCollector,
    path: &str,
    json: &RawValue,
    omissions: &mut OmittedRequestFields,
) -> Result<(), Error> {
    let required = |field: String, expected: &str| {
        let message = format!("`{field}` is required and must be {expected}");
        Err(Error::invalid(field, message))
    };
    let Value::Object(mut tool) = tools.parse_json(path, json)? else {
        return required(path.to_owned(), "an object");
    };
    match tool.get("type").and_then(Value::as_str) {
        Some("function") => {}
        // Other servers also treat a tool without a type as a function. Chat templates expect the type to be there.
        None if !tool.contains_key("type") => {
            let first = ("type".to_owned(), "function".into());
            tool = std::iter::once(first).chain(tool).collect();
        }
        // A function with a misspelled type is an error, and not a tool of another kind.
        Some(_) if tool.get("function").is_some_and(Value::is_object) => {
            return required(format!("{path}.type"), "\"function\"");
        }
        Some(kind) => {
            omissions.add(path, kind);
            return Ok(());
        }
        None => return required(format!("{path}.type"), "a string"),
    }
    let Some(function) = tool.get("function").and_then(Value::as_object) else {
        return required(format!("{path}.function"), "an object");
    };
    let Some(name) = function.get("name").and_then(Value::as_str) else {
        return required(format!("{path}.function.name"), "a string");
    };
    let name = name.to_owned();
    check_parameters(function, path)?;
    tools.add(&format!("{path}.function.name"), &name, Value::Object(tool))
}

fn check_parameters(function: &Map<String, Value>, path: &str) -> Result<(), Error> {
    match function.get("parameters") {
        None | Some(Value::Null | Value::Object(_)) => Ok(()),
        Some(_) => {
            let field = format!("{path}.function.parameters");
            let message = format!("`{field}` must be a JSON schema, which is an object");
            Err(Error::invalid(field, message))
        }
    }
}

/// Applies `tool_choice`. Returns `None` if the model must not call any tool.
fn resolve_tool_choice(
    tools: &mut RequestToolCollector,
    choice: ChatToolChoice,
) -> Result<Option<ToolChoice>, Error> {
    match choice {
        ChatToolChoice::Mode(mode) => parse_mode("tool_choice", &mode),
        ChatToolChoice::Object(ToolChoiceObject {
            r#type: Some(kind),
            allowed_tools: Some(allowed),
            ..
        }) if kind == "allowed_tools" => {
            let mut names = Vec::new();
            for (i, tool) in allowed.tools.unwrap_or_default().into_iter().enumerate() {
                let field = format!("tool_choice.allowed_tools.tools[{i}].function.name");
                names.push(chosen_function_name(tools, tool, &field)?);
            }
            tools.retain(&names);
            let mode = allowed.mode.as_deref().unwrap_or("auto");
            parse_mode("tool_choice.allowed_tools.mode", mode)
        }
        ChatToolChoice::Object(object) => {
            let name = chosen_function_name(tools, object, "tool_choice.function.name")?;
            Ok(Some(ToolChoice::Named(name)))
        }
    }
}

fn parse_mode(field: &str, mode: &str) -> Result<Option<ToolChoice>, Error> {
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

/// Returns the name of the chosen function, and checks that `tools` has it.
fn chosen_function_name(
    tools: &RequestToolCollector,
    object: ToolChoiceObject,
    field: &str,
) -> Result<String, Error> {
    let Some(name) = object.function.and_then(|function| function.name) else {
        return Err(Error::invalid(field, format!("`{field}` is required")));
    };
    tools.check_exists(field, &name)?;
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

    fn ask(tools: Value, choice: Value) -> Result<(Vec<ChatTool>, ToolChoice), Error> {
        let tools = serde_json::from_str(&tools.to_string()).unwrap();
        parse_tools(
            tools,
            serde_json::from_value(choice).unwrap(),
            &mut GenerationOptions::default(),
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
