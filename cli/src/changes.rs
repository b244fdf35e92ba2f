//! Puts what an administrator has changed into words, without the fields that only Izar reads. Pure.

use izar_admin_types::audit::differences::Difference;

/// How the last field of a whole route begins. It only repeats some of the route's models.
const ALSO_HOSTED: &str = ",\"also_hosted\":";

pub fn in_words(differences: &[Difference]) -> String {
    let each: Vec<String> = differences.iter().filter_map(describe).collect();
    each.join(", ")
}

fn describe(difference: &Difference) -> Option<String> {
    Some(
        match (difference.field.as_str(), difference.after.as_deref()) {
            ("also_hosted", _) => return None,
            ("access.documents", Some("true")) => "allowed, with documents".to_owned(),
            ("access.documents", Some(_)) => "allowed, without documents".to_owned(),
            ("access.documents", None) => "no longer allowed".to_owned(),
            ("", _) => without_also_hosted(difference.to_string()),
            _ => difference.to_string(),
        },
    )
}

fn without_also_hosted(text: String) -> String {
    if let Some((route, _)) = text.split_once(ALSO_HOSTED) {
        return format!("{route}}}");
    }
    // A long text may have been cut within the field's name.
    match text.strip_suffix('…').and_then(|cut| cut.rsplit_once(',')) {
        Some((route, rest)) if ALSO_HOSTED[1..].starts_with(rest) => format!("{route}…"),
        _ => text,
    }
}
