//! What `/openapi.json` says of OpenAI's routes. The fields themselves come from the types that read
//! them; here are their meanings and ranges.

use axum::body::Body;
use axum::http::Response;
use izar_inference::error::Error;
use izar_inference::input::MAX_STOP_STRINGS;
use serde_json::json;

use super::thinking::REASONING_EFFORTS;
use super::{
    OpenAiChatDialect, OpenAiCompletionsDialect, ResponsesDialect, embeddings, error, rerank,
    score, tokens,
};
use crate::openapi::{
    FieldDoc, NO_UPPER_LIMIT, OpenApiFieldConstraint, RouteDoc, RouteErrorSet,
    TRUNCATION_FIELD_DOC, field_doc, sample_usage_lines,
};

mod objects;

/// The fields that chats and completions share.
const COMMON_FIELD_DOCS: &[FieldDoc] = &[
    field_doc("model", "The name of a model, as `/v1/models` lists it.")
        .constrained(&[OpenApiFieldConstraint::StringLength(1, NO_UPPER_LIMIT)])
        .required(),
    field_doc(
        "temperature",
        "How random the answer is. 0 always takes the likeliest token.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(0.0, 2.0)]),
    field_doc(
        "top_p",
        "Only the likeliest tokens that together have this probability are drawn from.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(0.0, 1.0)]),
    field_doc(
        "top_k",
        "Only this many of the likeliest tokens are drawn from; -1 and 0 mean all.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(-1.0, u32::MAX as f64)]),
    field_doc(
        "min_p",
        "Only tokens that are at least this likely, compared with the likeliest, are drawn.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(0.0, 1.0)]),
    field_doc(
        "repetition_penalty",
        "Above 1, tokens that the text already has become less likely.",
    )
    .constrained(&[OpenApiFieldConstraint::RangeAbove(0.0, 2.0)]),
    field_doc(
        "frequency_penalty",
        "Above 0, tokens become less likely each time they occur in the answer.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(-2.0, 2.0)]),
    field_doc(
        "presence_penalty",
        "Above 0, tokens become less likely once they occur in the answer.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(-2.0, 2.0)]),
    field_doc(
        "logit_bias",
        "Makes tokens more or less likely: token ids with a number from -100 to 100.",
    ),
    field_doc("logit_bias.*", "").constrained(&[OpenApiFieldConstraint::Range(-100.0, 100.0)]),
    field_doc(
        "seed",
        "Requests with the same seed and the same fields get the same answer; -1 means a random one.",
    ),
    field_doc("n", "How many answers to return.")
        .constrained(&[OpenApiFieldConstraint::Range(1.0, 8.0)]),
    field_doc("best_of", "Must equal `n`."),
    field_doc(
        "max_tokens",
        "The longest answer in tokens; -1 means as many as fit.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(-1.0, f64::INFINITY)]),
    field_doc(
        "max_completion_tokens",
        "The newer name of `max_tokens`, which takes precedence.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(-1.0, f64::INFINITY)]),
    field_doc(
        "min_tokens",
        "The answer does not end before it has this many tokens.",
    ),
    field_doc(
        "stop",
        "Texts that end the answer. They are not part of it.",
    )
    .constrained(&[
        OpenApiFieldConstraint::StringLength(0, 1024),
        OpenApiFieldConstraint::ItemCount(0, MAX_STOP_STRINGS),
    ]),
    field_doc("stop[]", "").constrained(&[OpenApiFieldConstraint::StringLength(0, 1024)]),
    field_doc("stop_token_ids", "More tokens that end the answer."),
    field_doc(
        "include_stop_str_in_output",
        "The answer includes what ends it.",
    ),
    field_doc("bad_words", "Words that the answer must not contain."),
    field_doc(
        "allowed_token_ids",
        "The only tokens that the answer may contain.",
    ),
    TRUNCATION_FIELD_DOC,
    field_doc(
        "truncate_prompt_tokens",
        "Keeps only this many tokens at the end of the prompt; -1 means as many as fit.",
    ),
    field_doc(
        "ignore_eos",
        "The answer ends only at its length limit or at a stop string.",
    ),
    field_doc("stream", "Send the answer as events while it is generated."),
    field_doc(
        "stream_options.include_usage",
        "The last event before `[DONE]` has the numbers of tokens.",
    ),
    field_doc(
        "response_format",
        "The form of the answer: `json_object` for any JSON object, `json_schema` for one that matches a schema.",
    ),
    field_doc("response_format.type", "")
        .constrained(&[OpenApiFieldConstraint::OneOf(&[
            "text",
            "json_object",
            "json_schema",
        ])])
        .required(),
    field_doc(
        "response_format.json_schema.name",
        "1 to 64 letters, digits, `_` and `-`.",
    ),
    field_doc(
        "guided_regex",
        "A regular expression that the whole answer matches.",
    ),
    field_doc("guided_choice", "The answer is one of these texts."),
    field_doc("guided_json", "A JSON schema that the answer matches."),
    field_doc(
        "guided_grammar",
        "A grammar that derives the answer, in GBNF or Lark.",
    ),
    field_doc(
        "skip_special_tokens",
        "False: the answer has the names of special tokens.",
    ),
    field_doc("echo", "Repeat the prompt before the answer."),
];

/// The fields that only chats have, or that mean something else there.
const CHAT_FIELD_DOCS: &[FieldDoc] = &[
    field_doc("messages", "The conversation so far.")
        .constrained(&[OpenApiFieldConstraint::ItemCount(1, NO_UPPER_LIMIT)])
        .required(),
    field_doc("messages[].role", "Who says it.")
        .constrained(&[OpenApiFieldConstraint::OneOf(&[
            "system",
            "developer",
            "user",
            "assistant",
            "tool",
        ])])
        .required(),
    field_doc(
        "messages[].content",
        "A text, or parts of type `text`, `image_url` and `file`.",
    ),
    field_doc("messages[].content[].type", "")
        .constrained(&[OpenApiFieldConstraint::OneOf(&[
            "text",
            "image_url",
            "file",
        ])])
        .required(),
    field_doc(
        "messages[].content[].image_url.url",
        "A data URL. Izar fetches no other.",
    ),
    field_doc(
        "messages[].prefix",
        "The answer continues this message, which is the last one.",
    ),
    field_doc(
        "continue_final_message",
        "The answer continues the last message.",
    ),
    field_doc(
        "messages[].reasoning_content",
        "What the model thought before this answer.",
    ),
    field_doc("messages[].tool_calls", "The tools that the model called."),
    field_doc(
        "messages[].tool_call_id",
        "The call whose result this is; required for the role `tool`.",
    ),
    field_doc(
        "tools",
        "The functions that the model may call, each as `{\"type\": \"function\", \"function\": {\"name\": …, \"parameters\": …}}`.",
    ),
    field_doc(
        "tool_choice",
        "`none`, `auto`, `required`, or an object that names a function.",
    ),
    field_doc(
        "parallel_tool_calls",
        "False: the answer ends after its first call.",
    ),
    field_doc(
        "reasoning_effort",
        "How much the model thinks; `none` means not at all.",
    )
    .constrained(&[OpenApiFieldConstraint::OneOf(&REASONING_EFFORTS)]),
    field_doc(
        "file_search",
        "Puts passages from knowledge bases before the last question. The answer lists them in `sources`.",
    ),
    field_doc("enable_thinking", "Whether the model thinks."),
    field_doc("thinking_budget", "The most tokens of thinking."),
    field_doc(
        "chat_template_kwargs",
        "Variables of the model's chat template.",
    ),
    field_doc(
        "include_reasoning",
        "False: leave out what the model thinks.",
    ),
    field_doc("reasoning_format", "Where to return what the model thinks.").constrained(&[
        OpenApiFieldConstraint::OneOf(&["auto", "deepseek", "parsed", "none", "raw", "hidden"]),
    ]),
    field_doc(
        "logprobs",
        "Return the log-probability of each token of the answer.",
    ),
    field_doc(
        "top_logprobs",
        "How many alternatives to each token to return, with `logprobs`.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(0.0, 20.0)]),
];

/// The fields that completions parse, but that are only for chats.
const CHAT_ONLY_FIELDS: [&str; 18] = [
    "file_search",
    "messages",
    "continue_final_message",
    "add_generation_prompt",
    "top_logprobs",
    "tools",
    "tool_choice",
    "parallel_tool_calls",
    "chat_template_kwargs",
    "enable_thinking",
    "thinking",
    "thinking_budget",
    "thinking_token_budget",
    "reasoning_effort",
    "reasoning",
    "include_reasoning",
    "separate_reasoning",
    "reasoning_format",
];

/// The fields that only completions have, or that mean something else there.
const COMPLETION_FIELD_DOCS: &[FieldDoc] = &[
    field_doc(
        "prompt",
        "The text to continue, as text or tokens, or several of them.",
    )
    .constrained(&[
        OpenApiFieldConstraint::StringLength(1, NO_UPPER_LIMIT),
        OpenApiFieldConstraint::ItemCount(1, NO_UPPER_LIMIT),
    ])
    .required(),
    field_doc(
        "logprobs",
        "Return log-probabilities, with this many alternatives to each token.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(0.0, 20.0)]),
];

/// The fields of requests to `/v1/responses`.
const RESPONSES_API_FIELD_DOCS: &[FieldDoc] = &[
    field_doc("model", "The name of a model, as `/v1/models` lists it.")
        .constrained(&[OpenApiFieldConstraint::StringLength(1, NO_UPPER_LIMIT)])
        .required(),
    field_doc(
        "input[].content[].image_url",
        "A data URL. Izar fetches no other.",
    ),
    field_doc("input[].content[].file_id", "An uploaded image or file."),
    field_doc(
        "conversation",
        "The id of the conversation that this response continues.",
    ),
    TRUNCATION_FIELD_DOC,
    field_doc("input", "A text, or the items of the conversation so far.")
        .constrained(&[OpenApiFieldConstraint::ItemCount(1, NO_UPPER_LIMIT)])
        .required(),
    field_doc("instructions", "Becomes the first system message."),
    field_doc("store", "False: the response is not stored."),
    field_doc(
        "previous_response_id",
        "The stored response that this one continues.",
    ),
    field_doc(
        "background",
        "Return at once, and answer even if the client disconnects.",
    ),
    field_doc("max_output_tokens", "The longest answer in tokens.")
        .constrained(&[OpenApiFieldConstraint::Range(1.0, f64::INFINITY)]),
    field_doc(
        "temperature",
        "How random the answer is. 0 always takes the likeliest token.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(0.0, 2.0)]),
    field_doc(
        "top_p",
        "Only the likeliest tokens that together have this probability are drawn from.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(0.0, 1.0)]),
    field_doc("frequency_penalty", "").constrained(&[OpenApiFieldConstraint::Range(-2.0, 2.0)]),
    field_doc("presence_penalty", "").constrained(&[OpenApiFieldConstraint::Range(-2.0, 2.0)]),
    field_doc(
        "top_logprobs",
        "How many alternatives to each token to return.",
    )
    .constrained(&[OpenApiFieldConstraint::Range(0.0, 20.0)]),
    field_doc("stream", "Send the answer as events while it is generated."),
];

/// The fields of a chat's answer.
const CHAT_ANSWER_DOCS: &[FieldDoc] = &[
    FINISH_REASON_DOC,
    field_doc(
        "choices[].message.content",
        "The answer; null if the model only calls tools.",
    ),
    field_doc(
        "choices[].message.reasoning_content",
        "What the model thought before it answered, if it thinks.",
    ),
    field_doc(
        "choices[].message.tool_calls[].function.arguments",
        "A JSON object as text.",
    ),
];

/// The fields of a completion's answer.
const COMPLETION_ANSWER_DOCS: &[FieldDoc] = &[
    FINISH_REASON_DOC,
    field_doc(
        "choices[].logprobs.top_logprobs[]",
        "The log-probabilities of alternatives to a token.",
    )
    .constrained(&[OpenApiFieldConstraint::ArbitraryKeys]),
];

const FINISH_REASON_DOC: FieldDoc =
    field_doc("choices[].finish_reason", "Why the answer ended.").constrained(&[
        OpenApiFieldConstraint::OneOf(&["stop", "length", "tool_calls", "content_filter"]),
    ]);

/// Describes every route of this API.
pub fn route_docs() -> Vec<RouteDoc> {
    let hello = json!([{"role": "user", "content": "Hello!"}]);
    let model = json!({
        "id": "smollm2-135m", "object": "model", "created": 1_766_000_000, "owned_by": "izar", "max_model_len": 2048,
    });
    let mut language_model = model.clone();
    language_model["ready"] = true.into();
    language_model["input_modalities"] = json!(["text"]);
    let mut reranker = model.clone();
    reranker["id"] = "bge-reranker".into();
    reranker["task"] = "rerank".into();
    reranker["available"] = true.into();
    let gap = json!({"reason": "restored", "from": "2026-12-01", "to": "2026-12-02"});
    let mut routes = vec![
        RouteDoc::post_for_dialect(&OpenAiChatDialect, "Answers a conversation", CHAT_ANSWER_DOCS, write_error)
        .request_body(
            &OpenAiChatDialect::body_shape().without_fields(&["prompt", "suffix", "echo", "best_of"]),
            &[CHAT_FIELD_DOCS, COMMON_FIELD_DOCS].concat(),
            json!({"model": "smollm2-135m", "messages": hello, "max_tokens": 50}),
        ),
        RouteDoc::post_for_dialect(
            &OpenAiCompletionsDialect,
            "Continues a text, or scores it",
            COMPLETION_ANSWER_DOCS,
            write_error,
        )
        .request_body(
            &OpenAiCompletionsDialect::body_shape().without_fields(&CHAT_ONLY_FIELDS),
            &[COMPLETION_FIELD_DOCS, COMMON_FIELD_DOCS].concat(),
            json!({"model": "smollm2-135m", "prompt": "Once upon a time", "max_tokens": 50}),
        ),
        RouteDoc::post_for_dialect(
            &ResponsesDialect,
            "Answers a conversation, in OpenAI's newer format",
            &[],
            write_error,
        )
        .request_body(
            &ResponsesDialect::body_shape(),
            RESPONSES_API_FIELD_DOCS,
            json!({"model": "smollm2-135m", "input": "Hello!", "max_output_tokens": 50}),
        ),
        RouteDoc::get(
            "/v1/responses/{id}",
            "Shows a stored response; `?stream=true&starting_after=N` streams one that runs in the background",
            RouteErrorSet::Inference,
            write_error,
        )
        .dialect_responses(&ResponsesDialect, &[]),
        RouteDoc::post(
            "/v1/responses/{id}/cancel",
            "Cancels a response that runs in the background",
            RouteErrorSet::Inference,
            write_error,
        )
        .dialect_responses(&ResponsesDialect, &[]),
        RouteDoc::delete(
            "/v1/responses/{id}",
            "Erases a response and all that continue from it",
            RouteErrorSet::Inference,
            write_error,
        )
        .json_response(vec![json!({"id": "resp_1", "object": "response", "deleted": true})], &[]),
        embeddings::route_doc(write_error),
        super::moderations::route_doc(write_error),
        tokens::tokenize_route_doc(write_error),
        tokens::detokenize_route_doc(write_error),
        tokens::tokenizer_info_route_doc(write_error),
        score::route_doc("/v1/score", write_error),
        score::route_doc("/score", write_error),
        RouteDoc::get("/v1/user/balance", "Says whether the quotas have tokens left, in DeepSeek's form", RouteErrorSet::Inference, write_error)
            .json_response(vec![json!({"is_available": true, "balance_infos": []})], &[]),
        rerank::route_doc("/v1/rerank", write_error),
        rerank::route_doc("/v2/rerank", write_error),
        rerank::route_doc("/rerank", write_error),
        RouteDoc::get(
            "/v1/usage",
            "Lists the project's usage by day, key and model",
            RouteErrorSet::Inference,
            write_error,
        )
        .json_response(vec![json!({"object": "list", "data": sample_usage_lines(), "incomplete": [gap]})], &[]),
        RouteDoc::get("/v1/key", "Shows the scopes and quotas of the caller's key and project, and their usage today", RouteErrorSet::Inference, write_error)
            .json_response(vec![json!({"object": "key", "id": "key-1", "tenant": "default", "day": "2026-12-24"})], &[]),
        RouteDoc::get("/v1/models", "Lists the models", RouteErrorSet::ApiKey, write_error)
            .json_response(vec![json!({"object": "list", "data": [language_model, reranker, model]})], &[]),
        RouteDoc::get("/v1/models/{id}", "Shows a model", RouteErrorSet::ModelLookup, write_error)
            .json_response(vec![language_model, reranker, model], &[]),
    ];
    routes.extend(objects::route_docs());
    routes
}

fn write_error(error: &Error) -> Response<Body> {
    error::to_response(error, true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_field_doc_is_about_a_field_that_exists() {
        let chat = OpenAiChatDialect::body_shape().object.unwrap();
        for field_doc in [COMMON_FIELD_DOCS, CHAT_FIELD_DOCS, COMPLETION_FIELD_DOCS].concat() {
            let name = field_doc.path.split(['.', '[']).next().unwrap();
            assert!(chat.contains_key(name), "{}", field_doc.path);
        }
    }
}
