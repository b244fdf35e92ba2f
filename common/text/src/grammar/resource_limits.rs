//! Keeps a grammar from exhausting the stack or the memory, where llguidance's own limits do not.
//!
//! Either would end the whole process, and any tenant can send a grammar.

use std::thread;

use llguidance::api::{GrammarInit, TopLevelGrammar};
use llguidance::derivre::raw::ExprSet;
use llguidance::derivre::{ExprRef, RegexBuilder};
use llguidance::{Matcher, ParserFactory, regex_to_lark};
use serde_json::Value;

use super::Error;

/// The compiler recurses along each chain of rules or of `$ref`, so only a grammar's length bounds its
/// depth. Chains through nested groups go deepest, with about 1.3 KiB for each byte. Only the part of a
/// stack that is used takes memory.
const STACK_BYTES_PER_GRAMMAR_BYTE: usize = 4 << 10;
const MIN_GRAMMAR_COMPILE_STACK_BYTES: usize = 2 << 20;

/// The most pairs of optional regex parts that may follow each other without a required part between them: one run of
/// about 450, or many shorter ones.
const MAX_CONSECUTIVE_OPTIONAL_REGEX_PAIRS: u64 = 100_000;

/// Compiles a grammar whose text is `source_bytes` long, on a thread with enough stack for it. The matcher holds any
/// error of llguidance.
pub fn compile(
    factory: &ParserFactory,
    grammar: TopLevelGrammar,
    source_bytes: usize,
) -> Result<Matcher, Error> {
    let builder = thread::Builder::new()
        .name("grammar".to_owned())
        .stack_size(MIN_GRAMMAR_COMPILE_STACK_BYTES + STACK_BYTES_PER_GRAMMAR_BYTE * source_bytes);
    thread::scope(|scope| {
        let compile_thread = builder
            .spawn_scoped(scope, || compile_on_this_thread(factory, grammar))
            .map_err(|error| Error::Refused(format!("no thread can compile it: {error}")))?;
        let result = compile_thread.join();
        result.map_err(|_| Error::Refused("it cannot be compiled".to_owned()))?
    })
}

fn compile_on_this_thread(
    factory: &ParserFactory,
    grammar: TopLevelGrammar,
) -> Result<Matcher, Error> {
    check_optional_runs(&property_patterns(&grammar))?;
    let built = GrammarInit::Serialized(grammar)
        .to_internal(Some(factory.tok_env().clone()), factory.limits().clone());
    if let Ok((_, lexer)) = &built {
        check_optional_runs(&lexer.regex_builder)?;
    }
    Ok(Matcher::new(built.and_then(|(rules, lexer)| {
        factory.create_parser_from_init_default(GrammarInit::Internal(rules, lexer))
    })))
}

/// The keys of all `patternProperties`. The compiler runs them before it has built the lexer.
fn property_patterns(grammar: &TopLevelGrammar) -> RegexBuilder {
    let mut patterns = RegexBuilder::new();
    for part in &grammar.grammars {
        if let Some(schema) = &part.json_schema {
            add_property_patterns(schema, &mut patterns);
        }
        let lark = part.lark_grammar.as_deref().unwrap_or_default();
        for (at, keyword) in lark.match_indices("%json") {
            let json = serde_json::Deserializer::from_str(&lark[at + keyword.len()..]);
            if let Some(Ok(schema)) = json.into_iter().next() {
                add_property_patterns(&schema, &mut patterns);
            }
        }
    }
    patterns
}

fn add_property_patterns(value: &Value, patterns: &mut RegexBuilder) {
    let pattern_properties = value["patternProperties"].as_object();
    for (pattern, _) in pattern_properties.into_iter().flatten() {
        // The compiler reports an invalid one.
        let _ = patterns.mk_regex_for_serach(&regex_to_lark(pattern, "dw"));
    }
    let items = value.as_array().into_iter().flatten();
    let fields = value.as_object().into_iter().flat_map(|map| map.values());
    for inner in items.chain(fields) {
        add_property_patterns(inner, patterns);
    }
}

fn check_optional_runs(regexes: &RegexBuilder) -> Result<(), Error> {
    if count_optional_pairs(regexes.exprset()) <= MAX_CONSECUTIVE_OPTIONAL_REGEX_PAIRS {
        return Ok(());
    }
    let reason = "it has too many optional parts in a row; use a repetition such as `{0,500}`";
    Err(Error::Refused(reason.to_owned()))
}

