//! The sampling defaults of a deployment, for requests that set none.
//!
//! An operator sets them with `izar models deploy --sampling`. They are stored in thousandths,
//! because the replicated state has no floating point; more digits would make no noticeable
//! difference.

use izar_state::deployments::SamplingDefaults;
use izar_text::Defaults;

const THOUSANDTHS_PER_UNIT: f32 = 1000.0;

/// Creates the defaults that an operator asked for. Refuses values that a request may not have
/// either, and names the field.
pub fn validate_defaults(requested: &Defaults) -> Result<SamplingDefaults, String> {
    let to_thousandths = |name: &str, requested: Option<f32>, low: f32, high: f32| match requested {
        Some(value) if !(low..=high).contains(&value) => {
            Err(format!("{name}: {value} is not between {low} and {high}"))
        }
        requested => Ok(requested.map(|value| (value * THOUSANDTHS_PER_UNIT).round() as u32)),
    };
    Ok(SamplingDefaults {
        temperature: to_thousandths("temperature", requested.temperature, 0.0, 2.0)?,
        top_p: to_thousandths("top_p", requested.top_p, 0.001, 1.0)?,
        top_k: requested.top_k,
        min_p: to_thousandths("min_p", requested.min_p, 0.0, 1.0)?,
        repetition_penalty: to_thousandths(
            "repetition_penalty",
            requested.repetition_penalty,
            0.001,
            2.0,
        )?,
    })
}

/// Combines a deployment's defaults with what the model's files recommend; its own take precedence.
pub fn merge_defaults(deployment: &SamplingDefaults, model: &Defaults) -> Defaults {
    let choose = |of_deployment: Option<u32>, of_model| {
        of_deployment
            .map(|thousandths| thousandths as f32 / THOUSANDTHS_PER_UNIT)
            .or(of_model)
    };
    Defaults {
        temperature: choose(deployment.temperature, model.temperature),
        top_p: choose(deployment.top_p, model.top_p),
        top_k: deployment.top_k.or(model.top_k),
        min_p: choose(deployment.min_p, model.min_p),
        repetition_penalty: choose(deployment.repetition_penalty, model.repetition_penalty),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_operators_values_take_precedence_over_the_models() {
        let asked = Defaults {
            temperature: Some(0.2),
            top_p: Some(0.9),
            ..Defaults::default()
        };
        let ours = validate_defaults(&asked).unwrap();
        assert_eq!(
            merge_defaults(&ours, &Defaults::default()),
            asked,
            "thousandths are precise enough"
        );
        let model = Defaults {
            temperature: Some(1.0),
            top_k: Some(40),
            ..Defaults::default()
        };
        assert_eq!(
            merge_defaults(&ours, &model),
            Defaults {
                top_k: Some(40),
                ..asked
            }
        );
        assert_eq!(merge_defaults(&SamplingDefaults::default(), &model), model);
    }

    #[test]
    fn values_that_a_request_may_not_have_are_refused_by_name() {
        let refused = |asked: Defaults, name: &str| {
            assert!(validate_defaults(&asked).unwrap_err().starts_with(name))
        };
        refused(
            Defaults {
                temperature: Some(2.5),
                ..Defaults::default()
            },
            "temperature: 2.5",
        );
        refused(
            Defaults {
                top_p: Some(0.0),
                ..Defaults::default()
            },
            "top_p: 0 ",
        );
        refused(
            Defaults {
                min_p: Some(f32::NAN),
                ..Defaults::default()
            },
            "min_p: NaN",
        );
    }
}
