//! The real, unmodified `openai` package of Python gets embeddings, and `izar dev` serves a model
//! that makes useful ones.

use anyhow::Context;
use izar_tests::client::Client;
use izar_tests::cluster::Options;
use izar_tests::nodes::Site;
use izar_tests::prerequisites::Download;
use izar_tests::python;
use izar_tests::waiting::{self, DOWNLOAD_LIMIT};
use serde_json::{Value, json};

/// Takes the endpoint, the CA and an API key; prints one JSON object.
const PROGRAM: &str = r#"
import json, ssl, sys
import httpx, openai

endpoint, ca, key = sys.argv[1:]
http = httpx.Client(verify=ssl.create_default_context(cafile=ca))
api = openai.OpenAI(base_url=endpoint + "/v1", api_key=key, max_retries=0, http_client=http)
texts = ["one two three", "one two four", "zebra"]

def embed(**more):
    return api.embeddings.create(**{"model": "echo", "input": texts, **more})

def refused(**more):
    try:
        embed(**more)
    except openai.BadRequestError as error:
        return {"param": error.param, "message": str(error)}

out = {}
# Without a format, the package asks for base64 and returns numbers all the same.
packed, plain = embed(), embed(encoding_format="float")
out["packed"] = [one.embedding for one in packed.data]
out["plain"] = [one.embedding for one in plain.data]
out["usage"] = plain.usage.model_dump()
out["model"] = plain.model
out["tokens"] = embed(input=[list(b"one two three")], extra_body={"trust_token_ids": True}).data[0].embedding
out["short"] = embed(input="zebra", dimensions=4).data[0].embedding
# What LangChain sends for "tiktoken is great!", unless it is told to send text.
out["foreign"] = refused(input=[[83, 1609, 5963, 374, 2294, 0]])
out["empty"] = refused(input=["one", ""])
print(json.dumps(out))
"#;

#[test]
fn the_real_openai_client_gets_embeddings_in_either_format() {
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
    let client = site.client(1, Some(&key));
    let endpoint = format!("https://{}", client.address());
    let ca = site.pki().join("ca.pem");
    let arguments = [&endpoint, ca.to_str().unwrap(), &key];
    let output = python::run(python::interpreter(), PROGRAM, &arguments);
    assert!(output.success, "{}\n{}", output.stdout, output.stderr);
    let out: Value = serde_json::from_str(&output.stdout).unwrap();

    let packed = vectors(&out["packed"]);
    let plain = vectors(&out["plain"]);
    assert_eq!(packed.len(), 3, "{out}");
    for (packed, plain) in packed.iter().zip(&plain) {
        assert!((cosine(packed, plain) - 1.0).abs() < 1e-6, "{out}");
    }
    assert!(
        cosine(&plain[0], &plain[1]) > cosine(&plain[0], &plain[2]),
        "{out}"
    );
    assert_eq!(
        out["usage"],
        json!({"prompt_tokens": 30, "total_tokens": 30})
    );
    assert_eq!(
        (&out["model"], &out["tokens"]),
        (&json!("echo"), &out["packed"][0])
    );
    let short = vector(&out["short"]);
    let length = short.iter().map(|x| x * x).sum::<f64>().sqrt();
    assert!(short.len() == 4 && (length - 1.0).abs() < 1e-6, "{out}");
    let message = out["foreign"]["message"].as_str().unwrap();
    assert!(message.contains("check_embedding_ctx_length"), "{out}");
    assert_eq!(out["empty"]["param"], "input[1]", "{out}");

    waiting::until("a record of each request that ran", || {
        let turns = admin.turns_by_id()?;
        let finished = turns.values().filter(|turn| turn.outcome == "finished");
        anyhow::ensure!(turns.len() == 4 && finished.count() == 4, "{turns:?}");
        Ok(())
    });
    site.finish(&[]);
}

