//! Lets a model think before an answer that follows a grammar, and ends its thinking at a budget.
//!
//! The budget is a part of the grammar, so a worker that continues an answer counts the same tokens.

use izar_common::chat::OutputGrammar;

use super::style::{ToolAndThinkingSyntax, lark_sequence};
use super::{Error, lark_literal, to_lark, tokens};
use crate::answer_parser::{ThinkingMode, ToolCallFormat};

/// The Lark terminal for any text.
pub const ANY_TEXT_RULE: &str = "TEXT: /(?s:.*)/\n";
/// How the rule `start` can begin.
const OPEN_THINKING_RULE_PREFIX: &str = "thought ";
const OPTIONAL_THINKING_RULE_PREFIX: &str = "(thought_begin thought)? ";
const SKIPPABLE_THINKING_RULE_PREFIX: &str = "(thought_begin thought | thought_none)? ";

/// One of our grammars, divided into thinking and answer, for an engine that cannot apply it as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ThinkingGrammarParts {
    /// The prompt has opened the thinking already.
    pub is_open: bool,
    /// The most tokens of thinking.
    pub budget: Option<u32>,
    /// What follows the thinking; `None` for any text.
    pub answer: Option<OutputGrammar>,
}

impl ThinkingGrammarParts {
    /// Undoes what [`rules`] adds. `None` for a grammar without thinking.
    pub fn from_grammar(grammar: &OutputGrammar) -> Option<Self> {
        let OutputGrammar::Lark(lark) = grammar else {
            return None;
        };
        let (start, rules) = lark.strip_prefix("start: ")?.split_once('\n')?;
        let (before, rest) = rules.split_once("thought: thought_end ")?;
        let (after, rest) = rest.split_once('\n')?;
        let (opening, start) = [
            OPEN_THINKING_RULE_PREFIX,
            OPTIONAL_THINKING_RULE_PREFIX,
            SKIPPABLE_THINKING_RULE_PREFIX,
        ]
        .into_iter()
        .find_map(|opening| Some((opening, start.strip_prefix(opening)?)))?;
        let (thinking_rules, rest) = rest.split_once(ANY_TEXT_RULE)?;
        let budget = match thinking_rules.split_once("thought_cut[max_tokens=") {
            Some((_, number)) => Some(number.split_once(']')?.0.parse().ok()?),
            None if thinking_rules.contains("[lazy]: TEXT ") => None,
            None => Some(0),
        };
        let answer = format!("start: {after} {start}\n{before}{ANY_TEXT_RULE}{rest}");
        Some(Self {
            is_open: opening == OPEN_THINKING_RULE_PREFIX,
            budget,
            answer: (start != "TEXT").then_some(OutputGrammar::Lark(answer)),
        })
    }
}

/// What the rule `start` begins with, and the rules that this needs besides [`ANY_TEXT_RULE`]. `budget` is the
/// most tokens of thinking.
pub fn rules(style: &ToolAndThinkingSyntax<'_>, budget: Option<u32>) -> (&'static str, String) {
    let [open, close] = style.format.thinking_tags();
    let after = match style.format {
        ToolCallFormat::Harmony => lark_sequence("<|start|>assistant", style),
        ToolCallFormat::MiniMaxM2 => r"/\n{1,3}/?".to_owned(),
        _ => r"/\n{1,2}/?".to_owned(),
    };
    let rules = format!("thought: thought_end {after}\n{}", end_rule(close, budget));
    let begin = match (style.format, budget) {
        (ToolCallFormat::Harmony, _) => format!("thought_begin: {}\n", lark_sequence(open, style)),
        // Lazy, or free text would match the marker too and escape the budget.
        (_, Some(_)) => format!("thought_begin[lazy]: /\\n{{0,2}}{open}/\n"),
        (ToolCallFormat::Glm45, None) => format!("thought_begin: \"\\n\"? \"{open}\"\n"),
        (_, None) => format!("thought_begin: \"{open}\"\n"),
    };
    match style.thinking {
        ThinkingMode::Never => ("", String::new()),
        ThinkingMode::AlreadyOpen => (OPEN_THINKING_RULE_PREFIX, rules),
        ThinkingMode::Optional if style.format == ToolCallFormat::MiniMaxM3 => (
            SKIPPABLE_THINKING_RULE_PREFIX,
            format!("{rules}{begin}thought_none: \"{close}\"\n"),
        ),
        ThinkingMode::Optional => (OPTIONAL_THINKING_RULE_PREFIX, rules + &begin),
    }
}

