//! What a client sets in the model's chat template, above all whether the model thinks.
//!
//! Templates have different names for the same switch, and some models always think or never do. A client need not know
//! that: `enable_thinking` and `reasoning_effort` are translated into the template's own variables. A setting that the
//! model cannot follow is refused. Pure.

use serde_json::{Map, Value};

use crate::error::Error;
use crate::input::{ChatTemplateVariable, GenerationOptions};

/// The names of the switch for thinking.
pub const THINKING_SWITCH_NAMES: [&str; 2] = ["enable_thinking", "thinking"];
pub const REASONING_EFFORT_VARIABLE: &str = "reasoning_effort";

/// In DeepSeek's API, two model names choose whether one model thinks. They do so here too, unless the request says
/// otherwise.
pub fn infer_thinking_from_name(model: &str, options: &mut GenerationOptions) {
    let thinks = match model {
        "deepseek-chat" => false,
        "deepseek-reasoner" => true,
        _ => return,
    };
    let is_about_thinking = |variable: &ChatTemplateVariable| {
        variable.name == REASONING_EFFORT_VARIABLE
            || THINKING_SWITCH_NAMES.contains(&&*variable.name)
    };
    if !options
        .template_variables
        .iter()
        .chain(&options.template_hints)
        .any(is_about_thinking)
    {
        options.template_hints.push(ChatTemplateVariable {
            name: THINKING_SWITCH_NAMES[0].to_owned(),
            value: thinks.into(),
            field: "model".to_owned(),
        });
    }
}

/// Translates a client's variables into those of a template. `template_uses`: whether the template uses a variable.
/// `thinks_by_default`: whether the model writes what it thinks, unless it is told otherwise.
pub fn translate(
    variables: Vec<ChatTemplateVariable>,
    template_uses: impl Fn(&str) -> bool,
    thinks_by_default: bool,
) -> Result<Map<String, Value>, Error> {
    let mut translated = Map::new();
    if variables.is_empty() {
        return Ok(translated);
    }
    let switch = THINKING_SWITCH_NAMES
        .into_iter()
        .find(|name| template_uses(name));
    let can_think =
        thinks_by_default || switch.is_some() || template_uses(REASONING_EFFORT_VARIABLE);
    for ChatTemplateVariable { name, value, field } in variables {
        let refuse = |detail: &str| {
            Err(Error::Unsupported {
                field: field.clone(),
                detail: detail.to_owned(),
            })
        };
        let is_switch = THINKING_SWITCH_NAMES.contains(&&*name);
        if template_uses(&name) && !(name == REASONING_EFFORT_VARIABLE && switch.is_some()) {
            translated.insert(name, value);
        } else if is_switch || name == REASONING_EFFORT_VARIABLE {
            let is_on = match &value {
                Value::Bool(is_on) if is_switch => *is_on,
                Value::String(effort) if !is_switch => effort != "none",
                _ => {
                    let kind = if is_switch {
                        "true or false"
                    } else {
                        "a string"
                    };
                    return Err(Error::invalid(&field, format!("`{field}` must be {kind}")));
                }
            };
            if let Some(switch) = switch {
                translated.insert(switch.to_owned(), is_on.into());
            } else if is_on && !can_think {
                return refuse("the model does not think");
            } else if !is_on && can_think {
                return refuse("the model always thinks");
            }
            if is_on && template_uses(&name) {
                translated.insert(name, value);
            }
        } else {
            return refuse("the model's chat template has no such variable");
        }
    }
    Ok(translated)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Settles one variable for a template that knows `known`.
    fn settled(known: &[&str], thinks: bool, name: &str, value: Value) -> Result<Value, String> {
        let variable = ChatTemplateVariable {
            name: name.to_owned(),
            value,
            field: format!("kwargs.{name}"),
        };
        translate(vec![variable], |name| known.contains(&name), thinks)
            .map(Value::Object)
            .map_err(|error| {
                let field = format!("kwargs.{name}");
                assert_eq!(error.field(), Some(&*field), "{error}");
                error.to_string()
            })
    }

    #[test]
    fn thinking_is_switched_by_whatever_the_template_calls_it() {
        for (known, name, value, expected) in [
            (
                "enable_thinking",
                "enable_thinking",
                json!(false),
                json!({"enable_thinking": false}),
            ),
            (
                "thinking",
                "enable_thinking",
                json!(true),
                json!({"thinking": true}),
            ),
            (
                "enable_thinking",
                "reasoning_effort",
                json!("none"),
                json!({"enable_thinking": false}),
            ),
            (
                "thinking",
                "reasoning_effort",
                json!("low"),
                json!({"thinking": true}),
            ),
            (
                "reasoning_effort",
                "reasoning_effort",
                json!("low"),
                json!({"reasoning_effort": "low"}),
            ),
            ("custom", "custom", json!([1]), json!({"custom": [1]})),
        ] {
            assert_eq!(
                settled(&[known], true, name, value),
                Ok(expected),
                "{known} {name}"
            );
        }
        let both = ["enable_thinking", "reasoning_effort"];
        let effort = |effort: &str| settled(&both, true, "reasoning_effort", json!(effort));
        assert_eq!(effort("none"), Ok(json!({"enable_thinking": false})));
        let high = json!({"enable_thinking": true, "reasoning_effort": "high"});
        assert_eq!(effort("high"), Ok(high));
    }

    #[test]
    fn a_wish_that_changes_nothing_is_accepted_and_one_that_cannot_be_fulfilled_is_refused() {
        let ask = |thinks, name, value| settled(&[], thinks, name, value);
        assert_eq!(ask(false, "enable_thinking", json!(false)), Ok(json!({})));
        assert_eq!(ask(false, "reasoning_effort", json!("none")), Ok(json!({})));
        assert_eq!(ask(true, "thinking", json!(true)), Ok(json!({})));
        assert_eq!(ask(true, "reasoning_effort", json!("high")), Ok(json!({})));
        for (thinks, name, value, words) in [
            (false, "enable_thinking", json!(true), "does not think"),
            (false, "reasoning_effort", json!("low"), "does not think"),
            (true, "enable_thinking", json!(false), "always thinks"),
            (true, "reasoning_effort", json!("none"), "always thinks"),
            (true, "thinking", json!("yes"), "true or false"),
            (true, "custom", json!(1), "no such variable"),
        ] {
            let error = ask(thinks, name, value).expect_err(name);
            assert!(error.contains(words), "{error}");
        }
    }
}
