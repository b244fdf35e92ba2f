//! The field `tools` of a request for a response, and the way back from a model's call to its tool.
//!
//! Models know only functions. A tool in a namespace becomes the function `namespace__name`, and a
//! custom tool, whose input is free text, becomes a function with one string. Tools that OpenAI runs
//! itself are left out.

use std::collections::HashMap;

use izar_inference::error::Error;
use izar_inference::omitted::Omitted;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::openai::stores::search::Ranking;
use crate::tools::Tools;

/// The type of the tool that searches knowledge bases.
pub const FILE_SEARCH: &str = "file_search";

/// The argument of a custom tool.
const INPUT: &str = "input";

/// An element of `tools`. Namespaces cannot be nested.
pub type ToolIn = Definition<Vec<Definition<Box<RawValue>>>>;

/// Responses list the tools of their requests in the same form. `M` reads a namespace's members.
#[derive(Debug, Deserialize, Serialize, JsonSchema)]
pub struct Definition<M> {
    pub r#type: Option<String>,
    name: Option<String>,
    description: Option<String>,
    parameters: Option<Box<RawValue>>,
    strict: Option<bool>,
    // For `namespace`.
    #[serde(skip_serializing_if = "Option::is_none")]
    tools: Option<M>,
    // For `custom`.
    #[serde(skip_serializing_if = "Option::is_none")]
    format: Option<InputFormat>,
    // For `file_search`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vector_store_ids: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_num_results: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filters: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ranking_options: Option<Ranking>,
}

#[derive(Debug, Deserialize, Serialize, JsonSchema)]
struct InputFormat {
    r#type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    syntax: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    definition: Option<String>,
}

/// A tool as the client knows it.
#[derive(Debug, Clone, Default)]
pub struct Called {
    pub name: String,
    pub namespace: Option<String>,
    pub is_custom: bool,
}

/// The client's tools, by the names that the model knows.
#[derive(Debug)]
pub struct Names(HashMap<String, Called>);

/// Reads the tools that the model can call. Those that are left out are removed from `given`.
pub fn read(given: &mut Vec<ToolIn>, omitted: &mut Omitted) -> Result<Tools, Error> {
    let mut tools = Tools::default();
    for (i, tool) in given.iter_mut().enumerate() {
        let path = format!("tools[{i}]");
        match tool.r#type.as_deref() {
            Some(FILE_SEARCH) => {}
            Some("namespace") => {
                let missing = |field| Error::required(&format!("{path}.{field}"));
                let name = tool.name.as_deref().ok_or_else(|| missing("name"))?;
                let members = tool.tools.as_mut().ok_or_else(|| missing("tools"))?;
                // It may be pages long, so only the first member carries it.
                let mut about = tool
                    .description
                    .as_ref()
                    .map(|text| format!("About all tools of {name}: {text}"));
                for (j, member) in members.iter().enumerate() {
                    let path = format!("{path}.tools[{j}]");
                    let about = about.take_if(|_| member.is_callable());
                    member.add(&mut tools, &path, Some(name), about, omitted)?;
                }
                members.retain(Definition::is_callable);
            }
            _ => tool.add(&mut tools, &path, None, None, omitted)?,
        }
    }
    given.retain(|tool| {
        tool.is_callable() || matches!(tool.r#type.as_deref(), Some(FILE_SEARCH | "namespace"))
    });
    Ok(tools)
}

/// The name that the model knows.
pub fn full_name(namespace: Option<&str>, name: &str) -> String {
    match namespace {
        None | Some("") => name.to_owned(),
        Some(namespace) => format!("{}__{name}", namespace.trim_end_matches("__")),
    }
}

/// The input of a custom tool as the arguments of a function.
pub fn custom_arguments(input: &str) -> String {
    json!({INPUT: input}).to_string()
}

/// The reverse. Other arguments stay as they are, so that the tool can tell the model what is wrong.
pub fn custom_input(arguments: &str) -> String {
    let parsed: Value = serde_json::from_str(arguments).unwrap_or_default();
    parsed[INPUT].as_str().unwrap_or(arguments).to_owned()
}

impl<M> Definition<M> {
    fn is_callable(&self) -> bool {
        matches!(self.r#type.as_deref(), Some("function" | "custom"))
    }

    fn is_custom(&self) -> bool {
        self.r#type.as_deref() == Some("custom")
    }

    /// Adds it as a function, or omits it. `about` is added to its description.
    fn add(
        &self,
        tools: &mut Tools,
        path: &str,
        namespace: Option<&str>,
        about: Option<String>,
        omitted: &mut Omitted,
    ) -> Result<(), Error> {
        let at = |field: &str| format!("{path}.{field}");
        let kind = self
            .r#type
            .as_deref()
            .ok_or_else(|| Error::required(&at("type")))?;
        if !self.is_callable() {
            omitted.add(path, kind);
            return Ok(());
        }
        let name = self
            .name
            .as_deref()
            .ok_or_else(|| Error::required(&at("name")))?;
        let name = full_name(namespace, name);
        let mut function = json!({"name": name});

        let mut paragraphs: Vec<_> = self.description.clone().into_iter().chain(about).collect();
        if let Some(grammar) = self
            .format
            .as_ref()
            .and_then(|format| format.definition.as_ref())
        {
            paragraphs.push(format!("`{INPUT}` must follow this grammar:\n{grammar}"));
            omitted.add(&at("format"), "grammar");
        }
        if !paragraphs.is_empty() {
            function["description"] = paragraphs.join("\n\n").into();
        }

        let field = at("parameters");
        if self.is_custom() {
            let schema = json!({"type": "object", "properties": {INPUT: {"type": "string"}}, "required": [INPUT]});
            // Parsed like a client's schema, so that it counts towards the same limit.
            let schema = serde_json::value::to_raw_value(&schema).expect("it is JSON");
            function["parameters"] = tools.parse(path, &schema)?;
        } else if let Some(parameters) = &self.parameters {
            function["parameters"] = tools.parse(&field, parameters)?;
            if !function["parameters"].is_object() {
                let message = format!("`{field}` must be a JSON schema, which is an object");
                return Err(Error::invalid(field, message));
            }
        }
        if let Some(strict) = self.strict {
            function["strict"] = strict.into();
        }
        tools.add(
            &at("name"),
            &name,
            json!({"type": "function", "function": function}),
        )
    }

    fn entry(&self, namespace: Option<&str>) -> Option<(String, Called)> {
        let called = Called {
            name: self.name.clone().filter(|_| self.is_callable())?,
            namespace: namespace.map(str::to_owned),
            is_custom: self.is_custom(),
        };
        Some((full_name(namespace, &called.name), called))
    }
}

impl Names {
    /// Reads the tools from what a response repeats of its request, which stored responses have too.
    pub fn of(repeated: &str) -> Self {
        #[derive(Default, Deserialize)]
        struct Repeated {
            tools: Vec<ToolIn>,
        }

        let repeated: Repeated = serde_json::from_str(repeated).unwrap_or_default();
        let mut names = HashMap::new();
        for tool in &repeated.tools {
            if tool.r#type.as_deref() == Some("namespace") {
                let members = tool.tools.iter().flatten();
                names.extend(members.filter_map(|member| member.entry(tool.name.as_deref())));
            } else {
                names.extend(tool.entry(None));
            }
        }
        Self(names)
    }

    /// A name that the model has made up is passed on as that of a function.
    pub fn find(&self, name: &str) -> Called {
        self.0.get(name).cloned().unwrap_or_else(|| Called {
            name: name.to_owned(),
            ..Called::default()
        })
    }
}
