//! Adds what Anthropic's clients expect to OpenAI's descriptions of models, which have the same routes.

use axum::http::HeaderMap;
use izar_state::calendar::format_time;
use serde_json::Value;

/// Completes a model or a list of them, if the request comes from one of these clients.
pub fn adapt_for_client(headers: &HeaderMap, json: Vec<u8>) -> Vec<u8> {
    if !headers.contains_key("anthropic-version") {
        return json;
    }
    let mut value: Value = serde_json::from_slice(&json).expect("it was just written");
    if let Some(models) = value.get_mut("data").and_then(Value::as_array_mut) {
        models.iter_mut().for_each(add_anthropic_fields);
        let [first, last] =
            [models.first(), models.last()].map(|model| model.map(|model| model["id"].clone()));
        value["first_id"] = first.into();
        value["last_id"] = last.into();
        value["has_more"] = false.into();
    } else {
        add_anthropic_fields(&mut value);
    }
    value.to_string().into_bytes()
}

fn add_anthropic_fields(model: &mut Value) {
    model["type"] = "model".into();
    model["display_name"] = model["id"].clone();
    model["created_at"] = format_time(1000 * model["created"].as_u64().unwrap_or(0)).into();
}
