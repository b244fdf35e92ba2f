//! Programs that use the real `openai` package get tool calls, parsed answers and thinking, whole
//! and streamed.
//!
//! The model writes noise, but a required call and a format of the answer are enforced, so every
//! answer here is valid and the same each time.

use std::path::Path;

use izar_tests::client::{Answer, Client};
use izar_tests::cluster::Options;
use izar_tests::nodes::Site;
use izar_tests::prerequisites::Download;
use izar_tests::{process, python, tiny};
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";

/// Takes the endpoint, the CA and an API key; prints one JSON object.
const PROGRAM: &str = r#"
import json, ssl, sys, httpx, openai
from typing import Literal
from pydantic import BaseModel

endpoint, ca, key = sys.argv[1:]
http = httpx.Client(verify=ssl.create_default_context(cafile=ca))
chat = openai.OpenAI(base_url=endpoint + "/v1", api_key=key, max_retries=0, http_client=http).chat.completions

class Weather(BaseModel):
    """Forecasts the weather."""
    city: Literal["Tbilisi", "Oslo"]
    days: Literal[1, 2, 3]

class Clock(BaseModel):
    """Tells the time."""
    city: Literal["Tbilisi", "Oslo"]

class Answer(BaseModel):
    umbrella: bool
    city: Literal["Tbilisi", "Oslo"]

schemas = {"Weather": Weather, "Clock": Clock}
tools = [openai.pydantic_function_tool(model) for model in schemas.values()]
question = {"role": "user", "content": "Do I need an umbrella?"}

def ask(**more):
    return {"model": "tiny", "messages": [question], "tools": tools, "seed": 5, "max_tokens": 2000, **more}

def calls(message):
    return [[call.id, call.function.name, call.function.arguments] for call in message.tool_calls or []]

def check(message):
    for _, name, arguments in calls(message):
        schemas[name].model_validate_json(arguments)

out = {}
required = ask(tool_choice="required", parallel_tool_calls=False)
first = chat.create(**required).choices[0]
check(first.message)
out["finish"], out["calls"] = first.finish_reason, calls(first.message)

streamed, finish = {}, None
for chunk in chat.create(**required, stream=True):
    for choice in chunk.choices:
        finish = choice.finish_reason or finish
        for call in choice.delta.tool_calls or []:
            whole = streamed.setdefault(call.index, [None, "", ""])
            whole[0] = call.id or whole[0]
            whole[1] += call.function.name or ""
            whole[2] += call.function.arguments or ""
out["streamed_finish"], out["streamed"] = finish, list(streamed.values())

# The second half of the loop: the result goes back, and the model answers in words.
result = {"role": "tool", "tool_call_id": first.message.tool_calls[0].id, "content": "rain"}
history, long = [question, first.message, result], {"ignore_eos": True}
last = chat.create(**ask(messages=history, tool_choice="none", max_tokens=5, extra_body=long)).choices[0]
out["last"] = [last.finish_reason, calls(last.message), len(last.message.content) > 0]

named = {"type": "function", "function": {"name": "Clock"}}
parsed = chat.parse(**ask(tool_choice=named)).choices[0].message.tool_calls[0].function
out["parsed"] = [type(parsed.parsed_arguments).__name__, parsed.name]
answer = chat.parse(**{**ask(response_format=Answer), "tools": openai.NOT_GIVEN}).choices[0].message.parsed
out["answer"] = type(answer).__name__

events = []
with chat.stream(**ask(tool_choice=named)) as stream:
    for event in stream:
        if event.type not in events:
            events.append(event.type)
    final = stream.get_final_completion().choices[0]
out["events"], out["final"] = events, [final.finish_reason, type(final.message.tool_calls[0].function.parsed_arguments).__name__]

several = chat.create(**{**required, "n": 2}).choices
for choice in several:
    check(choice.message)
out["ids"] = [id for choice in several for id, _, _ in calls(choice.message)]
print(json.dumps(out))
"#;

fn start() -> Site {
    let mut site = Site::new(1, false);
    site.start_controllers();
    site.start_agent("a1");
    site
}

fn deploy(site: &Site, name: &str, template: Option<&str>) {
    let folder = tiny::copy(&site.path(name), template);
    tiny::deploy(&site.admin(1), &folder, name, 1);
    site.admin(1).wait_ready(name, 1);
}

