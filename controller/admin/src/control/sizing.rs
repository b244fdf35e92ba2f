//! Fits a language model to the cluster: completes the options of a deployment, says what that costs,
//! and answers `izar models plan`. The choices themselves are in `izar_scheduler::sizing`.

use std::borrow::Cow;
use std::time::Duration;

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State as Extract};
use izar_common::engines::EngineKind;
use izar_common::wire::agent::{Device, EngineOptions, Quant};
use izar_scheduler::cards;
use izar_scheduler::fleet::{AgentView, Fleet, Unsized};
use izar_scheduler::planner::{self, Beside};
use izar_scheduler::sizing::hardware::Hardware;
use izar_scheduler::sizing::report::{Given, Report};
use izar_scheduler::sizing::{self, Choice, Open};
use izar_sizing::Footprint;
use izar_state::{Config, Deployment, Model};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::error::Error;
use super::listings::query;
use super::models::find_model;
use super::{Control, Shared};

/// How long a deployment waits for its model's headers, and for agents that have just connected.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(8);
const SURVEY_POLL: Duration = Duration::from_millis(50);

/// The largest cache that a CPU gets by default while no agent's memory is known.
const BLIND_CACHE_BYTES: u64 = 2 << 30;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Question {
    gpus: Option<String>,
    quant: Option<Quant>,
    max_context: Option<u32>,
    max_batch: Option<u32>,
}

/// A deployment that is being fitted.
struct Fitting<'a> {
    config: &'a Config,
    fleet: &'a Fleet,
    deployment: &'a Deployment,
    footprint: &'a Footprint,
}

/// `GET /v1/hardware`.
pub async fn hardware(Extract(control): Shared) -> Json<Value> {
    Json(json!({ "servers": Hardware::of(&control.parts.agents.fleet()) }))
}

/// `GET /v1/models/{name}/plan`.
pub async fn plan(
    Extract(control): Shared,
    Path(name): Path<String>,
    asked: Result<Query<Question>, QueryRejection>,
) -> Result<Json<Report>, Error> {
    let Question {
        gpus,
        quant,
        max_context,
        max_batch,
    } = query(asked)?;
    let config = control.config(true).await?;
    let model = find_model(&name, &config)?;
    let kind = model.manifest.engine();
    if kind != EngineKind::Decoder {
        let models = kind.capabilities().models;
        return Err(Error::Invalid(format!(
            "only language models need a plan; {models} take about the size of their files"
        )));
    }
    let agents = &control.parts.agents;
    let footprint = agents
        .footprint(model)
        .await
        .map_err(|why| Error::Conflict(why.to_string()))?;
    let hardware = match gpus {
        Some(gpus) => vec![
            gpus.parse()
                .map_err(|why| Error::Invalid(format!("gpus: {why}")))?,
        ],
        None => Hardware::of(&agents.fleet()),
    };
    let given = Given {
        quant,
        max_context,
        max_batch,
    };
    Report::new(&footprint, hardware, given)
        .map(Json)
        .map_err(Error::Invalid)
}

impl Control {
    /// The fleet, once it knows what a deployment of this model depends on.
    pub(super) async fn survey(&self, model: &Model, draft: Option<&Model>) -> Fleet {
        let agents = &self.parts.agents;
        let is_new = |view: &AgentView| view.connected && cards::is_unchecked(view);
        let learn = async {
            // The fleet keeps the result.
            for model in std::iter::once(model).chain(draft) {
                let _ = agents.footprint(model).await;
            }
            while agents.fleet().agents.values().any(is_new) {
                sleep(SURVEY_POLL).await;
            }
        };
        if model.manifest.engine() == EngineKind::Decoder {
            let _ = timeout(SURVEY_TIMEOUT, learn).await;
        }
        agents.fleet()
    }
}

