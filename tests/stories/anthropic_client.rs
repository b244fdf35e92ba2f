//! The real, unmodified `anthropic` package of Python talks to `/v1/messages`: whole answers, streams,
//! stop sequences, tools, thinking, and its own exceptions.

use izar_tests::nodes::Site;
use izar_tests::prerequisites::Download;
use izar_tests::{python, tiny};
use serde_json::{Value, json};

/// Takes the endpoint, the CA and an API key; prints one JSON object.
const PROGRAM: &str = r#"
import json, ssl, sys
import anthropic, httpx2

endpoint, ca, key = sys.argv[1:]
context = ssl.create_default_context(cafile=ca)
def client(key):
    return anthropic.Anthropic(base_url=endpoint, api_key=key, max_retries=0, http_client=httpx2.Client(verify=context))
api = client(key)
question = {"model": "echo", "max_tokens": 40, "messages": [{"role": "user", "content": "one two three"}],
            "extra_body": {"temperature": 0}}

def raised(call):
    try:
        call()
    except anthropic.APIStatusError as error:
        return {"class": type(error).__name__, "status": error.status_code, "type": error.body["error"]["type"]}

out = {}
whole = api.messages.create(**question, system="be brief")
out["whole"] = whole.model_dump(include={"role", "stop_reason", "type"}) | {"text": whole.content[0].text}
out["usage"] = whole.usage.model_dump(include={"input_tokens", "output_tokens"})
with api.messages.stream(**question) as stream:
    out["pieces"] = list(stream.text_stream)
    final = stream.get_final_message()
out["final"] = {"text": final.content[0].text, "stop_reason": final.stop_reason, "output_tokens": final.usage.output_tokens}
word = final.content[0].text.split()[1]
stopped = api.messages.create(**question, stop_sequences=[word])
out["stopped"] = {"reason": stopped.stop_reason, "is_word": stopped.stop_sequence == word, "text": stopped.content[0].text}
image = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": "AA=="}}
out["image"] = raised(lambda: api.messages.create(**{**question, "messages": [{"role": "user", "content": [image]}]}))
out["key"] = raised(lambda: client("sk-wrong").messages.create(**question))
out["model"] = raised(lambda: api.messages.create(**{**question, "model": "gpt-9"}))
print(json.dumps(out))
"#;

/// Takes the same. Required calls are enforced, so the answers of a model that writes noise are valid.
const TOOLS: &str = r#"
import json, ssl, sys
import anthropic, httpx2

endpoint, ca, key = sys.argv[1:]
http = httpx2.Client(verify=ssl.create_default_context(cafile=ca))
api = anthropic.Anthropic(base_url=endpoint, api_key=key, max_retries=0, http_client=http).messages
schema = {"type": "object", "properties": {"city": {"enum": ["Tbilisi", "Oslo"]}}, "required": ["city"]}
tools = [{"name": "weather", "description": "Forecasts the weather.", "input_schema": schema}]
question = {"role": "user", "content": "Do I need an umbrella?"}

def ask(**more):
    request = {"model": "tiny", "max_tokens": 300, "messages": [question], "extra_body": {"temperature": 0}}
    return {**request, **more}

def calls(message):
    return [[block.name, block.input] for block in message.content if block.type == "tool_use"]

def streamed(**request):
    with api.stream(**request) as stream:
        types = [event.type for event in stream]
        return types, stream.get_final_message()

out = {}
required = ask(tools=tools, tool_choice={"type": "any", "disable_parallel_tool_use": True})
first = api.create(**required)
out["calls"], out["reason"] = calls(first), first.stop_reason
counted = api.count_tokens(model="tiny", messages=[question], tools=tools).input_tokens
out["counted"] = counted == first.usage.input_tokens + first.usage.cache_read_input_tokens
types, final = streamed(**required)
out["streamed"], out["starts"] = calls(final), types.count("content_block_start")

# The second half of the loop: the result goes back, and the model answers in words.
result = {"type": "tool_result", "tool_use_id": first.content[-1].id, "content": "rain"}
history = [question, {"role": "assistant", "content": first.content}, {"role": "user", "content": [result]}]
last = api.create(**ask(messages=history, tools=tools, tool_choice={"type": "none"}, max_tokens=5))
out["last"] = [last.stop_reason, [block.type for block in last.content]]

