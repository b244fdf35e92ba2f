//! Turns that the gateway begins for a caller: to embed a query or passages, or to transcribe a piece of
//! a recording. They wait, count and are recorded like the caller's own requests.

use std::net::Ipv4Addr;
use std::time::Duration;

use izar_common::chat::Class;
use izar_common::clock::wall_ms;
use izar_common::id::TurnId;
use tokio::time::Instant;

use super::admit::inputs::{self, Cut, Inputs};
use super::auth::Caller;
use super::dialect::{EventIds, Prompt};
use super::error::Error;
use super::evidence::Asked;
use super::front::Arrival;
use super::models::Wanted;
use super::urgency::Urgency;
use super::{Gateway, answer, label};

/// The arrival of another turn for the same request.
pub fn again(arrival: &Arrival) -> Arrival {
    Arrival {
        turn: TurnId::random(wall_ms()),
        at: Instant::now(),
        ..*arrival
    }
}

/// The arrival of a turn that no client waits for. `route` is where its work was ordered.
pub fn unattended(route: &str) -> Arrival {
    Arrival {
        turn: TurnId::random(wall_ms()),
        at: Instant::now(),
        address: Ipv4Addr::UNSPECIFIED.into(),
        label: label(route),
        urgency: Urgency {
            class: Class::Batch,
            deadline: None,
        },
        event_ids: EventIds::default(),
        may_reuse: false,
    }
}

/// Returns the vector of each text. A text that is too long is cut.
pub async fn embed(
    gateway: &Gateway,
    caller: &Caller,
    arrival: &Arrival,
    model: &str,
    texts: Vec<String>,
) -> Result<Vec<Vec<f32>>, Error> {
    // A copy in the audit trail would outlive the document.
    let asked = Asked {
        text: None,
        ..Asked::new(gateway, caller, &texts.concat().into())
    };
    let inputs = Inputs {
        model: model.to_owned(),
        wanted: Wanted::Embeddings,
        shares: Default::default(),
        texts: texts.into_iter().map(Prompt::Text).collect(),
        field: |_| "query".to_owned(),
        cut: Some(Cut::Context),
        dimensions: None,
    };
    let admitted = inputs::admit(gateway, again(arrival), caller.clone(), inputs, asked).await?;
    Ok(answer::whole(gateway, admitted)
        .await?
        .choices
        .remove(0)
        .vectors)
}

/// Repeats a turn for up to `patience`, as a client would. Long work should not fail because one of its
/// many turns meets a rate limit.
pub async fn persist<T, F: Future<Output = Result<T, Error>>>(
    patience: Duration,
    attempt: impl Fn() -> F,
) -> Result<T, Error> {
    let began = Instant::now();
    loop {
        match attempt().await {
            Err(error) if error.row().repeatable && began.elapsed() < patience => {
                pause(&error).await
            }
            result => return result,
        }
    }
}

/// Waits as long as an error advises.
pub async fn pause(error: &Error) {
    let seconds = error.row().retry_after_s.unwrap_or(1);
    tokio::time::sleep(Duration::from_secs(seconds.into())).await;
}
