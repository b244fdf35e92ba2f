//! Tests of every field: which values are accepted, what they mean, and how others are refused.

use super::*;
use izar_common::chat::OutputGrammar;

fn options(body: &str) -> Result<GenerationOptions, Error> {
    of(CompletionKind::Chat, body)
}

fn of(kind: CompletionKind, body: &str) -> Result<GenerationOptions, Error> {
    let parameters: Parameters = Parameters::parse(kind, body.as_bytes())?;
    parameters.into_options(kind)
}

fn check(body: &str, field: &str, words: &str) {
    let error = options(body).expect_err(body);
    assert_eq!(error.http_spec().status, 400, "{body}");
    assert_eq!(error.field(), Some(field), "{body}: {error}");
    assert!(
        error.to_string().contains(words) && error.to_string().contains(field),
        "{body}: {error}"
    );
}

#[test]
fn errors_about_invalid_values_name_the_field() {
    check(r#"{"temperature": 2.1}"#, "temperature", "2.1");
    check(r#"{"temperature": -0.5}"#, "temperature", "from 0 to 2");
    check(
        r#"{"temperature": "hot"}"#,
        "temperature",
        "expected a number",
    );
    check(r#"{"top_p": -0.1}"#, "top_p", "above 0");
    check(r#"{"top_p": 1.5}"#, "top_p", "at most 1");
    check(r#"{"top_k": -2}"#, "top_k", "-2");
    check(r#"{"top_k": 1e300}"#, "top_k", "a whole number");
    check(r#"{"seed": 1e19, "n": 1.5}"#, "n", "a whole number");
    check(r#"{"max_tokens": 0}"#, "max_tokens", "at least 1");
    check(
        r#"{"max_completion_tokens": -3, "max_tokens": 5}"#,
        "max_completion_tokens",
        "-3",
    );
    check(r#"{"max_tokens": 6000.5}"#, "max_tokens", "6000.5");
    check(r#"{"seed": "x"}"#, "seed", "invalid type");
    check(r#"{"stop": 5}"#, "stop", "a string or an array");
    check(r#"{"stop": [5]}"#, "stop[0]", "invalid type");
    check(&format!(r#"{{"stop": {:?}}}"#, vec!["x"; 65]), "stop", "65");
    check(r#"{"stream": "yes"}"#, "stream", "invalid type");
}

#[test]
fn harmless_values_that_clients_send_are_accepted() {
    let body =
        r#"{"stop": ["", "a"], "stream_options": {"include_usage": true}, "verbosity": "low"}"#;
    let options = options(body).unwrap();
    assert_eq!(options.stop_strings, ["a"]);
    assert!(!options.include_usage);
}

#[test]
fn penalties_and_biases_have_ranges() {
    check(r#"{"min_p": 1.1}"#, "min_p", "from 0 to 1");
    check(
        r#"{"repetition_penalty": 0}"#,
        "repetition_penalty",
        "above 0 and at most 2",
    );
    check(
        r#"{"frequency_penalty": 2.5}"#,
        "frequency_penalty",
        "from -2 to 2",
    );
    check(
        r#"{"presence_penalty": -3}"#,
        "presence_penalty",
        "from -2 to 2",
    );
    check(r#"{"logit_bias": {"x": 1}}"#, "logit_bias", "`x`");
    check(
        r#"{"logit_bias": {"5": 101}}"#,
        "logit_bias",
        "from -100 to 100",
    );
    check(
        r#"{"logit_bias": {"5": 1, "05": 2}}"#,
        "logit_bias",
        "5 twice",
    );
    check(
        r#"{"logit_bias": {"5": "much"}}"#,
        "logit_bias.5",
        "invalid type",
    );
    let many: BTreeMap<String, f64> = (0..1025).map(|token| (token.to_string(), 1.0)).collect();
    check(
        &serde_json::json!({"logit_bias": many}).to_string(),
        "logit_bias",
        "at most 1024",
    );
    let options =
        options(r#"{"logit_bias": {"10": -100, "9": 1.5}, "min_p": 0.1, "presence_penalty": -2}"#)
            .unwrap();
    assert_eq!(options.logit_bias, [(9, 1.5), (10, -100.0)]);
    assert_eq!(
        (
            options.min_p,
            options.presence_penalty,
            options.frequency_penalty
        ),
        (Some(0.1), -2.0, 0.0)
    );
}

#[test]
fn the_number_of_choices_is_limited() {
    check(r#"{"n": 0}"#, "n", "from 1 to 8");
    check(r#"{"n": 9}"#, "n", "from 1 to 8");
    assert_eq!(
        options(r#"{"n": 8, "best_of": 8}"#).unwrap().choice_count,
        8
    );
}

#[test]
fn chats_and_completions_request_log_probabilities_differently() {
    let chat = |body| options(body).unwrap().logprobs;
    assert_eq!(chat(r#"{"logprobs": true}"#), Some(0));
    assert_eq!(chat(r#"{"logprobs": true, "top_logprobs": 20}"#), Some(20));
    assert_eq!(chat(r#"{"logprobs": false, "top_logprobs": null}"#), None);
    check(
        r#"{"logprobs": true, "top_logprobs": 21}"#,
        "top_logprobs",
        "from 0 to 20",
    );
    check(
        r#"{"top_logprobs": 2}"#,
        "top_logprobs",
        "only allowed with `logprobs`",
    );
    check(r#"{"logprobs": 2}"#, "logprobs", "true or false");
    check(
        r#"{"logprobs": "yes"}"#,
        "logprobs",
        "expected true, false or a whole number",
    );
    let completion = |body| of(CompletionKind::Completion, body).map(|options| options.logprobs);
    assert_eq!(completion(r#"{"logprobs": 0}"#), Ok(Some(0)));
    assert_eq!(completion(r#"{"logprobs": null}"#), Ok(None));
    assert_eq!(
        completion(r#"{"logprobs": -1}"#).unwrap_err().field(),
        Some("logprobs")
    );
    assert_eq!(
        completion(r#"{"logprobs": true}"#).unwrap_err().field(),
        Some("logprobs")
    );
}

#[test]
fn a_response_format_becomes_a_grammar_or_an_error_with_its_path() {
    let grammar = |body| options(body).unwrap().grammar;
    assert_eq!(
        grammar(r#"{"response_format": {"type": "json_object"}}"#),
        Some(OutputGrammar::JsonObject)
    );
    let schema = r#"{"response_format": {"type": "json_schema", "json_schema": {"name": "a-1", "strict": true,
        "schema": {"type": "object", "properties": {"z": {}, "a": {}}}}}}"#;
    let text = r#"{"type":"object","properties":{"z":{},"a":{}}}"#;
    assert_eq!(
        grammar(schema),
        Some(OutputGrammar::JsonSchema(text.into())),
        "properties stay in the client's order"
    );
    assert_eq!(
        grammar(r#"{"guided_regex": "a+"}"#),
        Some(OutputGrammar::Regex("a+".into()))
    );
    let both = r#"{"guided_regex": "a+", "response_format": {"type": "text"}}"#;
    assert_eq!(grammar(both), Some(OutputGrammar::Regex("a+".into())));
    let schema = |schema: &str, more: &str| {
        let format = format!(r#"{{"name": "a", "schema": {schema}}}"#);
        format!(
            r#"{{"response_format": {{"type": "json_schema", "json_schema": {format}}}{more}}}"#
        )
    };
    let spaced = "{\n  \"a b\\\" \\\\\" : [ \"c d\", 1 ] }";
    let text = r#"{"a b\" \\":["c d",1]}"#;
    assert_eq!(
        grammar(&schema(spaced, "")),
        Some(OutputGrammar::JsonSchema(text.into())),
        "white space in strings stays"
    );
    // Parsing this number would fail.
    assert!(
        options(&schema(r#"{"const": 1e999}"#, "")).is_ok(),
        "the schema is not parsed here"
    );
    check(
        &schema("{}", r#", "temperature": "hot""#),
        "temperature",
        "invalid type",
    );
    check(
        r#"{"response_format": {"type": "xml"}}"#,
        "response_format.type",
        "json_object",
    );
    check(
        r#"{"response_format": {}}"#,
        "response_format.type",
        "json_object",
    );
    check(
        r#"{"response_format": "json"}"#,
        "response_format",
        "invalid type",
    );
    check(
        r#"{"response_format": {"type": "json_schema"}}"#,
        "response_format.json_schema",
        "required",
    );
    let nameless = r#"{"response_format": {"type": "json_schema", "json_schema": {"schema": {}}}}"#;
    check(nameless, "response_format.json_schema.name", "letters");
    let empty = r#"{"response_format": {"type": "json_schema", "json_schema": {"name": "a", "schema": []}}}"#;
    check(empty, "response_format.json_schema.schema", "an object");
    let two = r#"{"guided_regex": "a+", "response_format": {"type": "json_object"}}"#;
    check(two, "guided_regex", "cannot be combined");
    check(
        r#"{"guided_regex": "a", "ignore_eos": true}"#,
        "ignore_eos",
        "cannot be combined",
    );
}

#[test]
fn other_servers_fields_give_an_answer_the_same_forms() {
    let regex = |text: &str| OutputGrammar::Regex(text.to_owned());
    let schema = || OutputGrammar::JsonSchema(r#"{"type":"object"}"#.to_owned());
    let lark = || OutputGrammar::Lark("a: b".to_owned());
    for (body, field, grammar) in [
        (
            r#"{"guided_json": {"type": "object"}}"#,
            "guided_json",
            schema(),
        ),
        (
            r#"{"guided_json": "{\"type\": \"object\"}"}"#,
            "guided_json",
            schema(),
        ),
        (
            r#"{"guided_json_object": true}"#,
            "guided_json_object",
            OutputGrammar::JsonObject,
        ),
        (
            r#"{"guided_choice": ["yes", "a.b"]}"#,
            "guided_choice",
            OutputGrammar::Choice(vec!["yes".into(), "a.b".into()]),
        ),
        (
            r#"{"json_schema": {"type": "object"}}"#,
            "json_schema",
            schema(),
        ),
        (r#"{"regex": "a+"}"#, "regex", regex("a+")),
        (
            r#"{"response_format": {"type": "json_object", "schema": {"type": "object"}}}"#,
            "response_format",
            schema(),
        ),
        (
            r#"{"structured_outputs": {"json": {"type": "object"}}}"#,
            "structured_outputs.json",
            schema(),
        ),
        (
            r#"{"structured_outputs": {"choice": ["a"]}}"#,
            "structured_outputs.choice",
            OutputGrammar::Choice(vec!["a".into()]),
        ),
        (r#"{"grammar": "a: b"}"#, "grammar", lark()),
        (r#"{"ebnf": "a: b"}"#, "ebnf", lark()),
        (r#"{"guided_grammar": "a: b"}"#, "guided_grammar", lark()),
        (
            r#"{"structured_outputs": {"grammar": "a: b"}}"#,
            "structured_outputs.grammar",
            lark(),
        ),
    ] {
        let options = options(body).unwrap();
        assert_eq!(options.format_field, Some(field), "{body}");
        assert_eq!(options.grammar, Some(grammar), "{body}");
    }
    let neutral =
        r#"{"guided_choice": [], "guided_json_object": false, "json_schema": {}, "regex": ""}"#;
    assert_eq!(options(neutral).unwrap().grammar, None);
    check(r#"{"guided_json": [1]}"#, "guided_json", "a JSON schema");
    check(
        r#"{"guided_choice": ["a"], "regex": "a"}"#,
        "regex",
        "cannot be combined with `guided_choice`",
    );
}

/// The fields that SillyTavern adds to every completion for an unknown server.
#[test]
fn sillytaverns_defaults_are_accepted() {
    let body = r#"{"max_new_tokens": 250, "max_tokens": 250, "n_predict": 250, "num_predict": 250,
        "typical_p": 1, "min_p": 0, "repetition_penalty": 1, "repeat_penalty": 1, "repeat_last_n": 0, "top_k": 0,
        "min_tokens": 0, "smoothing_factor": 0, "dry_multiplier": 0, "dry_base": 1.75, "stop": ["\nYou:"],
        "dry_sequence_breakers": "[\"\\n\"]", "ignore_eos": false, "skip_special_tokens": true,
        "include_reasoning": true, "mirostat": 0, "mirostat_tau": 5, "xtc_threshold": 0.1, "xtc_probability": 0,
        "top_n_sigma": 0, "min_keep": 0, "guidance_scale": 1, "negative_prompt": "", "num_ctx": 8192}"#;
    let options = of(CompletionKind::Completion, body).unwrap();
    assert_eq!(options.max_tokens, Some(250));
}

#[test]
fn long_prompts_can_be_truncated() {
    let truncation = |body| options(body).unwrap().truncation.unwrap();
    let kept = truncation(r#"{"truncate_prompt_tokens": 9, "truncation_side": "right"}"#);
    assert_eq!((kept.max_tokens, kept.keeps_beginning), (Some(9), true));
    let kept = truncation(r#"{"truncate_prompt_tokens": -1}"#);
    assert_eq!((kept.max_tokens, kept.keeps_beginning), (None, false));
    check(
        r#"{"truncate_prompt_tokens": 0}"#,
        "truncate_prompt_tokens",
        "at least 1",
    );
    check(r#"{"truncation_side": "top"}"#, "truncation_side", "left");
}

#[test]
fn unsupported_fields_are_refused_instead_of_silently_ignored() {
    check(r#"{"best_of": 2}"#, "best_of", "it must equal `n`");
    check(r#"{"suffix": "x"}"#, "suffix", "not supported");
    for (body, field) in [
        (r#"{"tools": [{"function": {"name": "f"}}]}"#, "tools"),
        (r#"{"reasoning_effort": "low"}"#, "reasoning_effort"),
    ] {
        let error = of(CompletionKind::Completion, body).unwrap_err();
        assert_eq!(error.field(), Some(field), "{error}");
        assert!(error.to_string().contains("only for chats"), "{error}");
    }
}

#[test]
fn default_values_and_unknown_fields_are_accepted() {
    let body = r#"{"n": 1, "tools": [], "logprobs": false, "response_format": {"type": "text"}, "logit_bias": {},
        "presence_penalty": 0, "frequency_penalty": 0.0, "tool_choice": "none", "modalities": ["text"],
        "temperature": null, "stop": null, "stream_options": null, "user": "u", "store": true, "metadata": {"a": 1}}"#;
    let options = options(body).unwrap();
    assert_eq!(
        (
            options.temperature,
            options.top_p,
            options.top_k,
            options.max_tokens
        ),
        (None, None, None, None)
    );
    assert_eq!(
        (
            options.choice_count,
            options.logprobs,
            options.grammar,
            options.logit_bias.len()
        ),
        (1, None, None, 0)
    );
    assert!(options.stop_strings.is_empty() && !options.stream && options.seed.is_none());
}

#[test]
fn values_become_options() {
    let body = r#"{"temperature": 0, "top_p": 0.5, "top_k": 7, "seed": -2, "stop": ["a", "b"], "stream": true,
        "stream_options": {"include_usage": true}, "max_tokens": 3, "max_completion_tokens": 4, "ignore_eos": true}"#;
    let options = options(body).unwrap();
    assert_eq!(
        (options.temperature, options.top_p, options.top_k),
        (Some(0.0), Some(0.5), Some(7))
    );
    assert_eq!(
        (options.seed, options.max_tokens, options.ignore_eos),
        (Some(u64::MAX - 1), Some(4), true)
    );
    assert_eq!(options.stop_strings, ["a", "b"]);
    assert!(options.stream && options.include_usage);
}

#[test]
fn a_whole_number_may_have_a_decimal_point() {
    let body = r#"{"top_k": 5.0, "seed": 42.0, "max_tokens": 24.0, "n": 2.0, "best_of": 2.0, "logprobs": true,
        "top_logprobs": 3.0}"#;
    let given = options(body).unwrap();
    assert_eq!(
        (given.top_k, given.seed, given.max_tokens),
        (Some(5), Some(42), Some(24))
    );
    assert_eq!((given.choice_count, given.logprobs), (2, Some(3)));
    assert_eq!(
        of(CompletionKind::Completion, r#"{"logprobs": 2.0}"#)
            .unwrap()
            .logprobs,
        Some(2)
    );
    assert_eq!(
        options(r#"{"seed": 18446744073709551615}"#).unwrap().seed,
        Some(u64::MAX)
    );
}

#[test]
fn values_that_mean_not_set_on_other_servers_mean_the_same_here() {
    for top_k in [-1, 0] {
        assert_eq!(
            options(&format!(r#"{{"top_k": {top_k}}}"#)).unwrap().top_k,
            Some(0),
            "no limit"
        );
    }
    assert_eq!(
        options(r#"{"top_p": 0}"#).unwrap().top_p,
        Some(f32::MIN_POSITIVE),
        "only the most probable token is kept"
    );
    let body = r#"{"seed": -1, "max_tokens": -1, "repetition_penalty": 1.0, "min_p": 0, "top_p": 1, "logit_bias": [],
        "stream_options": {"include_usage": false}, "guided_regex": "", "n": null, "stop": [], "top_k": null}"#;
    let neutral = options(body).unwrap();
    assert_eq!(
        neutral,
        GenerationOptions {
            min_p: Some(0.0),
            top_p: Some(1.0),
            repetition_penalty: Some(1.0),
            ..options("{}").unwrap()
        }
    );
    let completion = |body| of(CompletionKind::Completion, body).unwrap().max_tokens;
    assert_eq!(
        completion(r#"{"max_tokens": 18446744073709551616}"#),
        Some(u64::MAX)
    );
    assert_eq!(
        (completion("{}"), completion(r#"{"max_tokens": -1}"#)),
        (Some(16), None)
    );
    assert_eq!(
        of(CompletionKind::Completion, r#"{"top_logprobs": 0}"#)
            .unwrap()
            .logprobs,
        None
    );
}

#[test]
fn an_answer_can_have_a_minimum_and_more_ends() {
    let body = r#"{"min_tokens": 5, "stop": "a", "stop_token_ids": [9, 7, 9.0], "include_stop_str_in_output": true}"#;
    assert_eq!(
        options(body).unwrap(),
        GenerationOptions {
            min_tokens: 5,
            stop_strings: vec!["a".into()],
            stop_tokens: vec![7, 9],
            include_stop: true,
            ..GenerationOptions::default()
        }
    );
    assert!(options(r#"{"no_stop_trim": true}"#).unwrap().include_stop);
    check(
        r#"{"min_tokens": 5, "max_tokens": 4}"#,
        "min_tokens",
        "limited to 4 tokens",
    );
    check(r#"{"min_tokens": -1}"#, "min_tokens", "from 0");
    check(r#"{"stop_token_ids": [-1]}"#, "stop_token_ids", "-1");
    check(
        &format!(r#"{{"stop_token_ids": {:?}}}"#, vec![1; 4097]),
        "stop_token_ids",
        "at most 4096",
    );
}

#[test]
fn tokens_and_words_can_be_excluded() {
    let excluded = options(r#"{"bad_words": ["no", " way"], "allowed_token_ids": [3, 1]}"#);
    let excluded = excluded.unwrap();
    assert_eq!(excluded.bad_words, ["no", " way"]);
    assert_eq!(excluded.allowed_tokens, [1, 3]);
    check(r#"{"bad_words": ["a", " "]}"#, "bad_words", "bad_words[1]");
    check(
        &format!(r#"{{"bad_words": {:?}}}"#, vec!["a"; 257]),
        "bad_words",
        "at most 256",
    );
}

#[test]
fn other_servers_names_mean_the_same() {
    let aliases = options(r#"{"n_predict": 7, "repeat_penalty": 1.5}"#).unwrap();
    assert_eq!(
        (aliases.max_tokens, aliases.repetition_penalty),
        (Some(7), Some(1.5))
    );
    let both =
        r#"{"n_predict": 7, "max_tokens": 8, "repeat_penalty": 1.5, "repetition_penalty": 1.1}"#;
    let both = options(both).unwrap();
    let probabilities = |kind| of(kind, r#"{"n_probs": 3}"#).map(|options| options.logprobs);
    assert_eq!(probabilities(CompletionKind::Completion), Ok(Some(3)));
    assert_eq!(
        probabilities(CompletionKind::Chat).unwrap_err().field(),
        Some("n_probs")
    );
    let last = |last: i32| {
        options(&format!(
            r#"{{"repeat_penalty": 1.5, "repeat_last_n": {last}}}"#
        ))
        .map(|options| options.repetition_penalty)
    };
    assert_eq!((last(-1), last(0)), (Ok(Some(1.5)), Ok(Some(1.0))));
    assert_eq!(last(64).unwrap_err().field(), Some("repeat_last_n"));
    assert_eq!(
        (both.max_tokens, both.repetition_penalty),
        (Some(8), Some(1.1))
    );
}

#[test]
fn the_model_is_required() {
    for body in ["{}", r#"{"model": ""}"#, r#"{"model": null}"#] {
        let parameters: Parameters =
            Parameters::parse(CompletionKind::Chat, body.as_bytes()).unwrap();
        let error = parameters.model().unwrap_err();
        assert_eq!(error.field(), Some("model"));
    }
}

#[test]
fn a_field_that_may_have_to_be_refused_is_noticed_wherever_it_is() {
    for (body, field) in [
        (r#"{"structural_tag": "a"}"#, "structural_tag"),
        (
            r#"{"messages": [{"role": "user"}, {"audio": {}}]}"#,
            "messages[1].audio",
        ),
        (
            r#"{"response_format": {"type": "json_object", "triggers": ["a"]}}"#,
            "response_format.triggers",
        ),
    ] {
        let error =
            Parameters::<Vec<Role>>::parse(CompletionKind::Chat, body.as_bytes()).unwrap_err();
        assert_eq!(
            error.http_spec().code,
            "unsupported_parameter",
            "{body}: {error}"
        );
        assert_eq!(error.field(), Some(field), "{body}");
    }
}

/// A message of which only one field is read, as each dialect leaves some out.
#[derive(Debug, serde::Deserialize)]
struct Role {
    #[allow(dead_code)]
    role: Option<String>,
}