/// In `a?a?a?`, any part may match the next byte. The lexer takes time and memory for each pair of them within one
/// step, and checks its fuel only between steps. Terminals that each repeat the previous one make a run of 100,000 from
/// 200 bytes.
fn count_optional_pairs(expressions: &ExprSet) -> u64 {
    // The library does not export the kinds of expressions, so they are taken from examples.
    let mut examples = ExprSet::new(256);
    let [sequence, after_literal] = [
        examples.mk_concat(ExprRef::ANY_BYTE, ExprRef::ANY_BYTE),
        examples.mk_byte_concat(b"ab", ExprRef::ANY_BYTE),
    ]
    .map(|example| examples.get_tag(example));

    // The longest run of optional parts that each expression begins with. Ids count from 1, and parts come first.
    let mut runs = vec![0; expressions.len()];
    let mut pairs = 0;
    for id in (1..expressions.len() as u32).map(ExprRef::new) {
        let run = |part: &ExprRef| runs[part.as_usize()];
        let kind = expressions.get_tag(id);
        runs[id.as_usize()] = match expressions.get_args(id) {
            [first, rest] if kind == sequence && expressions.is_nullable(*first) => {
                let run = 1 + run(first).max(run(rest));
                pairs += run;
                run
            }
            [first, _] if kind == sequence => run(first),
            _ if kind == after_literal => 0,
            parts => parts.iter().map(run).max().unwrap_or(0),
        };
    }
    pairs
}

#[cfg(test)]
mod tests {
    use izar_common::chat::OutputGrammar;
    use serde_json::{Value, json};

    use crate::grammar::tests::allows;
    use crate::grammar::{MAX_LARK_BYTES, check, export};

    /// As many rules as fit, each of which `link` writes from its own number and the next.
    fn chain(start: &str, link: impl Fn(usize, usize) -> String, last: &str) -> OutputGrammar {
        let mut text = start.to_owned();
        let mut count = 0;
        while text.len() < MAX_LARK_BYTES - 200 {
            text += &link(count, count + 1);
            count += 1;
        }
        OutputGrammar::Lark(text + &last.replace('@', &count.to_string()))
    }

    #[test]
    fn the_longest_chains_of_rules_do_not_overflow_the_stack() {
        let open = "(".repeat(27);
        let close = ")".repeat(27);
        let rules = |a, b| format!("r{a}:{open}r{b}{close}\n");
        for grammar in [
            chain("root::=r0\n", |a, b| format!("r{a}::=r{b}\n"), "r@::=\"x\""),
            chain("start:T0\n", |a, b| format!("T{a}:T{b}\n"), "T@:\"x\""),
            chain("start:r0\n", rules, "r@:\"x\""),
        ] {
            assert!(allows(&grammar, "x"));
            assert!(export::gbnf(&grammar).is_err());
        }
    }

    #[test]
    fn a_long_chain_of_references_does_not_overflow_the_stack() {
        let reference = |to: usize| json!({"$ref": format!("#/d/{to}")});
        let mut links: Vec<Value> = (1..3000).map(reference).collect();
        links.push(json!({"type": "null"}));
        let schema = json!({"$ref": "#/d/0", "d": links});
        // The compiler's own limit applies only after it has followed the whole chain.
        let refusal = check(&OutputGrammar::JsonSchema(schema.to_string())).unwrap_err();
        assert!(refusal.to_string().contains("stack level exceeded"));
    }

    #[test]
    fn long_rows_of_optional_parts_are_refused() {
        let double = |level| format!("T{level}: T{0} T{0}\n", level + 1);
        let doubled: String = (0..13).map(double).collect();
        let pattern = json!({"type": "string", "pattern": "x?".repeat(5000)});
        let keys =
            json!({"properties": {"x": {}}, "patternProperties": {"x?".repeat(1000): false}});
        for grammar in [
            OutputGrammar::JsonSchema(keys.to_string()),
            OutputGrammar::Lark(format!("start: %json {keys}")),
            OutputGrammar::Lark(format!("start: T0\n{doubled}T13: \"x\"?")),
            OutputGrammar::Lark(format!("root ::= \"a\" {}", "(\"x\" | )".repeat(5000))),
            OutputGrammar::Regex("x?".repeat(2000)),
            OutputGrammar::JsonSchema(pattern.to_string()),
        ] {
            let reason = check(&grammar).unwrap_err().to_string();
            assert!(reason.contains("optional parts in a row"), "{reason}");
        }
        for regex in ["x?".repeat(100), "x?yz".repeat(1000), "x{0,5000}".into()] {
            assert_eq!(check(&OutputGrammar::Regex(regex)), Ok(()));
        }
    }
}
