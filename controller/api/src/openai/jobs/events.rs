//! The events of a tuning job. They are not stored, but derived from its log.

use izar_inference::gate::Screened;
use izar_services::tuning::Log;
use izar_services::tuning::validation::Validation;
use izar_state::items::Item;
use serde_json::{Value, json};

use crate::openai::objects::{self, Answered, EVENT, Page};

/// The names in ids, in the order that their events have after the same number of steps. The event of a
/// step itself comes first, and has only its number.
const NAMES: [&str; 9] = [
    "created", "screened", "held_out", "shared", "risen", "saved", "start", "baseline", "deleted",
];

/// The events so far, each with its position.
#[derive(Default)]
struct Events(Vec<(Option<(usize, usize)>, Value)>);

/// Answers with a page of a job's events.
pub fn list(job: &Item, log: &Log, page: &Page) -> Answered {
    let created = objects::created(job);
    let mut events = Events::default();
    events.add("created", created, "Created the job", json!({}));
    events.add_hits("screened", created, log.screened.as_ref(), "");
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
        let place = " in the validation file";
        events.add_hits("held_out", created, validation.screened.as_ref(), place);
        events.add_warnings(log, validation);
    }

    events.0.sort_by_key(|(position, _)| *position);
    let all = events.0.into_iter().map(|(_, event)| event).collect();
    page.select(all, EVENT, position)
}

impl Events {
    fn add_steps(&mut self, log: &Log) {
        let total = log.total;
        let mut held_out = log.validation.iter().flat_map(|all| &all.losses).peekable();
        for step in 0..=log.steps.len() {
            let mut id = "baseline".to_owned();
            let mut losses = Vec::new();
            let mut data = json!({"step": step, "total_steps": total});
            if let Some((_, loss)) = log.steps[..step].last() {
                id = step.to_string();
                losses.push(format!("training loss={loss:.2}"));
                data["train_loss"] = json!(loss);
            }
            if let Some(loss) = held_out.next_if(|loss| loss.step == step) {
                losses.push(format!("validation loss={:.3}", loss.value));
                data["epoch"] = json!(loss.epoch);
                // At OpenAI, the first is that of a sample. Clients read either.
                data["valid_loss"] = json!(loss.value);
                data["full_valid_loss"] = json!(loss.value);
            }
            if !losses.is_empty() {
                let message = format!("Step {step}/{total}: {}", losses.join(", "));
                self.add(&id, time_of(log, step), &message, data)["type"] = "metrics".into();
            }
        }
        if let step @ 1.. = log.saved {
            let message = format!("Saved a checkpoint at step {step}");
            self.add(
                &format!("saved-{step}"),
                time_of(log, step),
                &message,
                json!({"step": step}),
            );
        }
    }

    fn add_warnings(&mut self, log: &Log, validation: &Validation) {
        let mut warn = |name: &str, step: usize, message: &str, mut data: Value| {
            data["step"] = step.into();
            let id = format!("{name}-{step}");
            self.add(&id, time_of(log, step), message, data)["level"] = "warn".into();
        };
        let Validation {
            shared, examples, ..
        } = *validation;
        if shared > 0 {
            let message = format!(
                "The training file also has {shared} of the {examples} validation examples, so the validation loss will look too good; remove those that are in both files"
            );
            warn("shared", 0, &message, json!({"shared_examples": shared}));
        }
        for (lowest, loss) in validation.rises(log.total) {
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

    fn add_hits(&mut self, id: &str, at: u64, screened: Option<&Screened>, place: &str) {
        if let Some(screened) = screened.filter(|found| !found.hits.is_empty()) {
            let hits: Vec<_> = screened.hits.iter().map(ToString::to_string).collect();
            let message = format!("The word list found {}{place}", hits.join(", "));
            self.add(id, at, &message, json!(screened));
        }
    }

    fn add(&mut self, id: &str, at: u64, message: &str, data: Value) -> &mut Value {
        let event = json!({
            "id": format!("{EVENT}{id}"), "object": "fine_tuning.job.event", "created_at": at,
            "level": "info", "message": message, "type": "message", "data": data,
        });
        self.0.push((position(id), event));
        &mut self.0.last_mut().expect("it was just added").1
    }
}

/// When the job had taken this many steps, in Unix seconds.
fn time_of(log: &Log, steps: usize) -> u64 {
    match steps.checked_sub(1).and_then(|last| log.steps.get(last)) {
        Some((at, _)) => *at,
        None => log.starts.first().map_or(0, |(_, at, _)| *at),
    }
}

/// Orders events by their ids, because that of a cursor may be gone: only the last checkpoint has one.
fn position(id: &str) -> Option<(usize, usize)> {
    if let Ok(step) = id.parse() {
        return Some((step, 0));
    }
    let (name, step) = id.split_once('-').unwrap_or((id, "0"));
    let rank = NAMES.iter().position(|known| *known == name)?;
    Some((step.parse().ok()?, 1 + rank))
}
