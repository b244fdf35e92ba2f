//! Checks that a chat answer ends by itself, at the right token, and closes its thinking.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::deployment::{DeploymentUnderTest, is_deterministic};
use super::print_progress;
use super::report::{ModelCheckMeasurements, ModelCheckPartResult, ModelCheckVerdict};
use crate::api::ApiErrorResponse;
use crate::models::evaluation::{EvaluationUnavailableError, ModelAnswer, ModelEvaluationClient};

/// Each question, and whether to switch thinking on for it.
const MODEL_CHECK_CHAT_QUESTIONS: [(&str, bool); 3] = [
    ("What is the capital of France? Reply with one word.", false),
    ("Say hello in one short sentence.", false),
    ("What is 2 + 3?", true),
];
/// Far more than these answers need. An answer that is cut while it thinks is requested again with `--max-tokens`.
const MAX_PLAIN_ANSWER_TOKENS: u64 = 192;

#[derive(Serialize, Deserialize)]
pub struct ChatCheckMeasurements {
    /// A conversation as the template writes it; `None` if that depends on the date.
    prompt: Option<String>,
    /// How many answers have ended by themselves.
    ended: usize,
}

/// What a short conversation shows about a chat template.
struct ChatTemplateFindings {
    /// See [`ChatCheckMeasurements::prompt`].
    prompt: Option<String>,
    /// The token with which the template ends an answer.
    end_token: Option<String>,
}