/// The rule for the thinking and its closing marker.
fn end_rule(marker: &str, budget: Option<u32>) -> String {
    let close = lark_literal(marker);
    match budget {
        None => format!("thought_end[lazy]: TEXT {close}\n"),
        Some(0 | 1) => format!("thought_end: {close}\n"),
        // At its limit, the last lexeme that is left counts as matched. That must be the one which
        // the marker still has to follow, so the other one expires a token earlier.
        Some(tokens) => format!(
            "thought_end: thought_whole | thought_cut {close}\n\
             thought_whole[lazy, max_tokens={}]: TEXT {close}\n\
             thought_cut[max_tokens={tokens}]: UNCLOSED\n\
             UNCLOSED: /(?s:.+)/ & ~/(?s:.*){}(?s:.*)/\n",
            tokens - 1,
            regex_syntax::escape(marker).replace('/', "\\/"),
        ),
    }
}

/// What comes between the thinking and the text of an answer.
pub fn answer_header(style: &ToolAndThinkingSyntax<'_>) -> String {
    if style.format == ToolCallFormat::Harmony && style.thinking != ThinkingMode::Never {
        lark_sequence("<|channel|>final<|message|>", style)
    } else {
        String::new()
    }
}

/// Applies a grammar to what follows the thinking, if there is any.
pub fn allow_before(
    style: &ToolAndThinkingSyntax<'_>,
    budget: Option<u32>,
    grammar: OutputGrammar,
) -> Result<OutputGrammar, Error> {
    if style.thinking == ThinkingMode::Never {
        return Ok(grammar);
    }
    let answer = format!("answer\nanswer: %lark {{\n{}\n}}", to_lark(&grammar)?);
    Ok(prepend_thinking(style, budget, &answer))
}

/// Limits the thinking, and allows any text after it.
pub fn limit_to_budget(style: &ToolAndThinkingSyntax<'_>, budget: u32) -> OutputGrammar {
    prepend_thinking(style, Some(budget), "TEXT")
}

fn prepend_thinking(
    style: &ToolAndThinkingSyntax<'_>,
    budget: Option<u32>,
    answer: &str,
) -> OutputGrammar {
    let (thinking_prefix, rules) = rules(style, budget);
    let rules = tokens::bind_special(rules + ANY_TEXT_RULE, style);
    OutputGrammar::Lark(format!(
        "start: {thinking_prefix}{}{answer}\n{rules}",
        answer_header(style)
    ))
}

#[cfg(test)]
mod tests {
    use super::super::GrammarCompiler;
    use super::super::tests::{allows, golden, spelled};
    use super::*;