pub fn a_newcomer_gets_a_model_for_embeddings_beside_the_one_for_chats() {
    if !Download::Hub.is_available() {
        return;
    }
    let cluster = Options::model("smollm2-135m", 1, 1)
        .with_embeddings()
        .start();
    let client = cluster.client();
    let name = waiting::until_within("a model for embeddings", DOWNLOAD_LIMIT, || {
        let models = client.get("/v1/models")?.json();
        let ids = models["data"].as_array().into_iter().flatten();
        let found = ids
            .filter_map(|model| model["id"].as_str())
            .find(|id| id.contains("minilm"));
        found.map(str::to_owned).with_context(|| models.to_string())
    });
    cluster.admin().wait_ready(&name, 1);
    let models = client.get("/v1/models").unwrap().json();
    assert_eq!(
        models["data"][0]["id"], "smollm2-135m",
        "many clients chat with the first model"
    );

    let texts = [
        "What is the capital of France?",
        "Paris is in France.",
        "Cats sleep all day.",
    ];
    let body = json!({"model": name, "input": texts});
    let embedded = client.post("/v1/embeddings", &body).unwrap();
    assert_eq!(embedded.status, 200, "{}", embedded.text());
    let data = embedded.json()["data"].take();
    let vectors = [0, 1, 2].map(|at| vector(&data[at]["embedding"]));
    assert_eq!(vectors[0].len(), 384);
    assert!(cosine(&vectors[0], &vectors[1]) > 0.5);
    assert!(cosine(&vectors[0], &vectors[2]) < 0.3);
    documents_are_ranked(&client, &name);
    waiting::until_within("a model for rankings", DOWNLOAD_LIMIT, || {
        anyhow::ensure!(cluster.output().contains("ready, for rankings"));
        Ok(())
    });
    the_cross_encoder_scores_like_sentence_transformers(&client);
    each_model_is_asked_for_what_it_makes(&client, &name);
    waiting::until("the line that says so", || {
        anyhow::ensure!(cluster.output().contains("ready, for embeddings"));
        Ok(())
    });
    cluster.finish(&[]);
}

fn documents_are_ranked(client: &Client, model: &str) {
    let body = json!({
        "model": model,
        "query": "What is the capital of France?",
        "documents": ["Cats sleep all day.", "Paris is in France."],
    });
    let ranked = client.post("/v1/rerank", &body).unwrap();
    assert_eq!(ranked.json()["results"][0]["index"], 1, "{}", ranked.text());
}

fn the_cross_encoder_scores_like_sentence_transformers(client: &Client) {
    let mut body = json!({
        "model": "ms-marco-reranker",
        "query": "What is the capital of France?",
        "documents": ["Cats sleep all day.", "Paris is in France.", "Paris is the capital of France."],
    });
    let ranked = client.post("/v1/rerank", &body).unwrap().json();
    // The logits of `CrossEncoder.predict` in sentence-transformers 6.3.0.
    for (place, (index, logit)) in [(2, 8.5007), (1, -1.0508), (0, -11.1248)]
        .into_iter()
        .enumerate()
    {
        let result = &ranked["results"][place];
        assert_eq!(result["index"], index, "{ranked}");
        let score = result["relevance_score"].as_f64().unwrap();
        assert!(
            ((score / (1.0 - score)).ln() - logit).abs() < 0.05,
            "{ranked}"
        );
    }

    let answer_at_end = "Cats sleep all day. ".repeat(150) + "Paris is the capital of France.";
    body["documents"] = json!([answer_at_end]);
    let score = |ranked: &Value| ranked["results"][0]["relevance_score"].as_f64().unwrap();
    let whole = client.post("/v1/rerank", &body).unwrap().json();
    body["truncate_prompt_tokens"] = json!(-1);
    let cut = client.post("/v1/rerank", &body).unwrap().json();
    assert_eq!(cut["usage"]["total_tokens"], 512, "{cut}");
    assert!(score(&whole) > 10.0 * score(&cut), "{whole} {cut}");
    body["max_tokens_per_doc"] = json!(10);
    body["max_tokens_per_query"] = json!(2);
    let short = client.post("/v1/rerank", &body).unwrap().json();
    assert_eq!(short["usage"]["total_tokens"], 15, "{short}");
}

fn each_model_is_asked_for_what_it_makes(client: &Client, model: &str) {
    let chat = json!({"model": model, "messages": [{"role": "user", "content": "hi"}]});
    let input = json!({"model": "smollm2-135m", "input": "hi"});
    for (path, body, other) in [
        ("/v1/chat/completions", chat, "smollm2-135m"),
        ("/v1/embeddings", input, model),
        (
            "/v1/embeddings",
            json!({"model": "ms-marco-reranker", "input": "hi"}),
            model,
        ),
    ] {
        let refused = client.post(path, &body).unwrap();
        let message = refused.error_message();
        assert!(
            refused.status == 400 && message.ends_with(&format!("use {other}")),
            "{path}: {message}"
        );
    }
}

fn vector(json: &Value) -> Vec<f64> {
    let numbers = json.as_array().unwrap_or_else(|| panic!("{json}"));
    numbers.iter().map(|x| x.as_f64().unwrap()).collect()
}

fn vectors(json: &Value) -> Vec<Vec<f64>> {
    json.as_array().unwrap().iter().map(vector).collect()
}

fn cosine(a: &[f64], b: &[f64]) -> f64 {
    let product = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
    product(a, b) / (product(a, a) * product(b, b)).sqrt()
}