#[derive(Debug, PartialEq)]
enum ChatCheckEndingVerdict {
    Proper {
        has_thought: bool,
    },
    Endless,
    Empty,
    /// A token limit cut the answer too early to judge its ending.
    Inconclusive(&'static str),
    Wrong(String),
}

pub async fn run(
    deployment: &DeploymentUnderTest<'_>,
    max_tokens: u64,
    measurements: &mut ModelCheckMeasurements,
    reference: Option<&ModelCheckMeasurements>,
) -> anyhow::Result<ModelCheckPartResult> {
    let model = deployment.model();
    let ChatTemplateFindings { prompt, end_token } = inspect_template(model).await?;
    let mut endings = Vec::new();
    for (question, enable_thinking) in MODEL_CHECK_CHAT_QUESTIONS {
        print_progress(deployment, &format!("asking: {question}"));
        endings.push(
            ask_question(
                model,
                question,
                enable_thinking,
                max_tokens,
                end_token.as_deref(),
            )
            .await?,
        );
        if matches!(endings.last(), Some(ChatCheckEndingVerdict::Wrong(_))) {
            break;
        }
    }

    let ended = endings
        .iter()
        .filter(|ending| matches!(ending, ChatCheckEndingVerdict::Proper { .. }))
        .count();
    let chats = measurements
        .chats
        .insert(ChatCheckMeasurements { prompt, ended });
    Ok(evaluate(
        &endings,
        chats,
        reference.and_then(|reference| reference.chats.as_ref()),
    ))
}

/// Has the chat template write a short conversation.
async fn inspect_template(
    model: ModelEvaluationClient<'_>,
) -> anyhow::Result<ChatTemplateFindings> {
    let path = format!(
        "/tokenizer_info?model={}",
        izar_client::admin::percent_encode(model.name)
    );
    let tokenizer_info = model.api.get(&path).await?;
    let depends_on_date = tokenizer_info["chat_template"]
        .as_str()
        .is_some_and(|text| text.contains("strftime_now"));

    let conversation = [
        ("user", "Name a digit."),
        ("assistant", "7"),
        ("user", "Thanks."),
    ];
    let messages = conversation.map(|(role, content)| json!({ "role": role, "content": content }));
    let body = json!({ "messages": messages, "return_token_strs": true });
    let (mut response, _) = match model.post("/tokenize", body).await {
        Err(error) if is_bad_request(&error) => {
            return Err(EvaluationUnavailableError(error.to_string()).into());
        }
        response => response?,
    };
    let tokens: Vec<String> = serde_json::from_value(response["token_strs"].take())?;
    let answer_and_next = tokens.windows(2).rfind(|pair| pair[0].trim() == "7");
    let end_token = answer_and_next
        .map(|pair| pair[1].clone())
        .filter(|token| is_special_token(token));
    Ok(ChatTemplateFindings {
        prompt: (!depends_on_date).then(|| tokens.concat()),
        end_token,
    })
}

async fn ask_question(
    model: ModelEvaluationClient<'_>,
    question: &str,
    enable_thinking: bool,
    max_tokens: u64,
    end_token: Option<&str>,
) -> anyhow::Result<ChatCheckEndingVerdict> {
    let mut body = json!({
        "messages": [{ "role": "user", "content": question }],
        "max_tokens": MAX_PLAIN_ANSWER_TOKENS,
        "skip_special_tokens": false,
        "enable_thinking": enable_thinking.then_some(true),
    });
    let mut answer = match model.chat(body.clone()).await {
        Err(error) if enable_thinking && is_bad_request(&error) => {
            body["enable_thinking"] = Value::Null;
            model.chat(body.clone()).await?
        }
        answer => answer?,
    };
    if answer.is_truncated && answer.has_reasoning && max_tokens > MAX_PLAIN_ANSWER_TOKENS {
        body["max_tokens"] = max_tokens.into();
        answer = model.chat(body.clone()).await?;
    }

    // A deterministic engine repeats the answer, and with `ignore_eos` it shows the token at which it stopped.
    if !answer.is_truncated
        && !answer.has_reasoning
        && end_token.is_some()
        && is_deterministic(&answer.fingerprint)
    {
        body["max_tokens"] = (answer.completion_tokens + 1).into();
        body["ignore_eos"] = true.into();
        body["logprobs"] = true.into();
        let longer = match model.chat(body).await {
            // A word list forbids log-probabilities.
            Err(error) if is_bad_request(&error) => ModelAnswer::default(),
            longer => longer?,
        };
        let stop_token = longer.logprobs["content"][answer.completion_tokens as usize]["token"]
            .as_str()
            .unwrap_or_default();
        if longer.fingerprint == answer.fingerprint
            && !stop_token.is_empty()
            && !is_special_token(stop_token)
        {
            return Ok(ChatCheckEndingVerdict::Wrong(format!(
                "an answer stops at the ordinary text `{stop_token}`; check the model's end token"
            )));
        }
    }
    Ok(ChatCheckEndingVerdict::classify(&answer, end_token))
}

fn is_bad_request(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<ApiErrorResponse>()
        .is_some_and(|refused| refused.status == 400)
}

fn is_special_token(token: &str) -> bool {
    token.len() > 2 && token.starts_with(['<', '['])
}

impl ChatCheckEndingVerdict {
    fn classify(answer: &ModelAnswer, end_token: Option<&str>) -> Self {
        if let Some(end) = end_token.filter(|end| answer.text.contains(*end)) {
            return Self::Wrong(format!(
                "an answer goes on after {end}, which ends a turn; check the model's end token"
            ));
        }
        let has_thought = answer.has_reasoning;
        let is_empty = answer.text.trim().is_empty();
        if answer.text.contains("</think>") {
            Self::Wrong("the thinking appears in the answer; check the chat template".into())
        } else if answer.is_truncated && answer.completion_tokens < MAX_PLAIN_ANSWER_TOKENS {
            Self::Inconclusive("the deployment's limits cut an answer")
        } else if answer.is_truncated && has_thought {
            Self::Inconclusive("an answer with thinking reached its limit; raise --max-tokens")
        } else if answer.is_truncated {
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

fn evaluate(
    endings: &[ChatCheckEndingVerdict],
    ours: &ChatCheckMeasurements,
    reference: Option<&ChatCheckMeasurements>,
) -> ModelCheckPartResult {
    let count = |expected: ChatCheckEndingVerdict| {
        endings.iter().filter(|ending| **ending == expected).count()
    };
    let question_count = endings.len();
    let ended = ours.ended;
    let thinking_count = count(ChatCheckEndingVerdict::Proper { has_thought: true });
    let faulty_count =
        count(ChatCheckEndingVerdict::Endless) + count(ChatCheckEndingVerdict::Empty);
    let (verdict, remark) = match reference {
        Some(theirs) if theirs.ended == 0 && faulty_count == question_count => (
            ModelCheckVerdict::NotJudged,
            "; a weakness that the reference shares",
        ),
        _ if faulty_count == question_count => (
            ModelCheckVerdict::Failed,
            "; check the chat template and the end token",
        ),
        _ if ended > faulty_count && ended + faulty_count == question_count => {
            (ModelCheckVerdict::Passed, "")
        }
        _ => (ModelCheckVerdict::NotJudged, ""),
    };

    let mut part_result = ModelCheckPartResult::default();
    part_result.add(
        verdict,
        format!("{ended} of {question_count} answers ended properly{remark}"),
    );
    part_result.figures.push(
        json!({ "asked": question_count, "ended": ended, "closed_thinking": thinking_count }),
    );
    if thinking_count > 0 {
        part_result.details.push(format!(
            "{thinking_count} thought first, and closed the thinking"
        ));
    }
    for ending in endings {
        match ending {
            ChatCheckEndingVerdict::Proper { .. } => {}
            ChatCheckEndingVerdict::Endless => part_result.details.push(format!(
                "an answer did not end within {MAX_PLAIN_ANSWER_TOKENS} tokens"
            )),
            ChatCheckEndingVerdict::Empty => part_result.details.push("an answer was empty".into()),
            ChatCheckEndingVerdict::Inconclusive(why) => {
                part_result.add(ModelCheckVerdict::NotJudged, *why)
            }
            ChatCheckEndingVerdict::Wrong(why) => {
                part_result.add(ModelCheckVerdict::Failed, why.as_str())
            }
        }
    }
    part_result.details.dedup();

    let theirs = reference.and_then(|theirs| theirs.prompt.as_ref());
    if ours
        .prompt
        .as_ref()
        .zip(theirs)
        .is_some_and(|(ours, theirs)| ours != theirs)
    {
        part_result.add(
            ModelCheckVerdict::Failed,
            "the chat template writes another prompt than the reference's",
        );
    }
    part_result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(text: &str, has_reasoning: bool, cut_at: Option<u64>) -> ModelCheckVerdict {
        let answer = ModelAnswer {
            text: text.into(),
            has_reasoning,
            is_truncated: cut_at.is_some(),
            completion_tokens: cut_at.unwrap_or(5),
            ..ModelAnswer::default()
        };
        let ending = ChatCheckEndingVerdict::classify(&answer, Some("<end>"));
        let ended = usize::from(matches!(ending, ChatCheckEndingVerdict::Proper { .. }));
        evaluate(
            &[ending],
            &ChatCheckMeasurements {
                prompt: None,
                ended,
            },
            None,
        )
        .verdict
    }

    #[test]
    fn an_answer_must_end_outside_its_thinking_unless_a_limit_comes_first() {
        assert_eq!(verdict("Paris", true, None), ModelCheckVerdict::Passed);
        assert_eq!(verdict("", true, None), ModelCheckVerdict::Failed);
        assert_eq!(verdict("", false, None), ModelCheckVerdict::Failed);
        assert_eq!(
            verdict("Hm</think>Paris", false, None),
            ModelCheckVerdict::Failed
        );
        assert_eq!(
            verdict("Paris<end>user", false, None),
            ModelCheckVerdict::Failed
        );
        assert_eq!(
            verdict("Paris", false, Some(MAX_PLAIN_ANSWER_TOKENS)),
            ModelCheckVerdict::Failed
        );
        assert_eq!(
            verdict("Paris", false, Some(8)),
            ModelCheckVerdict::NotJudged
        );
        assert_eq!(verdict("", true, Some(2048)), ModelCheckVerdict::NotJudged);
    }
}
