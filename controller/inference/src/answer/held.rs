//! Holds an answer back until the project's guard has judged all of it.
//!
//! The pump writes to a stand-in for the client, so it makes no difference where the answer comes from. Only
//! what the guard lets pass reaches the real client, the stored conversation and a finished turn's record.

use std::pin::pin;

use izar_cluster::agents::JobStream;
use izar_common::chat::{Finish, ToolCall};
use izar_common::id::TurnId;
use izar_state::filter::{self, Hit, Side};
use izar_state::turns::{Course, Outcome};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

use super::client::Client;
use super::outcome::{Ended, Totals};
use super::pump::pump;
use super::wait::{KEEP_ALIVE, Supply};
use crate::Inference;
use crate::admit::{Admitted, Claim};
use crate::contexts::Pieces;
use crate::error::Error;
use crate::evidence::Answered;
use crate::generation::Shown;
use crate::guards::{CATEGORY, Content, Guarding, Verdict};
use crate::output::{Call, Choice, Ending, call_id};
use crate::running::Listed;

/// Like [`pump`], for a request with an [answer guard](Admitted::answer_guard).
pub async fn hold(
    inference: &Inference,
    request: &mut Admitted,
    listed: &Listed,
    jobs: Vec<JobStream>,
    supply: Supply,
    client: &mut Client,
) -> (Ended, Totals) {
    let (sender, presence) = oneshot::channel();
    let mut stand_in = Client::whole(sender, request.work.choices);
    let (mut ended, mut totals) = {
        let mut pumping = pin!(pump(
            inference,
            request,
            listed,
            jobs,
            supply,
            &mut stand_in
        ));
        tokio::select! {
            done = &mut pumping => done,
            () = keep_alive(request, client) => {
                // The pump then sees that its client has left.
                drop(presence);
                return (Ended::Gone, pumping.await.1);
            }
        }
    };
    let (
        Ended::Finished {
            choice: last,
            ending,
            numerics,
            pieces,
            ..
        },
        Client::Whole { mut choices, .. },
    ) = (&mut ended, stand_in)
    else {
        return (ended, totals);
    };
    choices[*last as usize].ending = ending.clone();

    if let Err(ended) =
        wait_for_verdict(inference, request, client, &mut choices, &mut totals).await
    {
        return (ended, totals);
    }
    *pieces = rewrite_record(inference, request, &choices, &mut totals);
    if let Err(error) = check_same(inference, request, Some(&totals.course)) {
        return (error.into(), totals);
    }
    *ending = choices[*last as usize].ending.clone();
    client.computed_by(*numerics);
    for (number, choice) in (0..).zip(choices) {
        let mut shown = Shown::default();
        for piece in choice.pieces() {
            shown.push_part(piece.kind, piece.text.to_owned(), []);
        }
        if client.text(number, &shown, Instant::now()).is_err()
            || (number != *last && client.ended(number, choice.ending).is_err())
        {
            return (Ended::Gone, totals);
        }
    }
    (ended, totals)
}

/// Refuses to repeat or resume a finished answer that a guard has made different, then or now. `now` is
/// `None` if no guard checks the answer this time.
pub fn check_same(
    inference: &Inference,
    request: &Admitted,
    now: Option<&Course>,
) -> Result<(), Error> {
    let first = request
        .claim
        .turn()
        .and_then(|turn| inference.turns.find(turn));
    let Some((_, Outcome::Finished { course: then, .. })) = first.and_then(|turn| turn.closed)
    else {
        return Ok(());
    };
    let alters =
        |hit: &Hit| hit.category.starts_with(CATEGORY) && hit.verdict != filter::Verdict::Flag;
    let is_altered = |course: &Course| course.hits.iter().any(alters);
    let differs = now.is_none_or(|now| now.answers != then.answers);
    if !differs || !(is_altered(&then) || now.is_some_and(is_altered)) {
        return Ok(());
    }
    Err(match request.claim {
        Claim::Resume(_) => Error::UnknownStream,
        _ => Error::AnswerLost {
            reason: "the verdict of the project's guard has changed".to_owned(),
        },
    })
}

