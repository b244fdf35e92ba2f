//! The arguments of MiniMax M3: elements that are named after them, and nest for objects and arrays.

use serde_json::Value;

use super::elements::{alternatives, types, value};

/// What every tag begins with.
const TAG: &str = "]<]minimax[>[<";
pub const END: &str = "]<]minimax[>[</invoke>";
/// Elements below this depth are read as if they stood beside their parent.
const DEPTH: u32 = 64;

type Tags<'a> = dyn Iterator<Item = (&'a str, &'a str)> + 'a;

/// Turns the elements of a call into a JSON object.
pub fn arguments(text: &str, schema: &Value) -> String {
    let mut tags = text
        .split(TAG)
        .skip(1)
        .filter_map(|tag| tag.split_once('>'));
    object(&children(&mut tags, schema, schema, 0))
}

/// Reads up to the parent's closing tag. Returns names with their values as JSON.
fn children<'a>(
    tags: &mut Tags<'a>,
    schema: &Value,
    whole: &Value,
    depth: u32,
) -> Vec<(&'a str, String)> {
    let schemas = alternatives(schema, whole);
    let mut all = Vec::new();
    while depth < DEPTH
        && let Some((name, text)) = tags.next()
        && !name.starts_with('/')
    {
        let mut places = schemas.iter().flat_map(|schema| {
            [
                &schema["properties"][name],
                &schema["prefixItems"][all.len()],
                &schema["items"],
                &schema["additionalProperties"],
            ]
        });
        let own = places.find(|own| own.is_object()).unwrap_or(&Value::Null);
        let inner = children(tags, own, whole, depth + 1);
        all.push((name, element(text, &inner, &types(own, whole))));
    }
    all
}

fn element(text: &str, children: &[(&str, String)], types: &[&str]) -> String {
    let (may_be_array, may_be_object) = (types.contains(&"array"), types.contains(&"object"));
    let is_empty_container = text.trim().is_empty() && (may_be_array || may_be_object);
    if children.is_empty() && !is_empty_container {
        return value(text, types);
    }
    let has_items = children.iter().all(|(name, _)| *name == "item");
    let is_array = if may_be_array == may_be_object {
        has_items
    } else {
        may_be_array
    };
    if !is_array {
        return object(children);
    }
    let items: Vec<&str> = children.iter().map(|(_, item)| &**item).collect();
    format!("[{}]", items.join(", "))
}

fn object(children: &[(&str, String)]) -> String {
    let members = children
        .iter()
        .map(|(name, value)| format!("{}: {value}", Value::from(*name)));
    format!("{{{}}}", members.collect::<Vec<_>>().join(", "))
}
