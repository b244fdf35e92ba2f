//! Picks those warnings of a document that the reader of one passage must see. In doubt, a warning is shown.

use izar_documents::document::DocumentWarning;

/// The pages that a warning names.
#[derive(Default)]
struct WarningPageNumbers {
    pages: Vec<u32>,
    /// Whether the warning also concerns later pages.
    has_more: bool,
}

/// The warnings that may concern a page. Each lists only that page, or none if its pages are not known.
pub fn for_page(mut warnings: Vec<DocumentWarning>, page: Option<u32>) -> Vec<DocumentWarning> {
    let Some(page) = page else {
        return warnings;
    };
    warnings.retain_mut(|warning| {
        let WarningPageNumbers { pages, has_more } = match std::mem::take(&mut warning.pages) {
            pages if pages.is_empty() => pages_in_message(&warning.message).unwrap_or_default(),
            pages => WarningPageNumbers {
                pages,
                has_more: false,
            },
        };
        if pages.contains(&page) {
            warning.pages.push(page);
            return true;
        }
        pages.last().is_none_or(|last| has_more && page > *last)
    });
    warnings
}

/// The pages in a message. Up to version 0.3.0, they were stored only there.
fn pages_in_message(message: &str) -> Option<WarningPageNumbers> {
    let (list, _) = message.split_once(" (page")?.1.split_once(')')?;
    let pages = list.split([' ', ',']).filter_map(|word| word.parse().ok());
    Some(WarningPageNumbers {
        pages: pages.collect(),
        has_more: list.ends_with("and more"),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Which of the pages 1 to 6 get a warning.
    fn warned(place: &str, pages: &[u32]) -> Vec<u32> {
        let message = format!("comments: 3{place}; they are left out");
        let stored = json!([{"code": "comments", "count": 3, "message": message, "pages": pages}]);
        let all: Vec<DocumentWarning> = serde_json::from_value(stored).unwrap();
        assert_eq!(for_page(all.clone(), None), all);
        (1..=6)
            .filter(|page| !for_page(all.clone(), Some(*page)).is_empty())
            .collect()
    }

    #[test]
    fn a_warning_reaches_its_pages_or_else_all() {
        assert_eq!(warned(" (pages 2, 4 and more)", &[2, 4, 6]), [2, 4, 6]);
        assert_eq!(warned("", &[]), [1, 2, 3, 4, 5, 6]);
    }

    #[test]
    fn an_old_warning_reaches_every_page_that_its_message_does_not_rule_out() {
        assert_eq!(warned(" (page 2)", &[]), [2]);
        assert_eq!(warned(" (pages 2, 4)", &[]), [2, 4]);
        assert_eq!(warned(" (pages 2, 4 and more)", &[]), [2, 4, 5, 6]);
    }
}