/// Sends keep-alives until the client has left. The first comes late, so that most failures still get their
/// status. Cancellation-safe.
async fn keep_alive(request: &Admitted, client: &mut Client) {
    let mut beat = request.ctx.at + KEEP_ALIVE;
    loop {
        tokio::select! {
            () = client.gone() => return,
            () = sleep_until(beat) => {
                let now = Instant::now();
                let next = if request.may_pass_on() { None } else { client.beat(now) };
                beat = next.unwrap_or(now + KEEP_ALIVE);
            }
        }
    }
}

/// Meanwhile the request holds no place that another project could use.
async fn wait_for_verdict(
    inference: &Inference,
    request: &mut Admitted,
    client: &mut Client,
    choices: &mut [Choice],
    totals: &mut Totals,
) -> Result<(), Ended> {
    if let Some(pass) = request.held.pass.take() {
        pass.finish(Some(totals.usage));
    }
    request.held.place = None;
    let guarding = request
        .answer_guard()
        .expect("only guarded answers are held");
    let verdict = tokio::select! {
        verdict = judge(guarding, request.ctx.turn, choices) => verdict.map_err(Ended::Failed),
        () = keep_alive(request, client) => Err(Ended::Gone),
        () = inference.kill.cancelled() => Err(Error::Stopping.into()),
    };
    let hit = verdict.map(|verdict| guarding.hit(&verdict));
    // An answer that is complete is not given up for want of a place.
    request.held.place = inference.running_total.clone().try_acquire_owned().ok();
    totals.course.hits.extend(hit?);
    Ok(())
}

/// Checks and changes all choices at once. A block leaves them empty.
async fn judge(
    guarding: &Guarding,
    turn: TurnId,
    choices: &mut [Choice],
) -> Result<Verdict, Error> {
    let mut calls: Vec<Vec<ToolCall>> = Vec::new();
    for (number, choice) in (0..).zip(&mut *choices) {
        let with_id = |(index, Call { name, arguments })| ToolCall {
            id: call_id(turn, number, index),
            name,
            arguments,
        };
        calls.push((0..).zip(choice.calls.drain(..)).map(with_id).collect());
    }
    let mut content = Content::default();
    for (choice, calls) in choices.iter_mut().zip(&mut calls) {
        content.add([&mut choice.reasoning, &mut choice.text], calls);
    }
    let verdict = guarding.check(Side::Output, None, &mut content).await?;

    for (choice, calls) in choices.iter_mut().zip(calls) {
        if let Verdict::Blocked { .. } = verdict {
            let ending = Ending {
                filtered: true,
                ..Finish::Stop.into()
            };
            *choice = Choice {
                ending,
                ..Choice::default()
            };
        } else {
            let bare = |ToolCall {
                            name, arguments, ..
                        }| Call { name, arguments };
            choice.calls = calls.into_iter().map(bare).collect();
        }
    }
    Ok(verdict)
}

/// Gives the record the digests and texts of what the client gets. Returns what a conversation stores.
fn rewrite_record(
    inference: &Inference,
    request: &Admitted,
    choices: &[Choice],
    totals: &mut Totals,
) -> Pieces {
    let (mut pieces, mut texts) = (Pieces::default(), Vec::new());
    totals.course.answers.clear();
    for choice in choices {
        let mut answered = Answered::new(&request.caller);
        for piece in choice.pieces() {
            answered.push(piece);
            if let Some(pending) = &request.record.pending {
                pending.collect(&mut pieces, piece);
            }
        }
        totals
            .course
            .answers
            .push(answered.digest(inference, &request.caller));
        texts.extend(answered.text());
    }
    totals.text = (!texts.is_empty()).then(|| serde_json::Value::from(texts).to_string());
    pieces
}
