//! The admin API's part of `/openapi.json`, from the routes and the derived schemas of their types.
//!
//! Generated clients name their classes after the schemas. A schema has the name of its type, which needs a
//! `#[schemars(rename)]` only if another type has that name too.

use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, Transform};
use schemars::{Schema, SchemaGenerator};
use serde_json::{Value, json};

use super::route::{AdminHttpRoute, JsonSchemaFn, OpenApiBodyType};
use super::{AdminRole, routes_by_role, routes_without_role};

const ERROR_STATUS_DESCRIPTION: &str = "Status 400 means an invalid request, 401 an invalid key or token, 403 a missing role, 404 an unknown route or object, 409 a conflict, and 503 no quorum or no OIDC provider.";

/// Keywords that follow from the choice of a Rust type, and are no promise to clients.
const OPENAPI_OMITTED_SCHEMA_KEYWORDS: [&str; 6] = [
    "default",
    "format",
    "maximum",
    "minItems",
    "maxItems",
    "uniqueItems",
];

/// The `paths` and `components` of the admin API.
pub fn openapi_document() -> Value {
    let mut generator = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into())
        .with_transform(RecursiveTransform(simplify))
        .into_generator();
    let mut paths = json!({});
    for (role, routes) in [(None, routes_without_role())]
        .into_iter()
        .chain(routes_by_role())
    {
        for route in routes {
            let path = format!("/admin{}", route.path);
            paths[path][route.method] = describe_operation(&route, role, &mut generator);
        }
    }
    if let Some(paths) = paths.as_object_mut() {
        paths.sort_keys();
    }
    let mut schemas = generator.take_definitions(true);
    schemas.sort_keys();

    let error = json!({"type": "object", "properties": {"error": {"type": "string"}}, "required": ["error"]});
    let error = json!({"description": ERROR_STATUS_DESCRIPTION, "content": {"application/json": {"schema": error}}});
    let bearer = json!({"type": "http", "scheme": "bearer", "description": "An API key with roles, or an OIDC token."});
    json!({
        "paths": paths,
        "components": {
            "responses": {"admin_error": error},
            "schemas": schemas,
            "securitySchemes": {"admin": bearer},
        },
    })
}

fn describe_operation(
    route: &AdminHttpRoute,
    role: Option<AdminRole>,
    generator: &mut SchemaGenerator,
) -> Value {
    let segments = route.path.split('/');
    let mut parameters: Vec<_> = segments
        .filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'))
        .map(|name| json!({"name": name, "in": "path", "required": true, "schema": {"type": "string"}}))
        .collect();
    if let Some(query) = route.signature.query {
        parameters.extend(query_parameters(&simplified_schema(query, generator)));
    }

    let name = route.path.replace(['{', '}'], "").replace(['/', '-'], "_");
    let role = role.map_or("any", AdminRole::as_str);
    let mut operation = json!({
        "tags": ["admin"],
        "operationId": format!("{}_admin{name}", route.method),
        "summary": route.summary,
        "description": format!("Role: {role}."),
        "security": [{"admin": []}],
        "parameters": parameters,
        "responses": {
            "200": {"description": "The answer.", "content": describe_content(route.signature.answer, generator)},
            "default": {"$ref": "#/components/responses/admin_error"},
        },
    });
    if let Some(body) = route.signature.body {
        operation["requestBody"] =
            json!({"required": true, "content": describe_content(body, generator)});
    }
    operation
}

fn query_parameters(query: &Value) -> impl Iterator<Item = Value> {
    let fields = query["properties"].as_object().into_iter().flatten();
    fields.map(|(name, field)| {
        let mut required = query["required"].as_array().into_iter().flatten();
        let is_required = required.any(|one| one == name);
        json!({"name": name, "in": "query", "required": is_required, "schema": without_null(field)})
    })
}

/// A query has no null, which is the second alternative or the second type of an `Option`.
fn without_null(field: &Value) -> Value {
    let mut schema = field["anyOf"].get(0).unwrap_or(field).clone();
    if let Some(kind) = field["type"].get(0) {
        schema["type"] = kind.clone();
    }
    if let Some(text) = field.get("description") {
        schema["description"] = text.clone();
    }
    schema
}

fn describe_content(content: OpenApiBodyType, generator: &mut SchemaGenerator) -> Value {
    match content {
        OpenApiBodyType::Json(make) => {
            json!({"application/json": {"schema": simplified_schema(make, generator)}})
        }
        OpenApiBodyType::Other(media_type) => json!({media_type: {}}),
    }
}

fn simplified_schema(make: JsonSchemaFn, generator: &mut SchemaGenerator) -> Value {
    let mut schema = make(generator);
    RecursiveTransform(simplify).transform(&mut schema);
    schema.to_value()
}

/// Leaves what a client needs to know of a derived schema.
fn simplify(schema: &mut Schema) {
    let keywords = schema.ensure_object();
    keywords.retain(|keyword, value| {
        // A later release may add fields.
        let is_closed = keyword == "additionalProperties" && *value == false;
        !is_closed && !OPENAPI_OMITTED_SCHEMA_KEYWORDS.contains(&keyword.as_str())
    });
    if let Some(Value::String(comment)) = keywords.get_mut("description") {
        let words: Vec<_> = comment.split_whitespace().collect();
        *comment = words.join(" ").replace("[`", "`").replace("`]", "`");
    }
    if let Some(Value::Array(variants)) = keywords.shift_remove("oneOf") {
        match &mut merge_string_variants(variants)[..] {
            [Value::Object(only)] => keywords.append(only),
            several => drop(keywords.insert("anyOf".to_owned(), json!(several))),
        }
    }
}

/// Merges the string variants of an enum. Each variant with a doc comment is an alternative of its own, but generated
/// clients handle one list of strings best.
fn merge_string_variants(variants: Vec<Value>) -> Vec<Value> {
    let mut strings = Vec::new();
    let mut alternatives = Vec::new();
    for mut variant in variants {
        if let Some(word) = variant.get("const") {
            strings.push(word.clone());
        } else if let Some(several) = variant["enum"].as_array() {
            strings.extend_from_slice(several);
        } else {
            if let Some(keywords) = variant.as_object_mut() {
                keywords.shift_remove("description");
            }
            alternatives.push(variant);
        }
    }
    if !strings.is_empty() {
        alternatives.push(json!({"type": "string", "enum": strings}));
    }
    alternatives
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_schema_name_can_be_the_name_of_a_class() {
        let document = openapi_document();
        let schemas = document["components"]["schemas"].as_object().unwrap();
        assert!(schemas.contains_key("ControllerStatus"));
        for name in schemas.keys() {
            assert!(name.chars().all(|c| c.is_ascii_alphanumeric()), "{name}");
        }
    }

    /// schemars would number them in the order of the routes, so a new route could rename a schema.
    #[test]
    fn no_two_types_have_the_same_name() {
        let document = openapi_document();
        let schemas = document["components"]["schemas"].as_object().unwrap();
        for name in schemas.keys() {
            let is_taken = schemas.contains_key(&format!("{name}2"));
            assert!(!is_taken, "give the new {name} a #[schemars(rename)]");
        }
    }
}
