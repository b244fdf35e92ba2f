//! Fields that clients of vLLM, SGLang, llama.cpp and DeepSeek rely on, sent through the real
//! `openai` package to a small model. Its weights are random, so it writes anything that a request
//! does not exclude.

use izar_tests::binaries::repository;
use izar_tests::nodes::Site;
use izar_tests::prerequisites::Download;
use izar_tests::python;
use serde_json::{Value, json};

/// Takes the endpoint, the CA, an API key and the model's vocabulary; prints one JSON object.
const PROGRAM: &str = r#"
import json, sys, httpx, openai, ssl

endpoint, ca, key, tokenizer = sys.argv[1:]
context = ssl.create_default_context(cafile=ca)
api = openai.OpenAI(base_url=endpoint + "/v1", api_key=key, max_retries=0, http_client=httpx.Client(verify=context))
with open(tokenizer) as file:
    vocabulary = json.load(file)["model"]["vocab"]
x, q = vocabulary["x"], vocabulary["q"]
question = [{"role": "user", "content": "Hello"}]

def chat(messages=question, **more):
    options = {"model": "tiny", "messages": messages, "max_tokens": 24, "temperature": 1, "seed": 5}
    fields = {name: more.pop(name) for name in list(more) if name in options}
    return api.chat.completions.create(**{**options, **fields}, extra_body=more)

def text(**more):
    choice = chat(**more).choices[0]
    return [choice.message.content, choice.finish_reason]

out = {}
out["allowed"] = text(allowed_token_ids=[x, q])
out["bad"] = text(allowed_token_ids=[x, q], bad_words=["xq"])
out["stop"] = text(allowed_token_ids=[x, q], stop_token_ids=[q])
out["included"] = text(allowed_token_ids=[x, q], stop_token_ids=[q], include_stop_str_in_output=True)
out["least"] = text(allowed_token_ids=[x, q], stop_token_ids=[q], min_tokens=9)
out["least_text"] = text(allowed_token_ids=[x, q], min_tokens=9, stop=["q"])

out["choice"] = text(guided_choice=["red", "green (light)"])
out["regex"] = text(structured_outputs={"regex": "[0-9]{3}"})
# The model may write much white space.
out["json"] = text(max_tokens=450, guided_json={"type": "object", "properties": {"a": {"enum": [1, 2]}}, "required": ["a"],
                                "additionalProperties": False})

out["context"] = text(max_tokens=512, allowed_token_ids=[x, q])
out["beyond"] = text(max_tokens=32000, allowed_token_ids=[x, q])

out["impossible"] = []
for fields in [{"guided_choice": ["red"], "allowed_token_ids": [x]}, {"guided_regex": "a", "bad_words": ["a"]}]:
    try:
        chat(**fields)
    except openai.BadRequestError as error:
        out["impossible"].append(error.message)

out["fingerprints"] = [chat().system_fingerprint, chat(seed=6).system_fingerprint]
stream = api.chat.completions.create(model="tiny", messages=question, max_tokens=3, seed=5, stream=True)
out["fingerprints"] += [chunk.system_fingerprint for chunk in stream if chunk.choices[0].finish_reason]

opened = question + [{"role": "assistant", "content": "Once upon"}]
out["continued"] = [
    chat(opened, temperature=0, continue_final_message=True, add_generation_prompt=False).choices[0].message.content,
    chat(question + [{**opened[1], "prefix": True}], temperature=0).choices[0].message.content,
    api.completions.create(model="tiny", prompt="<|bos|><|user|>Hello<|assistant|>Once upon", max_tokens=24,
                           temperature=0).choices[0].text,
]
out["fresh"] = chat(opened, temperature=0).choices[0].message.content
print(json.dumps(out))
"#;

