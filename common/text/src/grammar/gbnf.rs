//! Translates grammars from llama.cpp's format (GBNF) to Lark.
//!
//! GBNF describes single characters. The compiler is faster with words, so every rule that does not
//! contain itself, directly or through others, becomes a terminal.

use std::collections::{HashMap, HashSet};

use super::{Error, lark_literal};

/// How deeply groups may be nested. The compiler has a similar limit.
const MAX_GBNF_NESTING_DEPTH: u32 = 25;

type GbnfAlternatives = Vec<Vec<GbnfRepeatedAtom>>;

/// A part of a rule, and how often it repeats: nothing, `*`, `+`, `?` or `{2,5}`.
struct GbnfRepeatedAtom(GbnfAtom, String);

enum GbnfAtom {
    /// A literal or a regular expression, as Lark writes it.
    Text(String),
    Rule(String),
    Group(GbnfAlternatives),
}

/// Whether a text is GBNF and not Lark: it has lines that begin with `name ::=`.
pub fn is_gbnf(text: &str) -> bool {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(is_name_char);
    let mut heads = text.lines().filter_map(|line| line.split_once("::="));
    heads.any(|(name, _)| is_name(name.trim()))
}

/// Translates a grammar, whose first rule is `root`.
pub fn to_lark(gbnf: &str) -> Result<String, Error> {
    let rules = GbnfParser {
        rest: gbnf,
        source: gbnf,
    }
    .parse_rules()?;
    let rule_indices: HashMap<&str, usize> = rules
        .iter()
        .enumerate()
        .map(|(number, (name, _))| (&**name, number))
        .collect();
    let root = *rule_indices
        .get("root")
        .ok_or_else(|| Error::Refused("it has no rule `root`".to_owned()))?;
    let mut dependencies = Vec::new();
    for (_, alternatives) in &rules {
        let mut names = Vec::new();
        collect_references(alternatives, &mut names);
        let number = |name: &&str| {
            let unknown = || Error::Refused(format!("it has no rule `{name}`"));
            rule_indices.get(name).copied().ok_or_else(unknown)
        };
        dependencies.push(names.iter().map(number).collect::<Result<Vec<_>, _>>()?);
    }
    let is_terminal = find_terminals(&dependencies);
    let names: HashMap<&str, String> = rule_indices
        .iter()
        .map(|(name, number)| {
            let kind = if is_terminal[*number] { 'T' } else { 'r' };
            (*name, format!("{kind}{number}"))
        })
        .collect();
    let mut lark = format!("start: {}\n", names[&*rules[root].0]);
    for (name, alternatives) in &rules {
        lark += &format!(
            "{}: {}\n",
            names[&**name],
            write_alternatives(alternatives, &names)
        );
    }
    Ok(lark)
}

/// For each rule, whether it refers only to terminals, and so is one. Takes linear time: a grammar can have tens of
/// thousands of rules.
fn find_terminals(dependencies: &[Vec<usize>]) -> Vec<bool> {
    let mut users = vec![Vec::new(); dependencies.len()];
    for (rule, needed) in dependencies.iter().enumerate() {
        needed.iter().for_each(|needed| users[*needed].push(rule));
    }
    let mut missing: Vec<usize> = dependencies.iter().map(Vec::len).collect();
    let mut ready: Vec<usize> = (0..dependencies.len())
        .filter(|rule| missing[*rule] == 0)
        .collect();
    while let Some(terminal) = ready.pop() {
        for &user in &users[terminal] {
            missing[user] -= 1;
            if missing[user] == 0 {
                ready.push(user);
            }
        }
    }
    missing.into_iter().map(|count| count == 0).collect()
}

/// Adds the names of all rules that stand in these alternatives.
fn collect_references<'a>(alternatives: &'a GbnfAlternatives, names: &mut Vec<&'a str>) {
    for GbnfRepeatedAtom(atom, _) in alternatives.iter().flatten() {
        match atom {
            GbnfAtom::Text(_) => {}
            GbnfAtom::Rule(name) => names.push(name),
            GbnfAtom::Group(inner) => collect_references(inner, names),
        }
    }
}

fn write_alternatives(alternatives: &GbnfAlternatives, names: &HashMap<&str, String>) -> String {
    let item = |GbnfRepeatedAtom(atom, repeats): &GbnfRepeatedAtom| match atom {
        GbnfAtom::Text(text) => format!("{text}{repeats}"),
        GbnfAtom::Rule(name) => format!("{}{repeats}", names[&**name]),
        GbnfAtom::Group(inner) => format!("({}){repeats}", write_alternatives(inner, names)),
    };
    let sequence = |items: &Vec<GbnfRepeatedAtom>| {
        if items.is_empty() {
            "\"\"".to_owned()
        } else {
            items.iter().map(item).collect::<Vec<_>>().join(" ")
        }
    };
    let all: Vec<String> = alternatives.iter().map(sequence).collect();
    all.join(" | ")
}

