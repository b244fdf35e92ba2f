//! The field `tools` of a Responses API request, and the mapping from a model's call back to the client's tool.
//!
//! Models know only functions. A tool in a namespace becomes the function `namespace__name`, and a
//! custom tool, whose input is free text, becomes a function with one string. Tools that OpenAI runs
//! itself are left out.

use std::collections::HashMap;

use izar_inference::error::Error;
use izar_inference::omissions::OmittedRequestFields;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::openai::stores::search::Ranking;
use crate::tools::RequestToolCollector;

/// The type of the tool that searches knowledge bases.
pub const FILE_SEARCH_TOOL_TYPE: &str = "file_search";

/// The name of the only argument of a custom tool.
const CUSTOM_TOOL_ARGUMENT_NAME: &str = "input";

/// An element of `tools`. Namespaces cannot be nested.
pub type ResponsesToolDefinition = Definition<Vec<Definition<Box<RawValue>>>>;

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
pub struct ClientFacingToolName {
    pub name: String,
    pub namespace: Option<String>,
    pub is_custom: bool,
}

/// The client's tools, by the names that the model knows.
#[derive(Debug)]
pub struct ClientToolsByName(HashMap<String, ClientFacingToolName>);

/// Parses the tools that the model can call. Omitted tools are removed from `definitions`.
pub fn parse_tools(
    definitions: &mut Vec<ResponsesToolDefinition>,
    omissions: &mut OmittedRequestFields,
) -> Result<RequestToolCollector, Error> {
    let mut tools = RequestToolCollector::default();
    for (i, tool) in definitions.iter_mut().enumerate() {
        let path = format!("tools[{i}]");
        match tool.r#type.as_deref() {
            Some(FILE_SEARCH_TOOL_TYPE) => {}
            Some("namespace") => {
                let missing = |field| Error::required(&format!("{path}.{field}"));
                let name = tool.name.as_deref().ok_or_else(|| missing("name"))?;
                let members = tool.tools.as_mut().ok_or_else(|| missing("tools"))?;
                // The namespace's description may be pages long, so only the first member carries it.
                let mut namespace_description = tool
                    .description
                    .as_ref()
                    .map(|text| format!("About all tools of {name}: {text}"));
                for (j, member) in members.iter().enumerate() {
                    let path = format!("{path}.tools[{j}]");
                    let namespace_description =
                        namespace_description.take_if(|_| member.is_callable());
                    member.add_to(
                        &mut tools,
                        &path,
                        Some(name),
                        namespace_description,
                        omissions,
                    )?;
                }
                members.retain(Definition::is_callable);
            }
            _ => tool.add_to(&mut tools, &path, None, None, omissions)?,
        }
    }
    definitions.retain(|tool| {
        tool.is_callable()
            || matches!(
                tool.r#type.as_deref(),
                Some(FILE_SEARCH_TOOL_TYPE | "namespace")
            )
    });
    Ok(tools)
}

/// The function name that the model sees for a tool.
pub fn qualified_name(namespace: Option<&str>, name: &str) -> String {
    match namespace {
        None | Some("") => name.to_owned(),
        Some(namespace) => format!("{}__{name}", namespace.trim_end_matches("__")),
    }
}

/// The input of a custom tool as the arguments of a function.
pub fn wrap_custom_input(input: &str) -> String {
    json!({CUSTOM_TOOL_ARGUMENT_NAME: input}).to_string()
}

/// The reverse of [`wrap_custom_input`]. Other arguments stay as they are, so that the tool can tell the model what is
/// wrong.
pub fn unwrap_custom_input(arguments: &str) -> String {
    let parsed: Value = serde_json::from_str(arguments).unwrap_or_default();
    parsed[CUSTOM_TOOL_ARGUMENT_NAME]
        .as_str()
        .unwrap_or(arguments)
        .to_owned()
}

