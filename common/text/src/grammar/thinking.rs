//! Lets a model think before an answer that follows a grammar, and ends its thinking at a budget.
//!
//! The budget is a part of the grammar, so a worker that continues an answer counts the same tokens.

use izar_common::chat::Grammar;

use super::style::{Style, sequence};
use super::{Error, lark_of, literal, tokens};
use crate::reply::{Format, Thinking};

/// Any text.
pub const TEXT: &str = "TEXT: /(?s:.*)/\n";
/// How the rule `start` can begin.
const BEGUN: &str = "thought ";
const PERHAPS: &str = "(thought_begin thought)? ";
const PERHAPS_NONE: &str = "(thought_begin thought | thought_none)? ";

/// One of our grammars in two parts, for an engine that cannot apply it as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parts {
    /// The prompt has opened the thinking already.
    pub is_begun: bool,
    /// The most tokens of thinking.
    pub budget: Option<u32>,
    /// What follows the thinking; `None` for any text.
    pub answer: Option<Grammar>,
}

impl Parts {
    /// Undoes what [`rules`] adds. `None` for a grammar without thinking.
    pub fn of(grammar: &Grammar) -> Option<Self> {
        let Grammar::Lark(lark) = grammar else {
            return None;
        };
        let (start, rules) = lark.strip_prefix("start: ")?.split_once('\n')?;
        let (before, rest) = rules.split_once("thought: thought_end ")?;
        let (after, rest) = rest.split_once('\n')?;
        let (opening, start) = [BEGUN, PERHAPS, PERHAPS_NONE]
            .into_iter()
            .find_map(|opening| Some((opening, start.strip_prefix(opening)?)))?;
        let (own, rest) = rest.split_once(TEXT)?;
        let budget = match own.split_once("thought_cut[max_tokens=") {
            Some((_, number)) => Some(number.split_once(']')?.0.parse().ok()?),
            None if own.contains("[lazy]: TEXT ") => None,
            None => Some(0),
        };
        let answer = format!("start: {after} {start}\n{before}{TEXT}{rest}");
        Some(Self {
            is_begun: opening == BEGUN,
            budget,
            answer: (start != "TEXT").then_some(Grammar::Lark(answer)),
        })
    }
}

/// What the rule `start` begins with, and the rules that this needs besides [`TEXT`]. `budget` is the
/// most tokens of thinking.
pub fn rules(style: &Style<'_>, budget: Option<u32>) -> (&'static str, String) {
    let [open, close] = style.format.thinking_tags();
    let after = match style.format {
        Format::Harmony => sequence("<|start|>assistant", style),
        Format::MiniMaxM2 => r"/\n{1,3}/?".to_owned(),
        _ => r"/\n{1,2}/?".to_owned(),
    };
    let rules = format!("thought: thought_end {after}\n{}", end(close, budget));
    let begin = match (style.format, budget) {
        (Format::Harmony, _) => format!("thought_begin: {}\n", sequence(open, style)),
        // Lazy, or free text would match the marker too and escape the budget.
        (_, Some(_)) => format!("thought_begin[lazy]: /\\n{{0,2}}{open}/\n"),
        (Format::Glm45, None) => format!("thought_begin: \"\\n\"? \"{open}\"\n"),
        (_, None) => format!("thought_begin: \"{open}\"\n"),
    };
    match style.thinking {
        Thinking::Never => ("", String::new()),
        Thinking::Begun => (BEGUN, rules),
        Thinking::Perhaps if style.format == Format::MiniMaxM3 => (
            PERHAPS_NONE,
            format!("{rules}{begin}thought_none: \"{close}\"\n"),
        ),
        Thinking::Perhaps => (PERHAPS, rules + &begin),
    }
}

