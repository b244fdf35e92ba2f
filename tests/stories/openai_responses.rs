//! Programs that use the `responses` of the real `openai` package get text, tool calls, parsed
//! answers and thinking, whole and streamed.
//!
//! The model writes noise, but required calls and formats are enforced, and without randomness
//! every answer is the same each time.

use izar_tests::nodes::Site;
use izar_tests::prerequisites::Download;
use izar_tests::{python, tiny};
use serde_json::{Value, json};

/// Takes the endpoint, the CA and an API key; prints one JSON object.
const PROGRAM: &str = r#"
import json, ssl, sys, httpx, openai
from typing import Literal
from pydantic import BaseModel

endpoint, ca, key = sys.argv[1:]
http = httpx.Client(verify=ssl.create_default_context(cafile=ca))
api = openai.OpenAI(base_url=endpoint + "/v1", api_key=key, max_retries=0, http_client=http).responses

class Answer(BaseModel):
    umbrella: bool
    city: Literal["Tbilisi", "Oslo"]

city = {"type": "object", "properties": {"city": {"enum": ["Tbilisi", "Oslo"]}}, "required": ["city"]}
tools = [{"type": "function", "name": "weather", "description": "Forecasts the weather.", "parameters": city}]
question = {"role": "user", "content": "Do I need an umbrella?"}

def ask(**more):
    return {"model": "tiny", "input": [question], "temperature": 0, "max_output_tokens": 300, **more}

def calls(response):
    return [[item.name, json.loads(item.arguments)] for item in response.output if item.type == "function_call"]

def streamed(**request):
    types = []
    with api.stream(**request) as stream:
        for event in stream:
            if event.type not in types:
                types.append(event.type)
        return types, stream.get_final_response()

out = {}
required = ask(tools=tools, tool_choice="required", parallel_tool_calls=False)
first = api.create(**required)
out["status"], out["calls"] = first.status, calls(first)
types, final = streamed(**required)
out["events"], out["final"] = types, calls(final)

# The second half of the loop: the result goes back, and the model answers in words.
result = {"type": "function_call_output", "call_id": first.output[-1].call_id, "output": "rain"}
history = [question, *first.output, result]
last = api.create(**ask(input=history, tools=tools, tool_choice="none", max_output_tokens=5))
out["last"] = [last.status, last.incomplete_details.reason, calls(last), len(last.output_text) > 0]

out["parsed"] = type(api.parse(**ask(text_format=Answer)).output_parsed).__name__
whole = api.create(**ask(max_output_tokens=5))
types, final = streamed(**ask(max_output_tokens=5))
out["text"] = [whole.output_text == final.output_text, len(final.output_text) > 0, final.status]
out["usage"] = final.usage.output_tokens

thought = {"model": "thinker", "max_output_tokens": 9}
for name, more in [("content", {}), ("summary", {"reasoning": {"summary": "auto"}})]:
    types, final = streamed(**ask(**thought, **more))
    part = getattr(final.output[0], name)[0]
    out[name] = [final.output[0].type, len(part.text) > 0, [kind for kind in types if "reasoning" in kind]]

try:
    api.create(**ask(conversation="conv_1", background=True))
except openai.BadRequestError as error:
    out["refused"] = error.param
print(json.dumps(out))
"#;

#[test]
fn the_real_openai_client_gets_responses() {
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
    let output = python::run(python::interpreter(), PROGRAM, &arguments);
    assert!(output.success, "{}\n{}", output.stdout, output.stderr);
    let out: Value = serde_json::from_str(&output.stdout).unwrap();

    assert_eq!(out["status"], "completed", "{out}");
    assert_eq!(out["calls"][0][0], "weather", "{out}");
    assert_eq!(out["calls"].as_array().unwrap().len(), 1, "{out}");
    assert_eq!(out["final"], out["calls"]);
    let events = out["events"].as_array().unwrap();
    for event in [
        "created",
        "output_item.added",
        "function_call_arguments.delta",
        "function_call_arguments.done",
        "output_item.done",
        "completed",
    ] {
        assert!(
            events.contains(&json!(format!("response.{event}"))),
            "{out}"
        );
    }
    let cut = json!(["incomplete", "max_output_tokens", [], true]);
    assert_eq!(out["last"], cut, "{out}");
    assert_eq!(out["parsed"], "Answer", "{out}");
    assert_eq!(out["text"], json!([true, true, "incomplete"]), "{out}");
    assert_eq!(out["usage"], 5, "{out}");
    let thought = |events: [&str; 2]| json!(["reasoning", true, events]);
    let text = [
        "response.reasoning_text.delta",
        "response.reasoning_text.done",
    ];
    assert_eq!(out["content"], thought(text), "{out}");
    assert_eq!(out["summary"][2].as_array().unwrap().len(), 4, "{out}");
    assert_eq!(out["summary"][1], true, "{out}");
    assert_eq!(out["refused"], "background", "{out}");
    site.finish(&[]);
}