fn run(client: &Client, ca: &Path) -> Value {
    let endpoint = format!("https://{}", client.address());
    let key = client.key().expect("it has one");
    let arguments = [&*endpoint, ca.to_str().expect("our paths are UTF-8"), key];
    let output = python::run(python::interpreter(), PROGRAM, &arguments);
    assert!(output.success, "{}\n{}", output.stdout, output.stderr);
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

#[test]
fn the_real_openai_client_calls_tools_and_parses_answers() {
    if !Download::Python.is_available() {
        return;
    }
    let _machine = izar_tests::shared();
    let site = start();
    deploy(&site, "tiny", None);
    let key = site.admin(1).create_key(&[]).unwrap();
    let client = site.client(1, Some(&key));
    let out = run(&client, &site.pki().join("ca.pem"));

    let calls = out["calls"].as_array().expect("calls");
    assert_eq!(
        (calls.len(), &out["finish"]),
        (1, &json!("tool_calls")),
        "{out}"
    );
    let streamed = &out["streamed"][0];
    assert_eq!(out["streamed"].as_array().unwrap().len(), 1, "{out}");
    assert_eq!((&streamed[1], &streamed[2]), (&calls[0][1], &calls[0][2]));
    assert_eq!(out["streamed_finish"], "tool_calls");
    assert_eq!(out["last"], json!(["length", [], true]));
    assert_eq!(out["parsed"], json!(["Clock", "Clock"]));
    assert_eq!(out["answer"], "Answer");
    let events = out["events"].as_array().expect("events");
    for event in ["arguments.delta", "arguments.done"] {
        let event = json!(format!("tool_calls.function.{event}"));
        assert!(events.contains(&event), "{out}");
    }
    assert_eq!(out["final"], json!(["tool_calls", "Clock"]));
    let mut ids: Vec<_> = out["ids"]
        .as_array()
        .unwrap()
        .iter()
        .map(Value::to_string)
        .collect();
    let count = ids.len();
    ids.sort();
    ids.dedup();
    assert!(
        count >= 2 && ids.len() == count,
        "every call has its own id: {out}"
    );

    let tool = json!({ "type": "function", "function": { "name": "now" } });
    let body = json!({
        "model": "tiny", "messages": [{ "role": "user", "content": "When?" }], "tools": [tool],
        "tool_choice": "required", "parallel_tool_calls": false, "max_tokens": 2000,
    });
    let once = client.with_header("idempotency-key", "when");
    let ask = || once.post(CHAT, &body).unwrap().json()["choices"].take();
    let first = ask();
    assert!(
        first[0]["message"]["tool_calls"][0]["id"].is_string(),
        "{first}"
    );
    assert_eq!(
        ask(),
        first,
        "a repeated request gets the same call with the same id"
    );
    site.finish(&[]);
}

/// Always thinks, unless the client switches it off.
const THINKING: &str = "{{ bos_token }}{% for m in messages %}<|{{ m['role'] }}|>{{ m['content'] }}{% endfor %}\
    {% if add_generation_prompt %}<|assistant|><think>\
    {% if enable_thinking is defined and not enable_thinking %}</think>{% endif %}{% endif %}";

#[test]
fn a_client_switches_thinking_off_or_hides_it_and_a_model_that_cannot_think_refuses() {
    let _machine = izar_tests::shared();
    let site = start();
    deploy(&site, "thinker", Some(THINKING));
    deploy(&site, "plain", None);
    let key = site.admin(1).create_key(&[]).unwrap();
    let client = site.client(1, Some(&key));
    let ask = |model: &str, more: Value| {
        let messages = json!([{ "role": "user", "content": "Why?" }]);
        let mut body = json!({ "model": model, "messages": messages, "max_tokens": 9, "seed": 2, "ignore_eos": true });
        let fields = body.as_object_mut().unwrap();
        fields.extend(more.as_object().unwrap().clone());
        client.post(CHAT, &body).unwrap()
    };

    let whole = |more: Value| {
        let answer = ask("thinker", more);
        assert_eq!(answer.status, 200, "{}", answer.text());
        let json = answer.json();
        let has = |name: &str| {
            let text = json["choices"][0]["message"][name].as_str();
            text.is_some_and(|text| !text.is_empty())
        };
        let details = &json["usage"]["completion_tokens_details"];
        let tokens = details["reasoning_tokens"].as_u64().unwrap();
        (has("reasoning_content"), has("content"), tokens)
    };
    assert_eq!(whole(json!({})), (true, false, 9));
    assert_eq!(
        whole(json!({ "include_reasoning": false })),
        (false, false, 9)
    );
    assert_eq!(
        whole(json!({ "separate_reasoning": false })),
        (false, true, 0)
    );
    for off in [
        json!({ "reasoning_effort": "none" }),
        json!({ "thinking": { "type": "disabled" } }),
        json!({ "chat_template_kwargs": { "enable_thinking": false } }),
    ] {
        assert_eq!(whole(off.clone()), (false, true, 0), "{off}");
        let unchanged = ask("plain", off);
        assert_eq!(unchanged.status, 200, "{}", unchanged.text());
    }
    for (on, field) in [
        (json!({ "reasoning_effort": "high" }), "reasoning_effort"),
        (json!({ "enable_thinking": true }), "enable_thinking"),
        (
            json!({ "chat_template_kwargs": { "thinking": true } }),
            "chat_template_kwargs.thinking",
        ),
    ] {
        let refused = ask("plain", on);
        assert_eq!(refused.status, 400, "{}", refused.text());
        assert_eq!(refused.json()["error"]["param"], field);
        assert!(refused.error_message().contains("the model does not think"));
    }
    site.finish(&[]);
}

/// Reads events with a tool call until the stream ends, or until there are `most`. Returns what they
/// add to the answer, without the ids, which are different in each answer.
fn deltas(answer: &mut Answer, most: usize) -> (Vec<Value>, Vec<String>) {
    let mut deltas = Vec::new();
    let mut ids = Vec::new();
    while deltas.len() < most {
        let Some(data) = answer.event().unwrap().filter(|data| data != "[DONE]") else {
            break;
        };
        let mut event: Value = serde_json::from_str(&data).unwrap();
        assert!(event["error"].is_null(), "{event}");
        let mut choice = event["choices"][0].take();
        if let Some(call) = choice.pointer_mut("/delta/tool_calls/0") {
            let id = call.as_object_mut().unwrap().remove("id");
            ids.extend(id.map(|id| id.to_string()));
        }
        deltas.push(choice);
    }
    (deltas, ids)
}

#[test]
fn arguments_continue_exactly_if_the_worker_is_killed_while_it_writes_them() {
    let _machine = izar_tests::shared();
    let cluster = Options::echo(1, 1).start();
    let folder = tiny::copy(&cluster.dir().join("tiny"), None);
    tiny::deploy(&cluster.admin(), &folder, "tiny", 1);
    cluster.wait_workers("tiny", 1);
    let client = cluster.client();
    let steps = json!({ "type": "array", "items": { "enum": ["up", "down"] }, "minItems": 8 });
    let parameters =
        json!({ "type": "object", "properties": { "steps": steps }, "required": ["steps"] });
    let walk = json!({ "name": "walk", "parameters": parameters });
    let body = json!({
        "model": "tiny", "messages": [{ "role": "user", "content": "Walk." }],
        "tools": [{ "type": "function", "function": walk }], "tool_choice": "required",
        "seed": 4, "max_tokens": 3000, "stream": true,
    });
    let undisturbed = deltas(&mut client.stream(CHAT, &body).unwrap(), usize::MAX).0;
    assert!(undisturbed.len() > 100, "{undisturbed:?}");

    let victim = cluster.workers("tiny").remove(0);
    let mut answer = client.stream(CHAT, &body).unwrap();
    let (mut read, ids) = deltas(&mut answer, 30);
    let id = answer.last_id.clone().expect("events have ids");
    process::kill_hard(victim.pid);
    read.extend(deltas(&mut answer, usize::MAX).0);
    assert_eq!(read, undisturbed, "as if nothing had happened");
    let metrics = client.metrics().unwrap();
    let moved = |line: &str| line.starts_with("izar_placed_again") && !line.ends_with(" 0");
    assert!(
        metrics.lines().any(moved),
        "it was killed in time: {metrics}"
    );

    // Another connection reads the same events from there on.
    let (rest, _) = deltas(&mut client.read_on(&id).unwrap(), usize::MAX);
    assert_eq!(rest, undisturbed[30..]);
    assert_eq!(ids.len(), 1, "one call, one id");
    cluster.finish(&["worker failed and will be started again"]);
}
