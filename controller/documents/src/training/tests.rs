//! Reads training files in the forms in which people have them.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::*;

const GOOD: &str = r#"{"messages":[{"role":"user","content":"几点可以探视？"},{"role":"assistant","content":"下午两点 ]},"}]}"#;

fn records(file: impl AsRef<[u8]>) -> Result<Vec<TrainingRecord>, Error> {
    let mut all = Vec::new();
    TrainingFileText::new(file.as_ref(), |_| Ok::<_, Error>(()))?.for_each_record(
        &mut |record| {
            all.push(record);
            Ok(())
        },
    )?;
    Ok(all)
}

#[test]
fn every_form_gives_the_same_conversation() {
    let expected = [
        (TrainingRole::System, "s"),
        (TrainingRole::User, "q"),
        (TrainingRole::Assistant, "a"),
        (TrainingRole::User, "add\n2 2"),
        (TrainingRole::Assistant, "4"),
    ];
    let expected = expected.map(|(role, content)| TrainingMessage {
        role,
        content: content.to_owned(),
        reasoning: String::new(),
        is_target: role == TrainingRole::Assistant,
    });
    for form in [
        json!({"input": {}, "messages": [
            {"role": "system", "content": "s"},
            {"role": "user", "content": "q"},
            {"role": "assistant", "content": "a", "weight": 1.0, "tool_calls": []},
            {"role": "user", "content": [{"type": "text", "text": "add"}, {"type": "text", "text": "2 2"}]},
            {"role": "assistant", "content": "4"},
        ]}),
        json!({"system": "s", "history": [["q", "a"]], "instruction": "add", "input": "2 2", "output": 4}),
        json!({"system": "s", "tools": "[]", "conversations": [
            {"from": "human", "value": "q"},
            {"from": "gpt", "value": "a"},
            {"from": "human", "value": "add\n2 2"},
            {"from": "gpt", "value": "4"},
        ]}),
    ] {
        assert_eq!(
            records(form.to_string()).unwrap(),
            [TrainingRecord::Conversation(expected.to_vec())]
        );
    }
    let rendered = r#"{"instruction": "q", "output": "a", "text": "q: a"}"#;
    assert_eq!(
        records(rendered).unwrap(),
        [TrainingRecord::Text("q: a".into())]
    );
}

#[test]
fn layout_line_ends_and_encoding_change_nothing() {
    let object: Value = GOOD.parse().unwrap();
    let record = records(GOOD).unwrap().remove(0);
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let count = random.random_range(1..5);
        let array = json!(vec![&object; count]);
        let layouts = [
            format!("{object}\n\n").repeat(count),
            format!("{object:#}\n").repeat(count),
            format!("{array}"),
            format!("{array:#}"),
        ];
        let line_end = ["\n", "\r\n", "\r"].choose(&mut random).unwrap();
        let text = layouts.choose(&mut random).unwrap().replace('\n', line_end);
        let marked = format!("\u{feff}{text}");
        let file: Vec<u8> = match random.random_range(0..3) {
            0 => marked.into(),
            1 => encoding_rs::GBK.encode(&text).0.into(),
            _ => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        };
        assert_eq!(
            records(file.repeat(2)).unwrap(),
            vec![record.clone(); 2 * count],
            "seed {seed}"
        );
    }
}

#[test]
fn a_bad_line_is_named_but_not_quoted() {
    let long = json!({"text": "x".repeat(MAX_TRAINING_RECORD_BYTES)}).to_string();
    for (line, expected) in [
        (r#"{"messages": [secret"#, "not a JSON object"),
        ("secret,answer", "JSON Lines"),
        (r#"{"messages":[{"role":"secret"}]}"#, "`messages[0].role`"),
        (
            r#"{"messages":[{"role":"user","content":"secret"}]}"#,
            "one of the assistant",
        ),
        (
            &GOOD.replace(r#""assistant""#, r#""assistant","weight":0.0"#),
            "one of the assistant",
        ),
        (
            &GOOD.replace(r#""assistant""#, r#""assistant","weight":0.5"#),
            "0 or 1",
        ),
        (
            &GOOD.replacen("content", "value", 1),
            "`messages[0].content` is missing",
        ),
        (
            r#"{"messages":[{"role":"user","content":[{"image_url":"secret"}]}]}"#,
            "only text",
        ),
        (r#"{"conversations":[{"from":"observation"}]}"#, "tools"),
        (r#"{"instruction":"secret"}"#, "`output` is missing"),
        (
            r#"{"instruction":"q","output":"a","kto_tag":false}"#,
            "preferences",
        ),
        (
            r#"[{"text":"a"},{"prompt":"secret"}]"#,
            "example 2: it must have either",
        ),
        (r#"[{"text":"a"},"#, "cut off"),
        (&long, "longer than 1 MiB"),
    ] {
        let error = records(format!("{GOOD}\r\n\n{line}"))
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with("line 3 ") && error.contains(expected),
            "{error}"
        );
        assert!(!error.contains("secret"), "{error}");
    }
    let cut = [GOOD.as_bytes(), b"\n{\"text\":\"\xe4\xb8"].concat();
    assert!(
        records(cut)
            .unwrap_err()
            .to_string()
            .contains("line 2 has bytes")
    );
}