pub fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '_'
}

struct GbnfParser<'a> {
    rest: &'a str,
    source: &'a str,
}

impl<'a> GbnfParser<'a> {
    fn parse_rules(mut self) -> Result<Vec<(String, GbnfAlternatives)>, Error> {
        let mut rules = Vec::new();
        let mut names = HashSet::new();
        loop {
            self.skip_blanks();
            if self.rest.is_empty() {
                return Ok(rules);
            }
            let name = self.parse_name();
            self.skip_blanks();
            if name.is_empty() || !self.skip("::=") {
                return Err(self.error("a rule must begin with `name ::=`"));
            }
            if !names.insert(name) {
                return Err(self.error(&format!("`{name}` already has a rule")));
            }
            let alternatives = self.parse_alternatives(0)?;
            rules.push((name.to_owned(), alternatives));
        }
    }

    fn parse_alternatives(&mut self, depth: u32) -> Result<GbnfAlternatives, Error> {
        if depth > MAX_GBNF_NESTING_DEPTH {
            return Err(self.error("groups are nested too deeply"));
        }
        let mut all = vec![Vec::new()];
        loop {
            self.skip_blanks();
            if self.skip("|") {
                all.push(Vec::new());
                continue;
            }
            let Some(atom) = self.parse_atom(depth)? else {
                return Ok(all);
            };
            let repeats = self.parse_repetition()?;
            let sequence = all.last_mut().expect("it begins with one");
            sequence.push(GbnfRepeatedAtom(atom, repeats));
        }
    }

    /// The next part of a sequence. `None` at its end.
    fn parse_atom(&mut self, depth: u32) -> Result<Option<GbnfAtom>, Error> {
        if self.skip("(") {
            let inner = self.parse_alternatives(depth + 1)?;
            if !self.skip(")") {
                return Err(self.error("a `)` is missing"));
            }
            return Ok(Some(GbnfAtom::Group(inner)));
        }
        if self.skip("\"") {
            let mut text = String::new();
            while !self.skip("\"") {
                text.push(self.parse_char()?);
            }
            return Ok(Some(GbnfAtom::Text(lark_literal(&text))));
        }
        if self.skip("[") {
            return Ok(Some(GbnfAtom::Text(self.parse_class()?)));
        }
        if self.skip(".") {
            return Ok(Some(GbnfAtom::Text("/(?s:.)/".to_owned())));
        }
        let before = self.rest;
        let name = self.parse_name();
        if name.is_empty() {
            return match self.rest.chars().next() {
                None | Some(')') => Ok(None),
                Some(c) => Err(self.error(&format!("`{c}` is not expected here"))),
            };
        }
        self.skip_blanks();
        if self.rest.starts_with("::=") {
            // The name of the next rule.
            self.rest = before;
            return Ok(None);
        }
        Ok(Some(GbnfAtom::Rule(name.to_owned())))
    }

    /// A set of characters, after its `[`, as a regular expression.
    fn parse_class(&mut self) -> Result<String, Error> {
        let code = |c: char| format!("\\x{{{:x}}}", u32::from(c));
        let mut regex = if self.skip("^") { "/[^" } else { "/[" }.to_owned();
        while !self.skip("]") {
            regex += &code(self.parse_char()?);
            if self.rest.starts_with('-') && !self.rest.starts_with("-]") {
                self.skip("-");
                regex.push('-');
                regex += &code(self.parse_char()?);
            }
        }
        Ok(regex + "]/")
    }

    fn parse_repetition(&mut self) -> Result<String, Error> {
        self.skip_blanks();
        for symbol in ["*", "+", "?"] {
            if self.skip(symbol) {
                return Ok(symbol.to_owned());
            }
        }
        if !self.skip("{") {
            return Ok(String::new());
        }
        let (count, rest) = match self.rest.split_once('}') {
            Some(found) => found,
            None => return Err(self.error("a `}` is missing")),
        };
        if !count
            .chars()
            .all(|c| c.is_ascii_digit() || c == ',' || c == ' ')
        {
            return Err(self.error("a number of repetitions is `{2}`, `{2,}` or `{2,5}`"));
        }
        self.rest = rest;
        Ok(format!("{{{count}}}"))
    }

