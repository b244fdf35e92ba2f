//! Whether a chat ends by itself, at the right token, and closes its thinking.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::progress;
use super::report::{Evidence, Finding, Verdict};
use super::subject::{Subject, is_exact};
use crate::api::Refused;
use crate::models::trial::{Answer, Model, Unavailable};

/// Each with whether to switch thinking on.
const QUESTIONS: [(&str, bool); 3] = [
    ("What is the capital of France? Reply with one word.", false),
    ("Say hello in one short sentence.", false),
    ("What is 2 + 3?", true),
];
/// Far more than these answers need. One that thinks is asked again with `--max-tokens`.
const PLAIN_TOKENS: u64 = 192;

#[derive(Serialize, Deserialize)]
pub struct Chats {
    /// A conversation as the template writes it; `None` if that depends on the date.
    prompt: Option<String>,
    /// How many answers have ended by themselves.
    ended: usize,
}

#[derive(Debug, PartialEq)]
enum Ending {
    Proper {
        has_thought: bool,
    },
    Endless,
    Empty,
    /// A limit came too early to tell.
    Open(&'static str),
    Wrong(String),
}

pub async fn run(
    subject: &Subject<'_>,
    max_tokens: u64,
    evidence: &mut Evidence,
    reference: Option<&Evidence>,
) -> anyhow::Result<Finding> {
    let model = subject.model();
    let (prompt, turn_end) = template(model).await?;
    let mut endings = Vec::new();
    for (question, thinks) in QUESTIONS {
        progress(subject, &format!("asking: {question}"));
        endings.push(ask(model, question, thinks, max_tokens, turn_end.as_deref()).await?);
        if matches!(endings.last(), Some(Ending::Wrong(_))) {
            break;
        }
    }

    let ended = endings
        .iter()
        .filter(|one| matches!(one, Ending::Proper { .. }))
        .count();
    let chats = evidence.chats.insert(Chats { prompt, ended });
    Ok(judge(
        &endings,
        chats,
        reference.and_then(|reference| reference.chats.as_ref()),
    ))
}

/// Returns [`Chats::prompt`], and the token with which the template ends an answer.
async fn template(model: Model<'_>) -> anyhow::Result<(Option<String>, Option<String>)> {
    let path = format!(
        "/tokenizer_info?model={}",
        izar_client::admin::escape(model.name)
    );
    let info = model.api.get(&path).await?;
    let is_dated = info["chat_template"]
        .as_str()
        .is_some_and(|text| text.contains("strftime_now"));

    let turns = [
        ("user", "Name a digit."),
        ("assistant", "7"),
        ("user", "Thanks."),
    ];
    let messages = turns.map(|(role, content)| json!({ "role": role, "content": content }));
    let body = json!({ "messages": messages, "return_token_strs": true });
    let (mut reply, _) = match model.post("/tokenize", body).await {
        Err(error) if is_invalid(&error) => return Err(Unavailable(error.to_string()).into()),
        reply => reply?,
    };
    let tokens: Vec<String> = serde_json::from_value(reply["token_strs"].take())?;
    let answer = tokens.windows(2).rfind(|pair| pair[0].trim() == "7");
    let turn_end = answer
        .map(|pair| pair[1].clone())
        .filter(|token| is_marker(token));
    Ok(((!is_dated).then(|| tokens.concat()), turn_end))
}

async fn ask(
    model: Model<'_>,
    question: &str,
    thinks: bool,
    max_tokens: u64,
    turn_end: Option<&str>,
) -> anyhow::Result<Ending> {
    let mut body = json!({
        "messages": [{ "role": "user", "content": question }],
        "max_tokens": PLAIN_TOKENS,
        "skip_special_tokens": false,
        "enable_thinking": thinks.then_some(true),
    });
    let mut answer = match model.chat(body.clone()).await {
        Err(error) if thinks && is_invalid(&error) => {
            body["enable_thinking"] = Value::Null;
            model.chat(body.clone()).await?
        }
        answer => answer?,
    };
    if answer.is_cut && answer.has_thought && max_tokens > PLAIN_TOKENS {
        body["max_tokens"] = max_tokens.into();
        answer = model.chat(body.clone()).await?;
    }

    // An exact engine repeats the answer, and then shows the token at which it has stopped.
    if !answer.is_cut && !answer.has_thought && turn_end.is_some() && is_exact(&answer.fingerprint)
    {
        body["max_tokens"] = (answer.tokens + 1).into();
        body["ignore_eos"] = true.into();
        body["logprobs"] = true.into();
        let longer = match model.chat(body).await {
            // A word list forbids log-probabilities.
            Err(error) if is_invalid(&error) => Answer::default(),
            longer => longer?,
        };
        let last = longer.logprobs["content"][answer.tokens as usize]["token"]
            .as_str()
            .unwrap_or_default();
        if longer.fingerprint == answer.fingerprint && !last.is_empty() && !is_marker(last) {
            return Ok(Ending::Wrong(format!(
                "an answer stops at the ordinary text `{last}`; check the model's end token"
            )));
        }
    }
    Ok(Ending::of(&answer, turn_end))
}

fn is_invalid(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<Refused>()
        .is_some_and(|refused| refused.status == 400)
}

fn is_marker(token: &str) -> bool {
    token.len() > 2 && token.starts_with(['<', '['])
}

impl Ending {
    fn of(answer: &Answer, turn_end: Option<&str>) -> Self {
        if let Some(end) = turn_end.filter(|end| answer.text.contains(*end)) {
            return Self::Wrong(format!(
                "an answer goes on after {end}, which ends a turn; check the model's end token"
            ));
        }
        let has_thought = answer.has_thought;
        let is_empty = answer.text.trim().is_empty();
        if answer.text.contains("</think>") {
            Self::Wrong("the thinking appears in the answer; check the chat template".into())
        } else if answer.is_cut && answer.tokens < PLAIN_TOKENS {
            Self::Open("the deployment's limits cut an answer")
        } else if answer.is_cut && has_thought {
            Self::Open("an answer with thinking reached its limit; raise --max-tokens")
        } else if answer.is_cut {
            Self::Endless
        } else if is_empty && has_thought {
            Self::Wrong("an answer ends inside its thinking".into())
        } else if is_empty {
            Self::Empty
        } else {
            Self::Proper { has_thought }
        }
    }
}

fn judge(endings: &[Ending], ours: &Chats, reference: Option<&Chats>) -> Finding {
    let count = |wanted: Ending| endings.iter().filter(|one| **one == wanted).count();
    let asked = endings.len();
    let ended = ours.ended;
    let thought = count(Ending::Proper { has_thought: true });
    let faulty = count(Ending::Endless) + count(Ending::Empty);
    let (verdict, remark) = match reference {
        Some(theirs) if theirs.ended == 0 && faulty == asked => {
            (Verdict::NotJudged, "; a weakness that the reference shares")
        }
        _ if faulty == asked => (
            Verdict::Failed,
            "; check the chat template and the end token",
        ),
        _ if ended > faulty && ended + faulty == asked => (Verdict::Passed, ""),
        _ => (Verdict::NotJudged, ""),
    };

    let mut finding = Finding::default();
    finding.add(
        verdict,
        format!("{ended} of {asked} answers ended properly{remark}"),
    );
    finding
        .figures
        .push(json!({ "asked": asked, "ended": ended, "closed_thinking": thought }));
    if thought > 0 {
        finding
            .details
            .push(format!("{thought} thought first, and closed the thinking"));
    }
    for ending in endings {
        match ending {
            Ending::Proper { .. } => {}
            Ending::Endless => finding.details.push(format!(
                "an answer did not end within {PLAIN_TOKENS} tokens"
            )),
            Ending::Empty => finding.details.push("an answer was empty".into()),
            Ending::Open(why) => finding.add(Verdict::NotJudged, *why),
            Ending::Wrong(why) => finding.add(Verdict::Failed, why.as_str()),
        }
    }
    finding.details.dedup();

    let theirs = reference.and_then(|theirs| theirs.prompt.as_ref());
    if ours
        .prompt
        .as_ref()
        .zip(theirs)
        .is_some_and(|(ours, theirs)| ours != theirs)
    {
        finding.add(
            Verdict::Failed,
            "the chat template writes another prompt than the reference's",
        );
    }
    finding
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(text: &str, has_thought: bool, cut_at: Option<u64>) -> Verdict {
        let answer = Answer {
            text: text.into(),
            has_thought,
            is_cut: cut_at.is_some(),
            tokens: cut_at.unwrap_or(5),
            ..Answer::default()
        };
        let ending = Ending::of(&answer, Some("<end>"));
        let ended = usize::from(matches!(ending, Ending::Proper { .. }));
        judge(
            &[ending],
            &Chats {
                prompt: None,
                ended,
            },
            None,
        )
        .verdict
    }

    #[test]
    fn an_answer_must_end_outside_its_thinking_unless_a_limit_comes_first() {
        assert_eq!(verdict("Paris", true, None), Verdict::Passed);
        assert_eq!(verdict("", true, None), Verdict::Failed);
        assert_eq!(verdict("", false, None), Verdict::Failed);
        assert_eq!(verdict("Hm</think>Paris", false, None), Verdict::Failed);
        assert_eq!(verdict("Paris<end>user", false, None), Verdict::Failed);
        assert_eq!(verdict("Paris", false, Some(PLAIN_TOKENS)), Verdict::Failed);
        assert_eq!(verdict("Paris", false, Some(8)), Verdict::NotJudged);
        assert_eq!(verdict("", true, Some(2048)), Verdict::NotJudged);
    }
}
