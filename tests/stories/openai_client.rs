//! The real, unmodified `openai` package of Python gets answers and raises its own exceptions. It
//! and npm's package also read answers that start late and pause for longer than the keep-alive
//! interval.

use izar_tests::client::Client;
use izar_tests::nodes::Site;
use izar_tests::prerequisites::Download;
use izar_tests::{openai, python};
use serde_json::{Value, json};

/// Takes the endpoint, the CA, an API key, the name of a scenario and the file of its hold, if it has
/// one. Prints one JSON object.
const PROGRAM: &str = r#"
import json, os, sys, httpx, openai, ssl

endpoint, ca, key, what, hold = sys.argv[1:]
context = ssl.create_default_context(cafile=ca)
def client(key, max_retries=0, **http):
    return openai.OpenAI(base_url=endpoint + "/v1", api_key=key, max_retries=max_retries, http_client=httpx.Client(verify=context, **http))
api = client(key)
question = [{"role": "user", "content": "What is the capital of France?"}]

def raised(call):
    try:
        call()
    except openai.APIStatusError as error:
        return {"class": type(error).__name__, "status": error.status_code, "message": str(error),
                "param": error.param, "request_id": error.request_id,
                "retry_after": error.response.headers.get("retry-after")}
    return {"class": None}

def ask(**more):
    return api.chat.completions.create(**{"model": "slow", "messages": question, "max_tokens": 8, "seed": 3, **more})

def stream(**more):
    return api.chat.completions.create(
        **{"model": "slow", "messages": question, "max_tokens": 8, "seed": 3, "stream": True,
           "stream_options": {"include_usage": True}, **more})

out = {}
if what == "answers":
    whole = ask()
    out["whole"] = whole.choices[0].message.content
    out["finish"] = whole.choices[0].finish_reason
    out["usage"] = whole.usage.model_dump()
    pieces, usage = [], None
    for chunk in stream():
        if chunk.choices and chunk.choices[0].delta.content:
            pieces.append(chunk.choices[0].delta.content)
        if chunk.usage:
            usage = chunk.usage.model_dump()
    out["pieces"], out["stream_usage"] = pieces, usage
    out["models"] = [model.id for model in api.models.list()]
    completion = api.completions.create(model="slow", prompt="Once", max_tokens=3)
    out["completion"] = completion.choices[0].text
elif what == "harness":
    # The requests of lm-evaluation-harness (`local-completions`): it scores batches of tokens, and completes texts.
    batch = [list(b"The capital of France is Paris"), list(b"2 + 2 = 4")]
    score = {"model": "slow", "prompt": batch, "temperature": 0, "max_tokens": 1, "logprobs": 1, "seed": 1234, "echo": True}
    out["scored"] = api.completions.create(**score).model_dump()
    streamed = [chunk.model_dump() for chunk in api.completions.create(**score, stream=True)]
    out["streamed"] = [choice for chunk in streamed for choice in chunk["choices"] if choice["text"]]
    out["alone"] = api.completions.create(**{**score, "prompt": "2 + 2 = 4", "max_tokens": 0}).model_dump()
    texts = api.completions.create(model="slow", prompt=["Once", "Twice"], temperature=0, max_tokens=3, stop=["\n\n"], seed=1234)
    out["texts"] = [choice.text for choice in texts.choices]
elif what == "errors":
    out["400"] = raised(lambda: ask(temperature=9))
    out["401"] = raised(lambda: client("sk-wrong").models.list())
    out["404"] = raised(lambda: ask(model="gpt-9"))
elif what == "429":
    running = stream(max_tokens=100)
    next(iter(running))
    # With its usual retries: it would sleep through Retry-After each time.
    attempts = []
    patient = client(key, max_retries=2, event_hooks={"request": [attempts.append]}).chat.completions
    late = {"model": "slow", "messages": question, "extra_headers": {"x-izar-deadline-ms": "200"}}
    out["429"] = raised(lambda: patient.create(**late))
    out["attempts"] = len(attempts)
    os.remove(hold)
    out["waited"] = ask().choices[0].message.content
    running.close()
elif what == "503":
    out["503"] = raised(lambda: ask())
print(json.dumps(out))
"#;

fn run(client: &Client, site: &Site, key: &str, what: &str) -> Value {
    let hold = (what == "429").then(|| site.hold("slow", 5));
    let hold_file = hold
        .as_ref()
        .map_or("", |hold| hold.file().to_str().unwrap());
    let endpoint = format!("https://{}", client.address());
    let ca = site.pki().join("ca.pem");
    let output = python::run(
        python::interpreter(),
        PROGRAM,
        &[&endpoint, ca.to_str().unwrap(), key, what, hold_file],
    );
    assert!(
        output.success,
        "{what}: {}\n{}",
        output.stdout, output.stderr
    );
    serde_json::from_str(&output.stdout)
        .unwrap_or_else(|error| panic!("{what}: {error}: {}", output.stdout))
}