thinking = {"model": "thinker", "max_tokens": 9}
types, final = streamed(**ask(**thinking, thinking={"type": "adaptive"}))
thought = final.content[0]
out["thought"] = [thought.type, len(thought.thinking) > 0, len(thought.signature) > 0]
# Thinking comes back with the next question.
history = [question, {"role": "assistant", "content": final.content}, question]
out["plain"] = [block.type for block in api.create(**ask(**thinking, messages=history)).content]
print(json.dumps(out))
"#;

#[test]
fn the_real_anthropic_client_calls_tools_and_reads_thinking() {
    if !Download::Python.is_available() {
        return;
    }
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    site.start_agent("a1");
    for (name, template) in [("tiny", None), ("thinker", Some(tiny::THINKING))] {
        let folder = tiny::copy(&site.path(name), template);
        tiny::deploy(&site.admin(1), &folder, name, 1);
        site.admin(1).wait_ready(name, 1);
    }
    let key = site.admin(1).create_key(&[]).unwrap();
    let endpoint = format!("https://{}", site.client(1, Some(&key)).address());
    let ca = site.pki().join("ca.pem");
    let arguments = [&*endpoint, ca.to_str().unwrap(), &*key];
    let output = python::run(python::interpreter(), TOOLS, &arguments);
    assert!(output.success, "{}\n{}", output.stdout, output.stderr);
    let out: Value = serde_json::from_str(&output.stdout).unwrap();

    assert_eq!(out["calls"][0][0], "weather", "{out}");
    assert!(out["calls"][0][1]["city"].is_string(), "{out}");
    assert_eq!(out["reason"], "tool_use", "{out}");
    assert_eq!(out["counted"], true, "{out}");
    assert_eq!(
        (&out["streamed"], &out["starts"]),
        (&out["calls"], &json!(1))
    );
    assert_eq!(out["last"], json!(["max_tokens", ["text"]]), "{out}");
    assert_eq!(out["thought"], json!(["thinking", true, true]), "{out}");
    assert_eq!(out["plain"], json!(["text"]), "{out}");
    site.finish(&[]);
}

#[test]
fn the_real_anthropic_client_gets_answers_and_its_own_exceptions() {
    if !Download::Python.is_available() {
        return;
    }
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    site.start_agent("a1");
    let admin = site.admin(1);
    admin.deploy_echo("echo", 1, 0, 0);
    admin.wait_ready("echo", 1);
    let key = admin.create_key(&[]).unwrap();
    let endpoint = format!("https://{}", site.client(1, Some(&key)).address());
    let ca = site.pki().join("ca.pem");
    let arguments = [&endpoint, ca.to_str().unwrap(), &key];
    let output = python::run(python::interpreter(), PROGRAM, &arguments);
    assert!(output.success, "{}\n{}", output.stdout, output.stderr);
    let out: Value = serde_json::from_str(&output.stdout).unwrap();

    assert_eq!(out["whole"]["role"], "assistant", "{out}");
    assert!(out["usage"]["input_tokens"].as_u64().unwrap() > 0, "{out}");
    let pieces = out["pieces"].as_array().unwrap();
    let text: String = pieces.iter().map(|piece| piece.as_str().unwrap()).collect();
    assert!(
        pieces.len() > 3 && out["final"]["text"] == text.as_str(),
        "{out}"
    );
    assert_eq!(out["final"]["output_tokens"], 40, "{out}");
    assert_eq!(out["final"]["stop_reason"], "max_tokens", "{out}");
    let stopped = &out["stopped"];
    assert_eq!(stopped["reason"], "stop_sequence", "{out}");
    assert_eq!(stopped["is_word"], true, "{out}");
    let errors = [
        (
            "image",
            json!({"class": "BadRequestError", "status": 400, "type": "invalid_request_error"}),
        ),
        (
            "key",
            json!({"class": "AuthenticationError", "status": 401, "type": "authentication_error"}),
        ),
        (
            "model",
            json!({"class": "NotFoundError", "status": 404, "type": "not_found_error"}),
        ),
    ];
    for (what, expected) in errors {
        assert_eq!(out[what], expected, "{out}");
    }
}