#[test]
fn the_openai_client_sends_other_servers_fields_and_they_work() {
    if !Download::Python.is_available() {
        return;
    }
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    site.start_controllers();
    site.start_agent("a1");
    let admin = site.admin(1);
    let golden = repository().join("tests/golden/llama");
    let folder = golden.to_str().expect("our paths are UTF-8");
    admin
        .json(&["models", "import", folder, "--name", "tiny"])
        .unwrap();
    admin.json(&["models", "deploy", "tiny"]).unwrap();
    admin.wait_ready("tiny", 1);
    let key = admin.create_key(&[]).unwrap();
    let client = site.client(1, Some(&key));

    let endpoint = format!("https://{}", client.address());
    let ca = site.pki().join("ca.pem");
    let tokenizer = golden.join("tokenizer.json");
    let arguments = [
        &endpoint,
        ca.to_str().unwrap(),
        &key,
        tokenizer.to_str().unwrap(),
    ];
    let output = python::run(python::interpreter(), PROGRAM, &arguments);
    assert!(output.success, "{}\n{}", output.stdout, output.stderr);
    let out: Value = serde_json::from_str(&output.stdout).unwrap();

    tokens_are_excluded(&out);
    answers_end_where_they_should(&out);
    answers_have_the_form(&out);
    assert_eq!(out["context"][1], "length", "the rest of max_tokens is cut");
    assert_eq!(out["beyond"], out["context"]);
    let impossible = out["impossible"].as_array().unwrap();
    assert!(
        impossible.len() == 2
            && impossible
                .iter()
                .all(|why| why.to_string().contains("contradict")),
        "{impossible:?}"
    );
    let fingerprints = out["fingerprints"].as_array().unwrap();
    assert_eq!(fingerprints.len(), 3);
    assert!(
        fingerprints.iter().all(|one| one == &fingerprints[0])
            && fingerprints[0].as_str().unwrap().starts_with("fp_"),
        "{fingerprints:?}"
    );
    let continued = &out["continued"];
    assert!(
        continued[0] == continued[2] && continued[1] == continued[2],
        "{continued}"
    );
    assert_ne!(out["fresh"], continued[0]);
    site.finish(&[]);
}

/// The text of an answer, which must have ended for this reason.
fn answer<'a>(out: &'a Value, name: &str, finish: &str) -> &'a str {
    assert_eq!(out[name][1], finish, "{name}: {out}");
    out[name][0].as_str().unwrap()
}

fn tokens_are_excluded(out: &Value) {
    let allowed = answer(out, "allowed", "length");
    assert_eq!(allowed.len(), 24);
    assert!(
        allowed.bytes().all(|b| b == b'x' || b == b'q') && allowed.contains("xq"),
        "{allowed}"
    );
    let bad = answer(out, "bad", "length");
    assert!(bad.len() == 24 && !bad.contains("xq"), "{bad}");
}

fn answers_end_where_they_should(out: &Value) {
    // With the same seed, all of them begin like this one.
    let allowed = answer(out, "allowed", "length");
    let end = allowed.find('q').unwrap();
    assert_eq!(answer(out, "stop", "stop"), &allowed[..end]);
    assert_eq!(answer(out, "included", "stop"), &allowed[..=end]);
    let least = answer(out, "least", "stop");
    assert!(
        least.len() >= 9 && least.bytes().all(|b| b == b'x'),
        "{least}"
    );
    let least = answer(out, "least_text", "stop");
    let end = 9 + allowed[9..].find('q').unwrap();
    assert_eq!(least, &allowed[..end]);
}

fn answers_have_the_form(out: &Value) {
    let choice = answer(out, "choice", "stop");
    assert!(["red", "green (light)"].contains(&choice), "{choice}");
    let regex = answer(out, "regex", "stop");
    assert!(
        regex.len() == 3 && regex.bytes().all(|b| b.is_ascii_digit()),
        "{regex}"
    );
    let object: Value = serde_json::from_str(answer(out, "json", "stop")).unwrap();
    assert!(
        object == json!({"a": 1}) || object == json!({"a": 2}),
        "{object}"
    );
}
