//! A newcomer's first minute: a real model with real weights answers a question, whole and
//! streamed.

use izar_tests::cli;
use izar_tests::client::Client;
use izar_tests::cluster::{Cluster, Options};
use izar_tests::prerequisites::Download;
use izar_tests::waiting;
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";

fn ask(question: &str, stream: bool) -> Value {
    json!({
        "model": "smollm2-135m",
        "messages": [{ "role": "user", "content": question }],
        "max_tokens": 40,
        "temperature": 0,
        "stream": stream,
    })
}

pub fn the_small_model_knows_the_capital_of_france() {
    if !Download::SmolLm2.is_available() {
        return;
    }
    let cluster = Options::model("smollm2-135m", 1, 1).start();
    // The ready file appears first.
    waiting::until("a curl line", || {
        let said = cluster.output();
        let endpoint = cluster.ready().endpoint;
        anyhow::ensure!(said.contains("curl") && said.contains(&endpoint), "{said}");
        Ok(())
    });
    let client = cluster.client();

    a_first_question_needs_no_settings(&client);
    other_commands_find_the_cluster_by_themselves(&cluster);
    let question = "What is the capital of France? Answer in one sentence.";
    let whole = client.post(CHAT, &ask(question, false)).unwrap();
    assert_eq!(whole.status, 200, "{}", whole.text());
    assert!(whole.content().contains("Paris"), "{}", whole.content());
    assert_eq!(
        whole.json()["choices"][0]["finish_reason"],
        "stop",
        "the model ends its own answer"
    );
    let streamed = client
        .stream(CHAT, &ask(question, true))
        .unwrap()
        .transcript()
        .unwrap();
    assert_eq!(streamed.text, whole.content(), "greedy answers are equal");
    assert!(
        streamed.done && streamed.events.len() > 3,
        "it came in pieces"
    );

    characters_are_never_split(&client);
    the_context_is_the_models(&client);
    cluster.finish(&[]);
}

pub fn a_pulled_model_is_served_within_one_percent_of_its_quality() {
    const MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";
    if !Download::Hub.is_available() {
        return;
    }
    let cluster = Options::echo(1, 1).start();
    let izar = |arguments: &[&str]| cluster.admin().json(arguments).unwrap();
    izar(&["models", "pull", MODEL, "--name", "smol"]);
    let deployed = izar(&["models", "deploy", "smol", "--wait"]);
    let mut question = ask("What is the capital of France?", false);
    question["model"] = "smol".into();
    let answer = cluster.client().post(CHAT, &question).unwrap();
    assert!(answer.content().contains("Paris"), "{}", answer.text());

    // The API does not score prompts, so the model is loaded again with the deployment's formats.
    let folder = cluster.dir().join("smol").display().to_string();
    izar(&["models", "pull", MODEL, "--to", &folder]);
    let option = |name: &str| {
        format!(
            "--{}={}",
            name.replace('_', "-"),
            deployed[name].as_str().unwrap()
        )
    };
    let formats = ["quant", "activations", "cache_type"].map(option);
    let mut line = vec![
        "quality",
        "--json",
        "--model",
        &folder,
        "--batch=0",
        "--quant=f16",
    ];
    line.extend(formats.iter().map(String::as_str));
    let measured = cli::run("acceptance", &line);
    assert!(measured.success, "{measured:?}");
    let report: Value = serde_json::from_str(&measured.stdout).unwrap();
    let [f16, served] = [0, 1].map(|at| report["formats"][at]["perplexity"].as_f64().unwrap());
    assert!((served / f16 - 1.0).abs() < 0.01, "{report}");
    cluster.finish(&[]);
}

/// `izar dev` sets sampling defaults, because such a small model sometimes rambles even at a
/// temperature of 0.2.
fn a_first_question_needs_no_settings(client: &Client) {
    let mut question = ask("What is the capital of France?", false);
    question.as_object_mut().unwrap().remove("temperature");
    for seed in 1..=3 {
        question["seed"] = seed.into();
        let answer = client.post(CHAT, &question).unwrap().content();
        assert!(answer.contains("Paris"), "seed {seed}: {answer}");
    }
}

fn other_commands_find_the_cluster_by_themselves(cluster: &Cluster) {
    let run = |arguments: &[&str]| cli::run_in("izar", arguments, &cluster.environment());
    let answer = run(&["chat", "--once", "What is the capital of France?"]);
    assert!(
        answer.success && answer.stdout.contains("Paris"),
        "{answer:?}"
    );
    let status = run(&["status"]);
    let doctor = run(&["doctor"]);
    assert!(
        status.success && status.stdout.contains("smollm2-135m"),
        "{status:?}"
    );
    assert!(
        doctor.stdout.contains("quorum") && !doctor.stdout.contains("FAILURE"),
        "{doctor:?}"
    );
}

/// Greedy text with multi-byte characters is the same whether it is streamed or not.
fn characters_are_never_split(client: &Client) {
    let question = "Repeat exactly: 你好，世界 🦊🦊 naïve café";
    let whole = client.post(CHAT, &ask(question, false)).unwrap().content();
    let streamed = client
        .stream(CHAT, &ask(question, true))
        .unwrap()
        .transcript()
        .unwrap();
    assert_eq!(streamed.text, whole);
    let broken = streamed
        .events
        .iter()
        .filter(|e| e.to_string().contains('\u{fffd}'))
        .count();
    assert!(
        broken <= 1,
        "only an answer cut off by its length may end in half a character: {}",
        streamed.text
    );
}

fn the_context_is_the_models(client: &Client) {
    let long = "word ".repeat(9000);
    let refused = client.post(CHAT, &ask(&long, false)).unwrap();
    assert_eq!(refused.status, 400, "{}", refused.text());
    let message = refused.error_message();
    assert!(
        message.contains("8192") && refused.json()["error"]["code"] == "context_length_exceeded",
        "{message}"
    );
}
