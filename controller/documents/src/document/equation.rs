//! Writes the equations of Office files and of web pages on one line, as in `(a+b)/2`.

use roxmltree::Node;
use scraper::ElementRef;

use super::package::XmlNodeExt;

struct EquationTerm {
    text: String,
    /// A compound term is kept apart from its neighbours: 1½ is not 11/2.
    is_compound: bool,
}

/// Converts Office Math (OMML; ECMA-376, part 1, section 22.1).
pub(super) fn omml_to_text(node: Node<'_, '_>) -> String {
    let part = |name| node.child(name).map(omml_to_text).unwrap_or_default();
    let parts = |name| {
        node.children_named(name)
            .map(omml_to_text)
            .collect::<Vec<_>>()
    };
    let properties = node.children().find(|child| child.name().ends_with("Pr"));
    let property = |name, default| {
        properties
            .and_then(|properties| properties.child_val(name))
            .unwrap_or(default)
    };
    let scripts = || with_script_sign('_', &part("sub")) + &with_script_sign('^', &part("sup"));
    match node.name() {
        "t" => node.text().unwrap_or("").to_owned(),
        "del" => String::new(),
        "r" if node.children_named("rPr").any(|run_properties| {
            run_properties.child_flag("strike") == Some(true)
                || run_properties.child_flag("vanish") == Some(true)
        }) =>
        {
            String::new()
        }
        "f" if property("type", "") == "noBar" => format!("{}; {}", part("num"), part("den")),
        "f" => fraction(&part("num"), &part("den")),
        "sSup" | "sSub" | "sSubSup" => part("e") + &scripts(),
        "sPre" => format!("{} {}", scripts(), part("e")),
        "rad" => radical(&part("e"), &part("deg")),
        "nary" => format!("{}{} {}", property("chr", "∫"), scripts(), part("e")),
        "d" => format!(
            "{}{}{}",
            property("begChr", "("),
            parts("e").join(property("sepChr", "|")),
            property("endChr", ")")
        ),
        "func" => format!("{} {}", part("fName"), part("e")),
        "limLow" => part("e") + &with_script_sign('_', &part("lim")),
        "limUpp" => part("e") + &with_script_sign('^', &part("lim")),
        "acc" => part("e") + property("chr", "\u{302}"),
        "bar" => parenthesize(&part("e")) + "\u{305}",
        "m" => parts("mr").join("; "),
        "mr" => parts("e").join(", "),
        "eqArr" => parts("e").join("; "),
        "oMathPara" => parts("oMath").join("; "),
        _ => join_terms(node.children().map(|child| EquationTerm {
            text: omml_to_text(child),
            is_compound: child.name() != "r",
        })),
    }
}

pub(super) fn mathml_to_text(element: ElementRef<'_>) -> String {
    let parts: Vec<_> = element.child_elements().map(mathml_to_text).collect();
    match (element.value().name(), &parts[..]) {
        ("annotation" | "annotation-xml" | "mphantom", _) => String::new(),
        (_, []) => element.text().collect::<String>().trim().to_owned(),
        ("mfrac", [above, below]) => fraction(above, below),
        ("msup" | "mover", [base, above]) => base.clone() + &with_script_sign('^', above),
        ("msub" | "munder", [base, below]) => base.clone() + &with_script_sign('_', below),
        ("msubsup" | "munderover", [base, below, above]) => {
            base.clone() + &with_script_sign('_', below) + &with_script_sign('^', above)
        }
        ("msqrt", _) => radical(&parts.concat(), ""),
        ("mroot", [base, degree]) => radical(base, degree),
        ("mfenced", _) => format!("({})", parts.join(", ")),
        ("mtable", _) => parts.join("; "),
        ("mtr", _) => parts.join(", "),
        _ => join_terms(
            parts
                .into_iter()
                .zip(element.child_elements())
                .map(|(text, child)| EquationTerm {
                    text,
                    is_compound: child.child_elements().next().is_some(),
                }),
        ),
    }
}

pub(super) fn fraction(numerator: &str, denominator: &str) -> String {
    format!("{}/{}", parenthesize(numerator), parenthesize(denominator))
}

fn join_terms(terms: impl Iterator<Item = EquationTerm>) -> String {
    let mut text = String::new();
    let mut after_compound = false;
    for term in terms.filter(|term| !term.text.is_empty()) {
        if (term.is_compound || after_compound)
            && text.ends_with(char::is_alphanumeric)
            && term.text.starts_with(char::is_alphanumeric)
        {
            text.push(' ');
        }
        text += &term.text;
        after_compound = term.is_compound;
    }
    text
}

fn radical(base: &str, degree: &str) -> String {
    match degree {
        "" => format!("√{}", parenthesize(base)),
        _ => format!("{}^(1/{})", parenthesize(base), parenthesize(degree)),
    }
}

fn with_script_sign(sign: char, text: &str) -> String {
    match text {
        "" => String::new(),
        _ => format!("{sign}{}", parenthesize(text)),
    }
}

fn parenthesize(text: &str) -> String {
    if text.chars().count() == 1 || text.chars().all(|c| c.is_ascii_digit() || c == '.') {
        text.to_owned()
    } else {
        format!("({text})")
    }
}