    #[test]
    fn a_grammar_applies_after_the_thinking() {
        let schema =
            r#"{"type": "object", "properties": {"a": {"type": "null"}}, "required": ["a"]}"#;
        for (grammar, good, bad) in [
            (OutputGrammar::JsonObject, r#"{"a": [1]}"#, "1"),
            (
                OutputGrammar::JsonSchema(schema.into()),
                r#"{"a": null}"#,
                "{}",
            ),
            (OutputGrammar::Regex("a/[0-9]+".into()), "a/12", "a/"),
            (
                OutputGrammar::Choice(vec!["a".into(), "ab".into()]),
                "ab",
                "abb",
            ),
            (
                OutputGrammar::Lark("start: A A\nA: \"a\" | \"b\"".into()),
                "ab",
                "a",
            ),
        ] {
            for (thinking, before) in [
                (ThinkingMode::Never, ""),
                (ThinkingMode::Optional, ""),
                (ThinkingMode::Optional, "<think>\nHm {\n</think>\n\n"),
                (ThinkingMode::AlreadyOpen, "Hm {</think>"),
            ] {
                let grammar = allow_before(&spelled(thinking), None, grammar.clone()).unwrap();
                assert!(allows(&grammar, &format!("{before}{good}")), "{grammar:?}");
                assert!(!allows(&grammar, &format!("{before}{bad}")), "{grammar:?}");
            }
            let begun = allow_before(&spelled(ThinkingMode::AlreadyOpen), None, grammar).unwrap();
            assert!(!allows(&begun, good), "the thinking has not ended");
        }
    }

    #[test]
    fn a_grammar_comes_apart_into_its_budget_and_its_answer() {
        let choice = OutputGrammar::Choice(vec!["yes".into()]);
        for thinking in [ThinkingMode::AlreadyOpen, ThinkingMode::Optional] {
            for budget in [None, Some(0), Some(20)] {
                let whole = allow_before(&spelled(thinking), budget, choice.clone()).unwrap();
                let parts = ThinkingGrammarParts::from_grammar(&whole).unwrap();
                assert_eq!(parts.is_open, thinking == ThinkingMode::AlreadyOpen);
                assert_eq!(parts.budget, budget);
                let answer = parts.answer.unwrap();
                assert!(allows(&answer, "\n\nyes") && allows(&answer, "yes"));
                assert!(!allows(&answer, "no") && !allows(&answer, "Hm</think>yes"));
                assert!(super::super::export::gbnf(&answer).is_ok());
            }
            let free = ThinkingGrammarParts::from_grammar(&limit_to_budget(&spelled(thinking), 5))
                .unwrap();
            assert_eq!((free.budget, free.answer), (Some(5), None));
        }
        assert_eq!(
            ThinkingGrammarParts::from_grammar(&limit_to_budget(&spelled(ThinkingMode::Never), 5)),
            None
        );
        assert_eq!(ThinkingGrammarParts::from_grammar(&choice), None);
    }

    #[test]
    fn thinking_ends_at_its_budget_also_in_an_answer_that_is_continued() {
        let text = golden();
        let compiler = GrammarCompiler::new(&text).unwrap();
        let word = text.encode_fragment("x").unwrap()[0];
        for (thinking, begin) in [
            (ThinkingMode::AlreadyOpen, ""),
            (ThinkingMode::Optional, "<think>"),
        ] {
            for budget in [0, 1, 2, 3, 20] {
                let formatted =
                    allow_before(&spelled(thinking), Some(budget), OutputGrammar::JsonObject)
                        .unwrap();
                for grammar in [limit_to_budget(&spelled(thinking), budget), formatted] {
                    let next = |tokens: &[u32]| {
                        let mut matcher = compiler.compile(&grammar).unwrap();
                        matcher.accept(tokens).unwrap();
                        matcher.compute_mask().unwrap()
                    };
                    let mut tokens = text.encode_fragment(begin).unwrap();
                    let mut thought = 0;
                    while next(&tokens).contains(word) {
                        tokens.push(word);
                        thought += 1;
                        assert!(thought <= budget, "{grammar:?}");
                    }
                    assert!(thought + 1 >= budget, "{thought} {grammar:?}");
                    assert!(!next(&tokens).contains(text.eos()[0]));
                    tokens.extend(text.encode_fragment("</think>\n\n{}").unwrap());
                    assert!(next(&tokens).contains(text.eos()[0]), "{grammar:?}");
                }
            }
            let early = format!("{begin}Hm.</think>{}", "A long answer. ".repeat(20));
            assert!(allows(&limit_to_budget(&spelled(thinking), 20), &early));
        }
        assert!(allows(
            &limit_to_budget(&spelled(ThinkingMode::Optional), 2),
            "It does not think at all."
        ));
    }
}
