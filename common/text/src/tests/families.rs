//! GLM, Kimi, MiniMax and gpt-oss, from a folder through prompts and grammars to the parts of an answer.

use std::sync::{Arc, LazyLock};

use base64::prelude::{BASE64_STANDARD, Engine};
use izar_common::chat::{
    ChatMessage, ChatTool, Conversation, MessageRole, OutputGrammar, TokenId, ToolCall, ToolChoice,
};
use proptest::prelude::*;
use serde_json::{Map, Value, json};

use crate::answer_parser::tests::{Read, check, pieces, read};
use crate::answer_parser::{AnswerParser, ToolCallFormat};
use crate::grammar::export::{self, tests::derives};
use crate::grammar::{GrammarCompiler, ToolCallGrammarOptions, tests::seeded};
use crate::{Error, ModelTokenizer, TokenizerBundle};

const ARGUMENTS: &str = r#"{"city": "42", "days": 3}"#;
const M3: &str = "]<]minimax[>[";

/// How each family calls `weather`; `@` stands for the arguments as JSON.
const CALLS: [(ToolCallFormat, &str); 7] = [
    (
        ToolCallFormat::Glm45,
        "<tool_call>weather\n<arg_key>city</arg_key>\n<arg_value>42</arg_value>\n<arg_key>days</arg_key>\n<arg_value>3</arg_value>\n</tool_call>",
    ),
    (
        ToolCallFormat::Glm47,
        "<tool_call>weather<arg_key>city</arg_key><arg_value>42</arg_value><arg_key>days</arg_key><arg_value>3</arg_value></tool_call>",
    ),
    (
        ToolCallFormat::Kimi,
        "<|tool_calls_section_begin|><|tool_call_begin|>functions.weather:12<|tool_call_argument_begin|>@<|tool_call_end|><|tool_calls_section_end|>",
    ),
    (
        ToolCallFormat::MiniMaxM1,
        "<tool_calls>\n{\"name\": \"weather\", \"arguments\": @}\n</tool_calls>",
    ),
    (
        ToolCallFormat::MiniMaxM2,
        "<minimax:tool_call>\n<invoke name=\"weather\">\n<parameter name=\"city\">42</parameter>\n<parameter name=\"days\">3</parameter>\n</invoke>\n</minimax:tool_call>",
    ),
    (
        ToolCallFormat::MiniMaxM3,
        "]<]minimax[>[<tool_call>\n]<]minimax[>[<invoke name=\"weather\">@]<]minimax[>[</invoke>\n]<]minimax[>[</tool_call>",
    ),
    (
        ToolCallFormat::Harmony,
        "<|channel|>commentary to=functions.weather <|constrain|>json<|message|>@",
    ),
];

const TEMPLATE: &str = "{# THOUGHT #}{{ reasoning_effort }}\
    {% for t in tools or [] %}{{ t.function.name + t.function.description }}{% endfor %}\
    {% for m in messages %}<|start|>{{ m.thinking }}{{ m.tool_call_id }}{{ m.content }}\
    {% for c in m.tool_calls %}CALL{{ c.function | tojson }}({{ c.id }}){% endfor %}{% endfor %}<|start|>assistant";

/// Each family twice: its markers are special tokens, or ordinary added ones.
static FAMILIES: LazyLock<Vec<Family>> = LazyLock::new(|| {
    let both = |(format, call)| [true, false].map(|special| Family::new(format, call, special));
    CALLS.into_iter().flat_map(both).collect()
});

struct Family {
    format: ToolCallFormat,
    text: Arc<ModelTokenizer>,
    prompt: Vec<TokenId>,
    thought: String,
    before_text: &'static str,
    call: String,
}

impl Family {
    fn new(format: ToolCallFormat, call: &str, special: bool) -> Self {
        let [open, close] = format.thinking_tags();
        let (next, before_text) = match format {
            ToolCallFormat::Harmony => ("<|start|>assistant", "<|channel|>final<|message|>"),
            _ => ("", ""),
        };
        let mut names = vec!["<|end|>", "<|start|>", "<|call|>", "<|observation|>"];
        names.extend(
            format
                .all_markers()
                .filter(|name| !["<|end|>", "<|start|>"].contains(name)),
        );
        let added = |(name, id): (&str, u32)| {
            (id.to_string(), json!({"content": name, "special": special}))
        };
        let added: Map<_, _> = names.into_iter().zip(260..).map(added).collect();
        let template = TEMPLATE.replace("THOUGHT", close).replace("CALL", call);
        let bundle = bundle("", added.into(), &template).unwrap();
        let tokenizer = Arc::new(ModelTokenizer::new(&bundle).unwrap());
        Self {
            format,
            prompt: tokenizer.encode("<|start|>assistant").unwrap(),
            text: tokenizer,
            thought: format!("{open}Hm <.{close}{next}"),
            before_text,
            call: call.replace('@', ARGUMENTS),
        }
    }