pub fn the_real_openai_client_gets_answers_and_its_own_exceptions() {
    if !Download::Python.is_available() {
        return;
    }
    let mut site = Site::new(1, false);
    site.edit_config("c1", "[log]", "[limits]\nstream_silence_ms = 200\n\n[log]");
    site.start_controllers();
    let admin = site.admin(1);
    admin.deploy_echo("slow", 1, 5, 20);
    let key = admin.create_key(&[]).unwrap();
    let client = site.client(1, Some(&key));

    let early = run(&client, &site, &key, "503");
    check_exception(&early["503"], "InternalServerError", 503);
    assert!(early["503"]["retry_after"].is_string());
    site.start_agent("a1");
    site.admin(1).wait_ready("slow", 1);
    // Its first token arrives after the head of the response.
    site.admin(1).deploy_echo("pausing", 1, 3300, 700);
    site.admin(1).wait_ready("pausing", 1);
    std::thread::scope(|scope| {
        for reader in openai::readers(&site.pki().join("ca.pem")) {
            let messages = json!([{ "role": "user", "content": "What is the capital of France?" }]);
            let body = json!({ "model": "pausing", "messages": messages, "max_tokens": 4, "seed": 3, "stream": true });
            let client = &client;
            scope.spawn(move || {
                let heard = reader.read(&[client], &body, || ());
                assert!(
                    heard.text.chars().count() > 1 && heard.finish.as_deref() == Some("length"),
                    "{heard:?}"
                );
            });
        }
        answers_and_exceptions(&client, &site, &key);
    });
    site.finish(&[]);
}

fn answers_and_exceptions(client: &Client, site: &Site, key: &str) {
    let answers = run(client, site, key, "answers");
    let pieces: Vec<&str> = answers["pieces"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(Value::as_str)
        .collect();
    assert_eq!(answers["whole"], pieces.concat(), "{answers}");
    assert!(
        pieces.len() > 1 && answers["finish"] == "length",
        "{answers}"
    );
    assert_eq!(answers["usage"]["completion_tokens"], 8, "{answers}");
    assert_eq!(
        answers["usage"]["total_tokens"], answers["stream_usage"]["total_tokens"],
        "{answers}"
    );
    assert_eq!(answers["models"], json!(["pausing", "slow"]));
    assert!(!answers["completion"].as_str().unwrap().is_empty());

    check_harness(&run(client, site, key, "harness"));
    let errors = run(client, site, key, "errors");
    check_exception(&errors["400"], "BadRequestError", 400);
    assert_eq!(errors["400"]["param"], "temperature");
    check_exception(&errors["401"], "AuthenticationError", 401);
    check_exception(&errors["404"], "NotFoundError", 404);
    let single = site
        .admin(1)
        .create_key(&["--max-concurrent", "1"])
        .unwrap();
    let busy = run(client, site, &single, "429");
    check_exception(&busy["429"], "RateLimitError", 429);
    assert!(busy["429"]["retry_after"].is_string());
    assert_eq!(
        busy["attempts"], 1,
        "it asked again for what is of no use then: {busy}"
    );
    assert!(
        !busy["waited"].as_str().unwrap().is_empty(),
        "a request without a deadline waits for the running one: {busy}"
    );
}

/// Evaluation harnesses expect an entry for each token of each prompt, without a log-probability
/// for the first, and one more entry for the token that they have to request.
fn check_harness(out: &Value) {
    let prompts = ["The capital of France is Paris", "2 + 2 = 4"];
    let choices = out["scored"]["choices"].as_array().expect("choices");
    assert_eq!(choices.len(), 2, "{out}");
    for ((index, prompt), choice) in (0..).zip(prompts).zip(choices) {
        let logprobs = &choice["logprobs"];
        let entries = |name: &str| {
            logprobs[name]
                .as_array()
                .unwrap_or_else(|| panic!("{name}: {choice}"))
        };
        for name in ["tokens", "token_logprobs", "top_logprobs", "text_offset"] {
            assert_eq!(entries(name).len(), prompt.len() + 1, "{name}: {choice}");
        }
        assert!(
            entries("token_logprobs")[0].is_null() && entries("top_logprobs")[0].is_null(),
            "{choice}"
        );
        assert!(
            entries("token_logprobs")[1..].iter().all(Value::is_number),
            "{choice}"
        );
        assert!(
            (0..)
                .zip(entries("text_offset"))
                .all(|(place, offset)| *offset == place),
            "{choice}"
        );
        assert!(
            choice["index"] == index && choice["text"].as_str().unwrap().starts_with(prompt),
            "{choice}"
        );
        let streamed = &out["streamed"][index as usize];
        assert_eq!(
            (&streamed["text"], &streamed["logprobs"]),
            (&choice["text"], logprobs)
        );
    }
    let usage = &out["scored"]["usage"];
    assert_eq!(
        (
            usage["prompt_tokens"].as_u64(),
            usage["completion_tokens"].as_u64()
        ),
        (Some(39), Some(2))
    );
    let alone = &out["alone"]["choices"][0];
    assert_eq!(
        (
            &alone["text"],
            alone["logprobs"]["tokens"].as_array().unwrap().len()
        ),
        (&json!("2 + 2 = 4"), 9)
    );
    assert_eq!(out["texts"].as_array().unwrap().len(), 2, "{out}");
}

fn check_exception(raised: &Value, class: &str, status: u64) {
    assert_eq!(
        (raised["class"].as_str(), raised["status"].as_u64()),
        (Some(class), Some(status)),
        "{raised}"
    );
    assert!(raised["request_id"].is_string(), "{raised}");
}