impl<M> Definition<M> {
    fn is_callable(&self) -> bool {
        matches!(self.r#type.as_deref(), Some("function" | "custom"))
    }

    fn is_custom(&self) -> bool {
        self.r#type.as_deref() == Some("custom")
    }

    /// Adds this tool to `tools` as a function, or omits it. `namespace_description` is appended to its description.
    fn add_to(
        &self,
        tools: &mut RequestToolCollector,
        path: &str,
        namespace: Option<&str>,
        namespace_description: Option<String>,
        omissions: &mut OmittedRequestFields,
    ) -> Result<(), Error> {
        let field_path = |field: &str| format!("{path}.{field}");
        let kind = self
            .r#type
            .as_deref()
            .ok_or_else(|| Error::required(&field_path("type")))?;
        if !self.is_callable() {
            omissions.add(path, kind);
            return Ok(());
        }
        let name = self
            .name
            .as_deref()
            .ok_or_else(|| Error::required(&field_path("name")))?;
        let name = qualified_name(namespace, name);
        let mut function = json!({"name": name});

        let mut paragraphs: Vec<_> = self
            .description
            .clone()
            .into_iter()
            .chain(namespace_description)
            .collect();
        if let Some(grammar) = self
            .format
            .as_ref()
            .and_then(|format| format.definition.as_ref())
        {
            paragraphs.push(format!(
                "`{CUSTOM_TOOL_ARGUMENT_NAME}` must follow this grammar:\n{grammar}"
            ));
            omissions.add(&field_path("format"), "grammar");
        }
        if !paragraphs.is_empty() {
            function["description"] = paragraphs.join("\n\n").into();
        }

        let field = field_path("parameters");
        if self.is_custom() {
            let schema = json!({"type": "object", "properties": {CUSTOM_TOOL_ARGUMENT_NAME: {"type": "string"}}, "required": [CUSTOM_TOOL_ARGUMENT_NAME]});
            // Parsed like a client's schema, so that it counts towards the same limit.
            let schema = serde_json::value::to_raw_value(&schema).expect("it is JSON");
            function["parameters"] = tools.parse_json(path, &schema)?;
        } else if let Some(parameters) = &self.parameters {
            function["parameters"] = tools.parse_json(&field, parameters)?;
            if !function["parameters"].is_object() {
                let message = format!("`{field}` must be a JSON schema, which is an object");
                return Err(Error::invalid(field, message));
            }
        }
        if let Some(strict) = self.strict {
            function["strict"] = strict.into();
        }
        tools.add(
            &field_path("name"),
            &name,
            json!({"type": "function", "function": function}),
        )
    }

    fn client_tool(&self, namespace: Option<&str>) -> Option<(String, ClientFacingToolName)> {
        let tool = ClientFacingToolName {
            name: self.name.clone().filter(|_| self.is_callable())?,
            namespace: namespace.map(str::to_owned),
            is_custom: self.is_custom(),
        };
        Some((qualified_name(namespace, &tool.name), tool))
    }
}

impl ClientToolsByName {
    /// Parses the tools from the request fields that a response echoes. Stored responses have these fields too.
    pub fn from_echoed_fields(echoed: &str) -> Self {
        #[derive(Default, Deserialize)]
        struct Repeated {
            tools: Vec<ResponsesToolDefinition>,
        }

        let echoed: Repeated = serde_json::from_str(echoed).unwrap_or_default();
        let mut tools_by_name = HashMap::new();
        for tool in &echoed.tools {
            if tool.r#type.as_deref() == Some("namespace") {
                let members = tool.tools.iter().flatten();
                tools_by_name
                    .extend(members.filter_map(|member| member.client_tool(tool.name.as_deref())));
            } else {
                tools_by_name.extend(tool.client_tool(None));
            }
        }
        Self(tools_by_name)
    }

    /// Finds the tool that the model calls. A name that the model has made up is passed on as a plain function.
    pub fn find(&self, name: &str) -> ClientFacingToolName {
        self.0
            .get(name)
            .cloned()
            .unwrap_or_else(|| ClientFacingToolName {
                name: name.to_owned(),
                ..ClientFacingToolName::default()
            })
    }
}