    /// A character, which may be escaped.
    fn parse_char(&mut self) -> Result<char, Error> {
        let mut chars = self.rest.chars();
        let first = chars.next();
        let second = if first == Some('\\') {
            chars.next()
        } else {
            None
        };
        self.rest = chars.as_str();
        let digits = match second.or(first) {
            None => return Err(self.error("the grammar ends within a text")),
            Some('n') if second.is_some() => return Ok('\n'),
            Some('r') if second.is_some() => return Ok('\r'),
            Some('t') if second.is_some() => return Ok('\t'),
            Some('x') if second.is_some() => 2,
            Some('u') if second.is_some() => 4,
            Some('U') if second.is_some() => 8,
            Some(c) => return Ok(c),
        };
        let code = self.rest.get(..digits);
        let code = code.and_then(|code| u32::from_str_radix(code, 16).ok());
        let c = code.and_then(char::from_u32);
        let c = c.ok_or_else(|| self.error("an escape needs the number of a character"))?;
        self.rest = &self.rest[digits..];
        Ok(c)
    }

    fn parse_name(&mut self) -> &'a str {
        let end = self.rest.find(|c| !is_name_char(c));
        let (name, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = rest;
        name
    }

    /// Skips blanks and comments.
    fn skip_blanks(&mut self) {
        self.rest = self.rest.trim_start();
        while self.rest.starts_with('#') {
            let line = self.rest.find('\n').unwrap_or(self.rest.len());
            self.rest = self.rest[line..].trim_start();
        }
    }

    fn skip(&mut self, symbol: &str) -> bool {
        let rest = self.rest.strip_prefix(symbol);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn error(&self, reason: &str) -> Error {
        let read = &self.source[..self.source.len() - self.rest.len()];
        let line = read.matches('\n').count() + 1;
        Error::Refused(format!("line {line}: {reason}"))
    }
}

#[cfg(test)]
mod tests {
    use izar_common::chat::OutputGrammar;

    use super::super::check;
    use super::super::tests::allows;
    use super::*;

    /// How llama.cpp writes JSON.
    const JSON: &str = r##"
root   ::= object
value  ::= object | array | string | number | ("true" | "false" | "null") ws

object ::=
  "{" ws (
            string ":" ws value
    ("," ws string ":" ws value)*
  )? "}" ws

array  ::= "[" ws ( value ("," ws value)* )? "]" ws
string ::=
  "\"" (
    [^"\\\x7F\x00-\x1F] |
    "\\" (["\\bfnrt] | "u" [0-9a-fA-F]{4}) # escapes
  )* "\"" ws
number ::= ("-"? ([0-9] | [1-9] [0-9]{0,15})) ("." [0-9]+)? ([eE] [-+]? [0-9] [1-9]{0,15})? ws
# Optional space
ws ::= | " " | "\n" [ \t]{0,20}
"##;

    #[test]
    fn grammars_of_llama_cpp_are_understood() {
        let steps =
            "root ::= (\"- \" step-name \"\\n\"){1,2}\nstep-name ::= [a-z]+ | \"\\u00e9\" .\n";
        for (gbnf, answer, expected) in [
            (
                JSON,
                r#"{"a": [1, -2.5e3, {"b": "\n é"}], "c": null}"#,
                true,
            ),
            (JSON, "{\n  \"a\": true }", true),
            (JSON, "{}", true),
            (JSON, r#"{"a": 1"#, false),
            (JSON, r#"{"a": 'b'}"#, false),
            (steps, "- ab\n- éz\n", true),
            (steps, "- ab\n- é\n", false),
            (steps, "- ab\n- b\n- c\n", false),
        ] {
            assert!(is_gbnf(gbnf));
            let grammar = OutputGrammar::Lark(gbnf.to_owned());
            assert_eq!(check(&grammar), Ok(()));
            assert_eq!(allows(&grammar, answer), expected, "{answer}");
        }
    }

    #[test]
    fn an_error_names_the_line() {
        for (gbnf, reason) in [
            ("root ::= \"a\"\nb ::= (\"c\"", "line 2: a `)` is missing"),
            ("root ::= b", "it has no rule `b`"),
            ("a ::= \"b\"", "it has no rule `root`"),
            ("root ::= \"a\nb", "line 2: the grammar ends within a text"),
            ("root ::= <think>", "line 1: `<` is not expected here"),
            (
                "root ::= \"a\"\nroot ::= \"b\"",
                "line 2: `root` already has a rule",
            ),
        ] {
            assert_eq!(to_lark(gbnf), Err(Error::Refused(reason.to_owned())));
        }
        let deep = format!("root ::= {}", "(".repeat(100_000));
        assert!(
            to_lark(&deep)
                .unwrap_err()
                .to_string()
                .contains("too deeply")
        );
        assert!(!is_gbnf("start: \"::=\""));
    }
}
