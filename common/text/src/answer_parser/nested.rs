//! The arguments of MiniMax M3: elements that are named after them, and nest for objects and arrays.

use serde_json::Value;

use super::elements::{allowed_types, reachable_schemas, to_json_value};

/// What every tag begins with.
const MINIMAX_TAG_PREFIX: &str = "]<]minimax[>[<";
pub const MINIMAX_INVOKE_END_TAG: &str = "]<]minimax[>[</invoke>";
/// Elements below this depth are read as if they stood beside their parent.
const MAX_XML_ARGUMENT_DEPTH: u32 = 64;

/// Yields the name of each tag, and the text after it.
type XmlTagIterator<'a> = dyn Iterator<Item = (&'a str, &'a str)> + 'a;

struct NestedXmlArgument<'a> {
    name: &'a str,
    /// The element's value as JSON.
    json: String,
}

/// Turns the elements of a call into a JSON object.
pub fn arguments_to_json(text: &str, schema: &Value) -> String {
    let mut tags = text
        .split(MINIMAX_TAG_PREFIX)
        .skip(1)
        .filter_map(|tag| tag.split_once('>'));
    object_to_json(&parse_children(&mut tags, schema, schema, 0))
}

/// Reads up to the parent's closing tag.
fn parse_children<'a>(
    tags: &mut XmlTagIterator<'a>,
    schema: &Value,
    root_schema: &Value,
    depth: u32,
) -> Vec<NestedXmlArgument<'a>> {
    let schemas = reachable_schemas(schema, root_schema);
    let mut children = Vec::new();
    while depth < MAX_XML_ARGUMENT_DEPTH
        && let Some((name, text)) = tags.next()
        && !name.starts_with('/')
    {
        let mut candidates = schemas.iter().flat_map(|schema| {
            [
                &schema["properties"][name],
                &schema["prefixItems"][children.len()],
                &schema["items"],
                &schema["additionalProperties"],
            ]
        });
        let child_schema = candidates
            .find(|child_schema| child_schema.is_object())
            .unwrap_or(&Value::Null);
        let inner = parse_children(tags, child_schema, root_schema, depth + 1);
        let json = element_to_json(text, &inner, &allowed_types(child_schema, root_schema));
        children.push(NestedXmlArgument { name, json });
    }
    children
}

fn element_to_json(text: &str, children: &[NestedXmlArgument<'_>], types: &[&str]) -> String {
    let may_be_array = types.contains(&"array");
    let may_be_object = types.contains(&"object");
    let is_empty_container = text.trim().is_empty() && (may_be_array || may_be_object);
    if children.is_empty() && !is_empty_container {
        return to_json_value(text, types);
    }
    let has_items = children.iter().all(|child| child.name == "item");
    let is_array = if may_be_array == may_be_object {
        has_items
    } else {
        may_be_array
    };
    if !is_array {
        return object_to_json(children);
    }
    let items: Vec<&str> = children.iter().map(|child| child.json.as_str()).collect();
    format!("[{}]", items.join(", "))
}

fn object_to_json(children: &[NestedXmlArgument<'_>]) -> String {
    let members = children
        .iter()
        .map(|child| format!("{}: {}", Value::from(child.name), child.json));
    format!("{{{}}}", members.collect::<Vec<_>>().join(", "))
}