/// Chooses the open options of a language model's deployment. Returns them, and what its operator
/// should know. If nothing fits, that is an error only with `must_fit`: servers may join later.
pub(super) fn complete(
    config: &Config,
    fleet: &Fleet,
    deployment: &Deployment,
    open: Open,
    must_fit: bool,
) -> Result<(EngineOptions, Vec<String>), Error> {
    let failed = |engine, why: String| match must_fit {
        true => Err(Error::Conflict(format!("split: {why}"))),
        false => Ok((engine, vec![why])),
    };
    let mut engine = deployment.engine.clone();
    let footprint = match fleet
        .footprints
        .get(&deployment.revision)
        .unwrap_or(&Err(Unsized::Unread))
    {
        Ok(footprint) => &fleet
            .footprint_with(&deployment.revision, &engine)
            .unwrap_or(Cow::Borrowed(footprint)),
        Err(why) => {
            return failed(
                engine,
                format!(
                    "memory and context were not checked, because {why}; see izar models plan later"
                ),
            );
        }
    };
    if engine.split > footprint.max_split() {
        let heads = footprint.max_split();
        return failed(
            engine,
            format!(
                "its workers will not start, because the model has only {heads} heads; use a smaller --split"
            ),
        );
    }
    let fitting = Fitting {
        config,
        fleet,
        deployment,
        footprint,
    };
    let choice = fitting
        .choose(open, Beside::OtherDeployments)
        .or_else(|| fitting.choose(open, Beside::Nothing));
    if let Some(choice) = choice {
        let notes = fitting
            .rounding(&choice)
            .into_iter()
            .chain(context_note(footprint, &choice));
        return Ok((choice.engine.clone(), notes.collect()));
    }

    let single = EngineOptions {
        split: 1,
        ..engine.clone()
    };
    if !fitting.room(&single, Beside::Nothing).is_empty() {
        return failed(engine, fitting.advice());
    }
    if must_fit {
        let why = planner::unmet(config, fleet, deployment)
            .unwrap_or("no agent states its memory".into());
        return failed(
            engine,
            format!(
                "auto needs a connected server with usable GPUs ({why}); start one, or give a number"
            ),
        );
    }
    if open.cache && engine.device == Device::Cpu {
        engine.cache_bytes = sizing::host_cache(footprint, &engine, BLIND_CACHE_BYTES);
    }
    let choice = Choice {
        cache_bytes: engine.cache_budget(),
        engine,
    };
    let note = context_note(footprint, &choice).filter(|_| choice.cache_bytes > 0);
    Ok((choice.engine, Vec::from_iter(note)))
}

impl Fitting<'_> {
    fn room(&self, engine: &EngineOptions, beside: Beside) -> Vec<u64> {
        let deployment = Deployment {
            engine: engine.clone(),
            ..self.deployment.clone()
        };
        planner::room(self.config, self.fleet, &deployment, beside)
    }

    fn choose(&self, open: Open, beside: Beside) -> Option<Choice> {
        sizing::choose(self.footprint, &self.deployment.engine, open, |engine| {
            self.room(engine, beside)
        })
    }

    /// Says so if a choice has less precision than the deployment would have had.
    fn rounding(&self, choice: &Choice) -> Option<String> {
        let best = self.deployment.engine.quant;
        let rounded = match choice.engine.quant {
            quant if quant == best => return None,
            Quant::Int4 => "4 bits (int4), which makes answers noticeably worse".to_owned(),
            quant => quant.to_string(),
        };
        Some(format!(
            "nothing better fits the free memory, so the weights are rounded to {rounded}; see izar models plan for what {best} needs"
        ))
    }

    /// Says that the model fits no server, and what would.
    fn advice(&self) -> String {
        let engine = &self.deployment.engine;
        let whole = EngineOptions {
            split: 1,
            ..engine.clone()
        };
        let mib = sizing::least_bytes(self.footprint, &whole) >> 20;
        let open = Open {
            quant: true,
            split: true,
            cache: false,
        };
        let instead = match self.choose(open, Beside::Nothing) {
            Some(Choice { engine, .. }) => format!(
                "it would with --quant {} --split {}",
                engine.quant, engine.split
            ),
            None if engine.max_context > 0 || engine.cache_bytes > 0 => {
                "lower --max-context or --cache-mib, or see izar models plan".to_owned()
            }
            None => {
                "nor does it in 4 bits; see izar models plan --gpus for larger servers".to_owned()
            }
        };
        format!(
            "the model needs at least {mib} MiB in {}, and does not fit any connected server; {instead}",
            engine.quant
        )
    }
}

/// Says what context remains, if the cache does not hold a full one.
fn context_note(
    footprint: &Footprint,
    Choice {
        engine,
        cache_bytes,
    }: &Choice,
) -> Option<String> {
    let cache = footprint.cache(engine);
    let tokens = cache.tokens(*cache_bytes);
    let context = footprint.context(engine);
    let remedy = match engine.cache_budget() {
        0 => "more GPUs (--split)".to_owned(),
        _ => format!("--cache-mib {}", cache.bytes_for(context).div_ceil(1 << 20)),
    };
    (tokens < context).then(|| match engine.max_context {
        0 => format!("the cache leaves a context of about {tokens} of the model's {context} tokens; all of them need {remedy}"),
        _ => format!("its workers will not start, because the cache holds {tokens} tokens; a context of {context} needs {remedy}"),
    })
}