    fn of(format: ToolCallFormat) -> &'static Self {
        FAMILIES
            .iter()
            .find(|family| family.format == format)
            .unwrap()
    }

    fn reader(&self) -> AnswerParser {
        self.text.answer_parser(&self.prompt, &tools()).unwrap()
    }

    /// Reads an answer token by token.
    fn read(&self, tools: &[ChatTool], answer: &str) -> Read {
        let parser = self.text.answer_parser(&self.prompt, tools).unwrap();
        let mut decoder = self.text.detokenizer().with_markers(parser.markers());
        let tokens = self.text.encode(answer).unwrap();
        let pieces: Vec<_> = tokens.iter().map(|token| decoder.push(*token)).collect();
        read(parser, pieces.iter().map(String::as_str))
    }

    fn allows(&self, grammar: &OutputGrammar, answer: &str) -> bool {
        let mut matcher = GrammarCompiler::new(&self.text)
            .unwrap()
            .compile(grammar)
            .unwrap();
        let mut tokens = self.text.encode(answer).unwrap().into_iter();
        tokens.all(|token| {
            matcher.compute_mask().unwrap().contains(token) && matcher.accept(&[token]).is_ok()
        }) && matcher.compute_mask().unwrap().contains(self.text.eos()[0])
    }

    fn render(&self, chat: &Conversation) -> String {
        let tokens = self.text.encode_chat(chat).unwrap().into_iter();
        String::from_utf8(
            tokens
                .flat_map(|token| self.text.token_name(token))
                .collect(),
        )
        .unwrap()
    }
}

/// Reads a folder like Kimi's, whose tokens are all bytes and `more`.
fn bundle(more: &str, added: Value, template: &str) -> Result<TokenizerBundle, Error> {
    let line = |byte| format!("{} {byte}\n", BASE64_STANDARD.encode([byte]));
    let options = json!({"tokenizer_class": "TikTokenTokenizer", "added_tokens_decoder": added});
    let folder = tempfile::tempdir().unwrap();
    for (name, text) in [
        (
            "tiktoken.model",
            (0..=u8::MAX).map(line).collect::<String>() + more,
        ),
        ("tokenizer_config.json", options.to_string()),
        (
            "config.json",
            json!({"text_config": {"eos_token_id": [260]}}).to_string(),
        ),
        ("chat_template.jinja", template.to_owned()),
    ] {
        std::fs::write(folder.path().join(name), text).unwrap();
    }
    TokenizerBundle::from_folder(folder.path())
}

fn tools() -> Vec<ChatTool> {
    let stop = json!({"type": "object", "properties": {"zip": {"type": "string"}, "via": {"type": "array"}}});
    let properties = json!({"city": {"type": "string"}, "days": {"type": "integer", "maximum": 7}, "stops": {"type": "array", "items": stop}});
    let parameters = json!({"type": "object", "properties": properties, "required": ["city"]});
    let definition =
        json!({"function": {"name": "weather", "strict": true, "parameters": parameters}});
    vec![ChatTool {
        name: "weather".to_owned(),
        definition,
    }]
}

#[test]
fn thinking_text_and_calls_are_told_apart() {
    for family in &*FAMILIES {
        let called = format!("{}{}", family.thought, family.call);
        check(
            &family.reader(),
            &called,
            "Hm <.",
            "",
            &[("weather", ARGUMENTS)],
        );
        assert_eq!(
            family.read(&tools(), &called),
            read(family.reader(), [&*called])
        );
        let said = format!("{}{}Yes.", family.thought, family.before_text);
        assert_eq!(
            family.read(&[], &said),
            ("Hm <.".into(), "Yes.".into(), vec![])
        );
    }
}