/// The rule for the thinking and its closing marker.
fn end(marker: &str, budget: Option<u32>) -> String {
    let close = literal(marker);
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
pub fn before_text(style: &Style<'_>) -> String {
    match style.format == Format::Harmony && style.thinking != Thinking::Never {
        true => sequence("<|channel|>final<|message|>", style),
        false => String::new(),
    }
}

/// Applies a grammar to what follows the thinking, if there is any.
pub fn first(style: &Style<'_>, budget: Option<u32>, grammar: Grammar) -> Result<Grammar, Error> {
    if style.thinking == Thinking::Never {
        return Ok(grammar);
    }
    let answer = format!("answer\nanswer: %lark {{\n{}\n}}", lark_of(&grammar)?);
    Ok(before(style, budget, &answer))
}

/// Limits the thinking, and allows any text after it.
pub fn within(style: &Style<'_>, budget: u32) -> Grammar {
    before(style, Some(budget), "TEXT")
}

fn before(style: &Style<'_>, budget: Option<u32>, answer: &str) -> Grammar {
    let (thought, rules) = rules(style, budget);
    let rules = tokens::bind_special(rules + TEXT, style);
    Grammar::Lark(format!(
        "start: {thought}{}{answer}\n{rules}",
        before_text(style)
    ))
}

#[cfg(test)]
mod tests {
    use super::super::Compiler;
    use super::super::tests::{allows, golden, spelled};
    use super::*;

    #[test]
    fn a_grammar_applies_after_the_thinking() {
        let schema =
            r#"{"type": "object", "properties": {"a": {"type": "null"}}, "required": ["a"]}"#;
        for (grammar, good, bad) in [
            (Grammar::JsonObject, r#"{"a": [1]}"#, "1"),
            (Grammar::JsonSchema(schema.into()), r#"{"a": null}"#, "{}"),
            (Grammar::Regex("a/[0-9]+".into()), "a/12", "a/"),
            (Grammar::Choice(vec!["a".into(), "ab".into()]), "ab", "abb"),
            (
                Grammar::Lark("start: A A\nA: \"a\" | \"b\"".into()),
                "ab",
                "a",
            ),
        ] {
            for (thinking, before) in [
                (Thinking::Never, ""),
                (Thinking::Perhaps, ""),
                (Thinking::Perhaps, "<think>\nHm {\n</think>\n\n"),
                (Thinking::Begun, "Hm {</think>"),
            ] {
                let grammar = first(&spelled(thinking), None, grammar.clone()).unwrap();
                assert!(allows(&grammar, &format!("{before}{good}")), "{grammar:?}");
                assert!(!allows(&grammar, &format!("{before}{bad}")), "{grammar:?}");
            }
            let begun = first(&spelled(Thinking::Begun), None, grammar).unwrap();
            assert!(!allows(&begun, good), "the thinking has not ended");
        }
    }

    #[test]
    fn a_grammar_comes_apart_into_its_budget_and_its_answer() {
        let choice = Grammar::Choice(vec!["yes".into()]);
        for thinking in [Thinking::Begun, Thinking::Perhaps] {
            for budget in [None, Some(0), Some(20)] {
                let whole = first(&spelled(thinking), budget, choice.clone()).unwrap();
                let parts = Parts::of(&whole).unwrap();
                assert_eq!(parts.is_begun, thinking == Thinking::Begun);
                assert_eq!(parts.budget, budget);
                let answer = parts.answer.unwrap();
                assert!(allows(&answer, "\n\nyes") && allows(&answer, "yes"));
                assert!(!allows(&answer, "no") && !allows(&answer, "Hm</think>yes"));
                assert!(super::super::export::gbnf(&answer).is_ok());
            }
            let free = Parts::of(&within(&spelled(thinking), 5)).unwrap();
            assert_eq!((free.budget, free.answer), (Some(5), None));
        }
        assert_eq!(Parts::of(&within(&spelled(Thinking::Never), 5)), None);
        assert_eq!(Parts::of(&choice), None);
    }

    #[test]
    fn thinking_ends_at_its_budget_also_in_an_answer_that_is_continued() {
        let text = golden();
        let compiler = Compiler::new(&text).unwrap();
        let word = text.encode_part("x").unwrap()[0];
        for (thinking, begin) in [(Thinking::Begun, ""), (Thinking::Perhaps, "<think>")] {
            for budget in [0, 1, 2, 3, 20] {
                let formatted =
                    first(&spelled(thinking), Some(budget), Grammar::JsonObject).unwrap();
                for grammar in [within(&spelled(thinking), budget), formatted] {
                    let next = |tokens: &[u32]| {
                        let mut matcher = compiler.compile(&grammar).unwrap();
                        matcher.accept(tokens).unwrap();
                        matcher.mask().unwrap()
                    };
                    let mut tokens = text.encode_part(begin).unwrap();
                    let mut thought = 0;
                    while next(&tokens).has(word) {
                        tokens.push(word);
                        thought += 1;
                        assert!(thought <= budget, "{grammar:?}");
                    }
                    assert!(thought + 1 >= budget, "{thought} {grammar:?}");
                    assert!(!next(&tokens).has(text.eos()[0]));
                    tokens.extend(text.encode_part("</think>\n\n{}").unwrap());
                    assert!(next(&tokens).has(text.eos()[0]), "{grammar:?}");
                }
            }
            let early = format!("{begin}Hm.</think>{}", "A long answer. ".repeat(20));
            assert!(allows(&within(&spelled(thinking), 20), &early));
        }
        assert!(allows(
            &within(&spelled(Thinking::Perhaps), 2),
            "It does not think at all."
        ));
    }
}
