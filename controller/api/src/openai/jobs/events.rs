//! The events of a tuning job. They are not stored, but derived from its log.

use izar_inference::gate::TrainingFileWordFilterHits;
use izar_services::tuning::TuningJobProgress;
use izar_services::tuning::validation::TuningValidationSummary;
use izar_state::items::ProjectItem;
use serde_json::{Value, json};

use crate::openai::objects::{self, HandlerResult, PageQuery, TUNING_EVENT_ID_PREFIX};

/// The event names that appear in ids, in the order that events of the same step have. The event of a step itself comes
/// first, and its id has only the step's number.
const TUNING_EVENT_NAME_ORDER: [&str; 9] = [
    "created", "screened", "held_out", "shared", "risen", "saved", "start", "baseline", "deleted",
];

/// The events so far, each with its sort key.
#[derive(Default)]
struct TuningEventList(Vec<(Option<TuningEventSortKey>, Value)>);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TuningEventSortKey {
    step: usize,
    /// 0 for the event of the step itself; the others follow in `TUNING_EVENT_NAME_ORDER`.
    rank: usize,
}

/// Responds with a page of a job's events.
pub fn list(job: &ProjectItem, log: &TuningJobProgress, page: &PageQuery) -> HandlerResult {
    let created = objects::created_at(job);
    let mut events = TuningEventList::default();
    events.add("created", created, "Created the job", json!({}));
    events.add_word_list_hits("screened", created, log.screened.as_ref(), "");
    for (step, at, agent) in &log.starts {
        let message = match step {
            0 => format!("Started on agent {agent}"),
            _ => format!("Resumed from the checkpoint of step {step}, on agent {agent}"),
        };
        let data = json!({"agent": agent, "step": step});
        events.add(&format!("start-{step}"), *at, &message, data);
    }
    events.add_steps(log);
    if let Some(validation) = &log.validation {
        let location = " in the validation file";
        events.add_word_list_hits("held_out", created, validation.screened.as_ref(), location);
        events.add_warnings(log, validation);
    }

    events.0.sort_by_key(|(key, _)| *key);
    let sorted = events.0.into_iter().map(|(_, event)| event).collect();
    page.paginate(sorted, TUNING_EVENT_ID_PREFIX, sort_key)
}

impl TuningEventList {
    fn add_steps(&mut self, log: &TuningJobProgress) {
        let total = log.total;
        let mut validation_losses = log
            .validation
            .iter()
            .flat_map(|validation| &validation.losses)
            .peekable();
        for step in 0..=log.steps.len() {
            let mut id = "baseline".to_owned();
            let mut losses = Vec::new();
            let mut data = json!({"step": step, "total_steps": total});
            if let Some((_, loss)) = log.steps[..step].last() {
                id = step.to_string();
                losses.push(format!("training loss={loss:.2}"));
                data["train_loss"] = json!(loss);
            }
            if let Some(loss) = validation_losses.next_if(|loss| loss.step == step) {
                losses.push(format!("validation loss={:.3}", loss.value));
                data["epoch"] = json!(loss.epoch);
                // At OpenAI, `valid_loss` is the loss of a sample. Clients read either field.
                data["valid_loss"] = json!(loss.value);
                data["full_valid_loss"] = json!(loss.value);
            }
            if !losses.is_empty() {
                let message = format!("Step {step}/{total}: {}", losses.join(", "));
                self.add(&id, step_time(log, step), &message, data)["type"] = "metrics".into();
            }
        }
        if let step @ 1.. = log.saved {
            let message = format!("Saved a checkpoint at step {step}");
            self.add(
                &format!("saved-{step}"),
                step_time(log, step),
                &message,
                json!({"step": step}),
            );
        }
    }

    fn add_warnings(&mut self, log: &TuningJobProgress, validation: &TuningValidationSummary) {
        let mut warn = |name: &str, step: usize, message: &str, mut data: Value| {
            data["step"] = step.into();
            let id = format!("{name}-{step}");
            self.add(&id, step_time(log, step), message, data)["level"] = "warn".into();
        };
        let TuningValidationSummary {
            shared, examples, ..
        } = *validation;
        if shared > 0 {
            let message = format!(
                "The training file also has {shared} of the {examples} validation examples, so the validation loss will look too good; remove those that are in both files"
            );
            warn("shared", 0, &message, json!({"shared_examples": shared}));
        }
        for (lowest, loss) in validation.loss_rises(log.total) {
            let (when, advice) = match lowest.epoch {
                0 => (
                    "before training".to_owned(),
                    "check that both files have the same kind of examples, or lower the learning rate",
                ),
                epoch => (
                    format!("after epoch {epoch}"),
                    "the adapter may be overfitting, so try fewer epochs or more examples",
                ),
            };
            let message = format!(
                "The validation loss rose from {:.3} {when} to {:.3} after epoch {}; {advice}",
                lowest.value, loss.value, loss.epoch
            );
            warn(
                "risen",
                loss.step,
                &message,
                json!({"best_epoch": lowest.epoch}),
            );
        }
        if let Some(step) = validation.deleted_after {
            let message = "The validation file was deleted; the job goes on without it";
            warn("deleted", step, message, json!({}));
        }
    }

    fn add_word_list_hits(
        &mut self,
        id: &str,
        created_at: u64,
        file_findings: Option<&TrainingFileWordFilterHits>,
        location: &str,
    ) {
        if let Some(file_findings) = file_findings.filter(|found| !found.hits.is_empty()) {
            let hits: Vec<_> = file_findings.hits.iter().map(ToString::to_string).collect();
            let message = format!("The word list found {}{location}", hits.join(", "));
            self.add(id, created_at, &message, json!(file_findings));
        }
    }

    fn add(&mut self, id: &str, created_at: u64, message: &str, data: Value) -> &mut Value {
        let event = json!({
            "id": format!("{TUNING_EVENT_ID_PREFIX}{id}"), "object": "fine_tuning.job.event", "created_at": created_at,
            "level": "info", "message": message, "type": "message", "data": data,
        });
        self.0.push((sort_key(id), event));
        &mut self.0.last_mut().expect("it was just added").1
    }
}

/// When the job had taken this many steps, in Unix seconds.
fn step_time(log: &TuningJobProgress, steps: usize) -> u64 {
    match steps.checked_sub(1).and_then(|last| log.steps.get(last)) {
        Some((at, _)) => *at,
        None => log.starts.first().map_or(0, |(_, at, _)| *at),
    }
}

/// The sort key of an event. It is derived from the id alone, because the event that a cursor names may be gone: only
/// the last checkpoint has an event.
fn sort_key(id: &str) -> Option<TuningEventSortKey> {
    if let Ok(step) = id.parse() {
        return Some(TuningEventSortKey { step, rank: 0 });
    }
    let (name, step) = id.split_once('-').unwrap_or((id, "0"));
    let rank = TUNING_EVENT_NAME_ORDER
        .iter()
        .position(|known| *known == name)?;
    Some(TuningEventSortKey {
        step: step.parse().ok()?,
        rank: 1 + rank,
    })
}