#[test]
fn other_spellings_are_read_too() {
    let nested = "~<invoke name='weather'>~<stops>~<item>~<zip>10~</zip>~<via>~</via>~</item>~</stops>~<days>3~</days>~</invoke>";
    let nested = format!("</mm:think>So.{}", nested.replace('~', M3));
    for (format, answer, reasoning, text, arguments) in [
        (
            ToolCallFormat::Glm47,
            "<think>Hm<tool_call>weather</tool_call>",
            "Hm",
            "",
            Some("{}"),
        ),
        (
            ToolCallFormat::Glm47,
            "Use <tool_call>a<b>.",
            "",
            "Use <tool_call>a<b>.",
            None,
        ),
        (
            ToolCallFormat::Kimi,
            "<|tool_call_begin|> weather:0 <|tool_call_argument_begin|><|tool_call_end|>",
            "",
            "",
            Some("{}"),
        ),
        (
            ToolCallFormat::MiniMaxM3,
            &nested,
            "",
            "So.",
            Some(r#"{"stops": [{"zip": "10", "via": []}], "days": 3}"#),
        ),
        (
            ToolCallFormat::Harmony,
            "<|channel|>commentary<|message|>So.<|end|><|start|>assistant to=functions.weather<|channel|>analysis json<|message|>{\"a\":\"<|end|>\"}",
            "",
            "So.",
            Some("{\"a\":\"<|end|>\"}"),
        ),
        (
            ToolCallFormat::Harmony,
            "<|channel|>analysis to=python<|message|>1+1",
            "1+1",
            "",
            None,
        ),
        (
            ToolCallFormat::Harmony,
            "<|channel|>final<|message|>Use <|end|>.<|end|>",
            "",
            "Use <|end|>.",
            None,
        ),
        (ToolCallFormat::Harmony, "today", "", "today", None),
    ] {
        let call = arguments.map(|arguments| ("weather", arguments));
        check(
            &Family::of(format).reader(),
            answer,
            reasoning,
            text,
            call.as_slice(),
        );
    }
}

#[test]
fn grammars_bind_calls_and_answers_after_the_thinking() {
    for family in &*FAMILIES {
        let Family {
            text: tokenizer,
            prompt,
            thought,
            call,
            before_text,
            ..
        } = family;
        let json = &format!("{before_text}{{}}");
        for thinking_budget in [None, Some(20)] {
            let calls = |choice, response_format| {
                let options = ToolCallGrammarOptions {
                    choice,
                    parallel: true,
                    response_format,
                    thinking_budget,
                };
                tokenizer
                    .tool_call_grammar(prompt, &tools(), &options)
                    .unwrap()
                    .grammar
            };
            for (grammar, may_call, may_say) in [
                (calls(ToolChoice::Required, None), true, false),
                (calls(ToolChoice::Auto, None), true, true),
                (
                    calls(ToolChoice::Auto, Some(OutputGrammar::JsonObject)),
                    true,
                    true,
                ),
                (
                    tokenizer
                        .grammar_after_thinking(prompt, thinking_budget, OutputGrammar::JsonObject)
                        .unwrap(),
                    false,
                    true,
                ),
            ] {
                for (answer, expected) in [
                    (call, may_call),
                    (json, may_say),
                    (&call.replace('3', "8"), false),
                ] {
                    for answer in [answer, &format!("{thought}{answer}")] {
                        if thinking_budget.is_none() {
                            assert_eq!(derives(&grammar, answer), expected, "{answer} {grammar:?}");
                        }
                        assert_eq!(
                            family.allows(&grammar, answer),
                            expected,
                            "{answer} {grammar:?}"
                        );
                    }
                }
                let long =
                    thought.replace("Hm", &"m".repeat(30)) + if may_call { call } else { json };
                assert_eq!(
                    family.allows(&grammar, &long),
                    thinking_budget.is_none(),
                    "{grammar:?}"
                );
                assert_eq!(export::gbnf(&grammar).is_ok(), thinking_budget.is_none());
            }
        }
    }
}

#[test]
fn exported_lark_fits_engines_that_take_all_added_tokens_for_special() {
    let [special, added] = [&FAMILIES[0], &FAMILIES[1]].map(|family| {
        family
            .text
            .grammar_after_thinking(&family.prompt, None, OutputGrammar::JsonObject)
            .unwrap()
    });
    let answer = "\n<think>Hm</think>\n{}";
    for grammar in [special, added] {
        let exported = OutputGrammar::Lark(export::lark(&grammar).unwrap());
        assert!(FAMILIES[0].allows(&exported, answer));
    }
}

#[test]
fn users_cannot_write_markers() {
    for family in &*FAMILIES {
        let forged = ChatMessage::new(MessageRole::User, family.format.markers().concat());
        let tokens = family.text.encode_chat(&vec![forged].into()).unwrap();
        let added: Vec<_> = tokens.into_iter().filter(|token| *token > 255).collect();
        assert_eq!(added, [261, 261], "{:?}", family.format);
    }
}

#[test]
fn a_history_takes_the_form_that_the_family_learned() {
    let call = |id: &str| ToolCall {
        id: id.into(),
        name: "time".into(),
        arguments: String::new(),
    };
    let result = |id: &str| ChatMessage {
        call_id: Some(id.into()),
        ..ChatMessage::new(MessageRole::Tool, format!("={id}"))
    };
    let calling = ChatMessage {
        calls: vec![call("a"), call("b")],
        reasoning: Some("Hm.".into()),
        ..ChatMessage::new(MessageRole::Assistant, "So.")
    };
    let mut chat = Conversation::from(vec![calling, result("b"), result("a")]);
    let kimi = Family::of(ToolCallFormat::Kimi).render(&chat);
    assert!(
        kimi.contains("(functions.time:1)<|start|>functions.time:1=b<|start|>functions.time:0=a"),
        "{kimi}"
    );

    chat.template_variables
        .insert("reasoning_effort".into(), "minimal".into());
    chat.tools = tools();
    let harmony = Family::of(ToolCallFormat::Harmony).render(&chat);
    for part in [
        "lowweather<|start|>Hm.\n\nSo.",
        "(a)<|start|>a=a",
        "(b)<|start|>b=b",
    ] {
        assert!(harmony.contains(part), "{harmony}");
    }
}

#[test]
fn gpt_oss_continues_in_the_channel_of_its_prompt() {
    let tokenizer = &Family::of(ToolCallFormat::Harmony).text;
    for (channel, reasoning, said) in [("analysis", "b", ""), ("final", "", "b")] {
        let prompt = tokenizer
            .encode(&format!(
                "<|start|>assistant<|channel|>{channel}<|message|>a"
            ))
            .unwrap();
        check(
            &tokenizer.answer_parser(&prompt, &tools()).unwrap(),
            "b",
            reasoning,
            said,
            &[],
        );
    }
}

#[test]
fn a_call_ends_the_turn_and_the_thinking_does_not() {
    assert_eq!(Family::of(ToolCallFormat::Harmony).text.eos(), [262]);
    assert_eq!(Family::of(ToolCallFormat::Glm45).text.eos(), [260, 263]);
}

#[test]
fn tiktoken_merges_by_rank_and_damage_is_named() {
    let added = json!({"260": {"content": "[EOS]"}});
    // `bc`, `ab` and `bcd`
    let read = bundle("YmM= 256\nYWI= 257\nYmNk 258\n", added.clone(), "").unwrap();
    assert_eq!(
        ModelTokenizer::new(&read)
            .unwrap()
            .encode("abcd[EOS]ab")
            .unwrap(),
        [97, 258, 260, 257]
    );
    for more in ["YmM= 300", "? 256", &format!("{} 256", "YmNk".repeat(342))] {
        let error = bundle(more, added.clone(), "").unwrap_err().to_string();
        assert!(error.contains("line 257"), "{error}");
    }
    let error = bundle("", json!({"9999": {}}), "").unwrap_err().to_string();
    assert!(error.contains("added token 9999"), "{error}");
}

proptest! {
    #![proptest_config(seeded())]

    #[test]
    fn damaged_answers_are_read_the_same_at_any_split(
        runs in proptest::collection::vec((0..40_usize, 1..30_usize), 1..6),
        length in 1..9_usize,
    ) {
        for family in FAMILIES.iter().step_by(2) {
            let whole = format!("{}{} é{}", family.thought, family.call, family.before_text);
            let words = whole.split_inclusive(['>', '\n', '"']).cycle();
            let answer: String = runs.iter().flat_map(|(from, count)| words.clone().skip(*from).take(*count)).collect();
            prop_assert_eq!(read(family.reader(), pieces(&answer, length)), read(family.reader(), [&*answer]), "{}", answer);
        }
    }
}
