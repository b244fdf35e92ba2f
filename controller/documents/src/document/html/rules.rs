//! Finds the rules of a style sheet that match an element, without trying them all.
//!
//! Each rule is indexed by an id, a class, an attribute or a tag that its element must have. A rule such as `.note p`
//! is indexed by the class, and tried only within elements that have it.

use std::collections::{HashMap, HashSet};
use std::rc::Rc;

use scraper::{ElementRef, Selector};

/// The indexes of the rules that can match because of an element's ancestors.
pub(super) type AncestorMatchedCssRules = Rc<[usize]>;

#[derive(Default)]
pub(super) struct CssRuleIndex {
    /// The most specific last.
    rules: Vec<CssRule>,
    by_element_key: HashMap<String, Vec<usize>>,
    by_ancestor_key: HashMap<String, Vec<usize>>,
}

struct CssRule {
    selector: Selector,
    declarations: Rc<str>,
}

impl CssRuleIndex {
    /// Takes selectors with their declarations, in the order of their style sheets.
    pub fn new(mut rules: Vec<(String, Rc<str>)>) -> Self {
        // Merged pages repeat their style sheets.
        let mut seen = HashSet::new();
        rules.reverse();
        rules.retain(|rule| seen.insert(rule.clone()));
        rules.reverse();
        rules.sort_by_cached_key(|(text, declarations)| {
            (
                declarations.contains("!important"),
                text.matches('#').count(),
                text.matches(['.', '[', ':']).count(),
            )
        });

        let mut index = Self::default();
        for (text, declarations) in rules {
            let Ok(selector) = Selector::parse(&text) else {
                continue;
            };
            let mut keys = keys_of_selector(&text);
            let element_key = keys.pop().unwrap_or_default();
            let is_selective = |key: &String| key.starts_with(['#', '.', '[']);
            let list = match keys.into_iter().rfind(is_selective) {
                Some(ancestor_key) if !is_selective(&element_key) && !text.contains(['+', '~']) => {
                    index.by_ancestor_key.entry(ancestor_key)
                }
                _ => index.by_element_key.entry(element_key),
            };
            list.or_default().push(index.rules.len());
            index.rules.push(CssRule {
                selector,
                declarations,
            });
        }
        index
    }

    /// Returns the declarations for an element, the most specific last, and the scope of its children.
    pub fn matching(
        &self,
        element: ElementRef<'_>,
        scope: &AncestorMatchedCssRules,
    ) -> (Vec<&str>, AncestorMatchedCssRules) {
        if self.rules.is_empty() {
            return (Vec::new(), Rc::clone(scope));
        }
        let keys = keys_of_element(element);
        let with_scope = |by_key: &HashMap<String, Vec<usize>>| {
            let keyed = keys.iter().filter_map(|key| by_key.get(key)).flatten();
            let mut indexes: Vec<_> = scope.iter().chain(keyed).copied().collect();
            indexes.sort();
            indexes.dedup();
            indexes
        };
        let candidates = with_scope(&self.by_element_key)
            .into_iter()
            .map(|index| &self.rules[index]);
        let matching = candidates.filter(|rule| rule.selector.matches(&element));
        (
            matching.map(|rule| &*rule.declarations).collect(),
            with_scope(&self.by_ancestor_key).into(),
        )
    }
}

/// Every element has the empty key.
fn keys_of_element(element: ElementRef<'_>) -> Vec<String> {
    let element = element.value();
    let mut keys = vec![String::new(), element.name().to_owned()];
    keys.extend(element.id().map(|id| format!("#{id}")));
    keys.extend(element.classes().map(|class| format!(".{class}")));
    keys.extend(element.attrs().map(|(name, _)| format!("[{name}")));
    keys.iter_mut().for_each(|key| key.make_ascii_lowercase());
    keys
}

/// One key for each element that a selector names, outermost first.
fn keys_of_selector(selector: &str) -> Vec<String> {
    // The names of each element, such as `p`, `.note` and `:not`.
    let mut elements = vec![vec![String::new()]];
    let mut depth = 0_usize;
    let mut is_in_name = true;
    let mut characters = selector.trim().chars();
    while let Some(c) = characters.next() {
        let names = elements.last_mut().expect("it begins with one");
        let letter = match c {
            '\\' => match characters.next() {
                Some(escaped) if !escaped.is_ascii_hexdigit() => Some(escaped),
                _ => return Vec::new(),
            },
            _ => {
                Some(c).filter(|c| c.is_ascii_alphanumeric() || !c.is_ascii() || "-_".contains(*c))
            }
        };
        if let Some(letter) = letter {
            if is_in_name {
                names
                    .last_mut()
                    .expect("it begins with one")
                    .push(letter.to_ascii_lowercase());
            }
            continue;
        }
        is_in_name = depth == 0 && c != '(';
        match c {
            '|' => return Vec::new(),
            '#' | '.' | '[' | ':' if depth == 0 => names.push(c.into()),
            '*' | '(' => {}
            _ if depth == 0 => elements.push(vec![String::new()]),
            _ => {}
        }
        match c {
            '(' | '[' => depth += 1,
            ')' | ']' => depth = depth.saturating_sub(1),
            _ => {}
        }
    }
    let key = |mut names: Vec<String>| {
        let most_selective = ['#', '.', '['].iter().find_map(|mark| {
            names
                .iter()
                .position(|name| name.len() > 1 && name.starts_with(*mark))
        });
        names.swap_remove(most_selective.unwrap_or(0))
    };
    elements.into_iter().map(key).collect()
}
