//! Chooses the forms of an answer's values with which the client's own schema accepts the whole answer. Pure.
//!
//! Trying every combination would take exponential time. Instead, each round validates the answer, and moves the values
//! that are blamed on to their next form. Of a schema's alternatives, the one that is closest to fitting is followed.

use std::collections::HashMap;

use boon::{ErrorKind, InstanceToken, ValidationError};
use serde_json::Value;

use super::{JsonSchemaValidator, is_pattern_within_limits, on_large_stack};

/// A value has up to three forms. The other rounds are for alternatives that only seemed to fit.
const MAX_FORM_ROUNDS: usize = 12;
/// The cost of an error that no choice of forms can mend. It outweighs all others.
const FIXED_ERROR_COST: u64 = 1 << 32;

/// A value of an answer that only the widened schema may have allowed.
pub struct OpenValue {
    /// The keys and indices that lead to it.
    pub path: Vec<String>,
    /// What it may become, the preferred form first. A label has none: it stays, and fits everywhere.
    pub forms: Vec<Value>,
}

/// The index of a form for each open value.
pub struct ChosenForms {
    pub indices: Vec<usize>,
    /// The schema refuses the answer, and objects to an open value.
    pub is_misfit: bool,
}

/// The state of the search.
struct FormSearch<'a> {
    values: &'a [OpenValue],
    index_by_path: HashMap<&'a [String], usize>,
    /// How often each value has moved on. After its last form comes the first again.
    moves: Vec<usize>,
    has_objection: bool,
}

/// What would have to change to mend an error.
#[derive(Default)]
struct Repair {
    cost: u64,
    blamed_values: Vec<usize>,
}

impl JsonSchemaValidator {
    /// Like [`Self::new`], but leaves out what cannot be checked, such as a pattern that looks ahead.
    pub fn lenient(text: &str) -> Option<Self> {
        let mut schema: Value = serde_json::from_str(text).ok()?;
        remove_uncheckable(&mut schema, &mut 0);
        Self::new(&schema.to_string()).or_else(|| {
            let keywords = schema.as_object_mut()?;
            keywords.insert("$schema".to_owned(), "draft-07".into());
            Self::new(&schema.to_string())
        })
    }

    /// `answer` has the first form of each value. Returns `None` if it takes too long to check.
    pub fn choose_forms(&self, mut answer: Value, values: &[OpenValue]) -> Option<ChosenForms> {
        if !self.is_within_work_limits(&self.source, &answer, 0, &mut 0) {
            return None;
        }
        let paths = values.iter().map(|value| value.path.as_slice());
        let mut search = FormSearch {
            values,
            index_by_path: paths.zip(0..).collect(),
            moves: vec![0; values.len()],
            has_objection: false,
        };
        let is_valid = on_large_stack(|| {
            for _ in 0..MAX_FORM_ROUNDS {
                let repair = match self.compiled.validate(&answer, self.root) {
                    Ok(()) => Repair::default(),
                    Err(error) => search.repair(&error),
                };
                if repair.blamed_values.is_empty() {
                    return repair.cost == 0;
                }
                search.move_on(repair.blamed_values, &mut answer);
            }
            false
        })?;
        Some(ChosenForms {
            indices: (0..values.len()).map(|index| search.form(index)).collect(),
            is_misfit: !is_valid && search.has_objection,
        })
    }
}

impl FormSearch<'_> {
    fn repair(&mut self, error: &ValidationError<'_, '_>) -> Repair {
        if error.causes.is_empty() {
            return self.repair_value(error);
        }
        let repairs = error.causes.iter().map(|cause| self.repair(cause));
        match error.kind {
            ErrorKind::AnyOf | ErrorKind::OneOf(_) | ErrorKind::Contains => {
                repairs.min_by_key(|repair| repair.cost).unwrap_or_default()
            }
            _ => repairs.fold(Repair::default(), |mut all, repair| {
                all.cost += repair.cost;
                all.blamed_values.extend(repair.blamed_values);
                all
            }),
        }
    }

    fn repair_value(&mut self, error: &ValidationError<'_, '_>) -> Repair {
        let tokens = error.instance_location.tokens.iter();
        let path = Vec::from_iter(tokens.map(|token| match token {
            InstanceToken::Prop(key) => key.to_string(),
            InstanceToken::Item(index) => index.to_string(),
        }));
        let Some(index) = self.index_by_path.get(path.as_slice()).copied() else {
            return Repair {
                cost: FIXED_ERROR_COST,
                blamed_values: Vec::new(),
            };
        };
        if self.values[index].forms.is_empty() {
            return Repair::default();
        }
        self.has_objection = true;
        // The cost grows with each attempt, so that another alternative gets its turn.
        Repair {
            cost: 1 + self.moves[index] as u64,
            blamed_values: vec![index],
        }
    }

    fn move_on(&mut self, mut blamed_values: Vec<usize>, answer: &mut Value) {
        blamed_values.sort_unstable();
        blamed_values.dedup();
        for index in blamed_values {
            self.moves[index] += 1;
            let OpenValue { path, forms } = &self.values[index];
            if let Some(place) = path
                .iter()
                .try_fold(&mut *answer, |at, step| child(at, step))
            {
                *place = forms[self.form(index)].clone();
            }
        }
    }

    fn form(&self, index: usize) -> usize {
        self.moves[index] % self.values[index].forms.len().max(1)
    }
}

fn child<'a>(parent: &'a mut Value, step: &str) -> Option<&'a mut Value> {
    match parent {
        Value::Array(items) => items.get_mut(step.parse::<usize>().ok()?),
        other => other.get_mut(step),
    }
}

/// Removes patterns beyond the limits, the names of subschemas, and the flags of early drafts.
fn remove_uncheckable(schema: &mut Value, patterns: &mut usize) {
    match schema {
        Value::Array(subschemas) => {
            for subschema in subschemas {
                remove_uncheckable(subschema, patterns);
            }
        }
        Value::Object(keywords) => {
            keywords.retain(|keyword, inner| match (keyword.as_str(), inner) {
                ("pattern", Value::String(pattern)) => is_pattern_within_limits(pattern, patterns),
                ("$id" | "$schema", Value::String(_))
                | ("required" | "exclusiveMinimum" | "exclusiveMaximum", Value::Bool(_)) => false,
                ("const" | "enum", _) => true,
                (_, inner) => {
                    remove_uncheckable(inner, patterns);
                    true
                }
            })
        }
        _ => {}
    }
}
