//! What Izar left out of a request in order to answer it.
//!
//! Agent frameworks send things that their users cannot switch off, so a refusal would end the
//! session. Each omission is named in a response header and in the trace instead, by its field and
//! its kind, never by its content. Pure.

/// The most omissions that are named; others are counted. Proxies allow about 4 KB for all headers.
const MAX_REPORTED_REQUEST_OMISSIONS: usize = 24;

/// The most of one kind, so that the images of a long session leave room for the others.
const MAX_LISTED_OMISSIONS_PER_KIND: usize = 8;

/// The longest kind. It may be a `type` that the client wrote.
const MAX_OMISSION_KIND_CHARS: usize = 40;

/// The omissions of one request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OmittedRequestFields {
    listed: Vec<OmittedRequestField>,
    unlisted_count: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct OmittedRequestField {
    field: String,
    kind: String,
}

impl OmittedRequestFields {
    /// Adds an omission. `field` is a path of Izar's own field names and indexes, never a client's text.
    pub fn add(&mut self, field: &str, kind: &str) {
        let sanitize = |c: char| {
            if c.is_ascii_alphanumeric() || "$-.".contains(c) {
                c
            } else {
                '_'
            }
        };
        let kind = izar_common::secret_scan::redact(kind);
        let kind: String = kind
            .chars()
            .take(MAX_OMISSION_KIND_CHARS)
            .map(sanitize)
            .collect();
        let same_kind_count = self
            .listed
            .iter()
            .filter(|omission| omission.kind == kind)
            .count();
        if self.listed.len() < MAX_REPORTED_REQUEST_OMISSIONS
            && same_kind_count < MAX_LISTED_OMISSIONS_PER_KIND
        {
            self.listed.push(OmittedRequestField {
                field: field.to_owned(),
                kind,
            });
        } else {
            self.unlisted_count += 1;
        }
    }

    /// Whether an omission of this kind is named.
    pub fn contains_kind(&self, kind: &str) -> bool {
        self.listed.iter().any(|omission| omission.kind == kind)
    }

    /// Each omission as `field=kind`, and `more=N` if not all are named.
    pub fn entries(&self) -> Vec<String> {
        let listed = self
            .listed
            .iter()
            .map(|OmittedRequestField { field, kind }| format!("{field}={kind}"));
        let more = (self.unlisted_count > 0).then(|| format!("more={}", self.unlisted_count));
        listed.chain(more).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_header_is_short_and_plain_whatever_the_client_sends() {
        let mut omissions = OmittedRequestFields::default();
        assert!(omissions.entries().is_empty());

        (0..100).for_each(|_| omissions.add("input[0]", "image"));
        (0..100).for_each(|i| omissions.add("tools[0]", &format!("{i}\r\n,=图").repeat(50)));
        let header = omissions.entries().join(", ");
        assert!(header.chars().all(|c| c == ' ' || c.is_ascii_graphic()));
        assert_eq!(
            header.matches("=image").count(),
            MAX_LISTED_OMISSIONS_PER_KIND
        );
        assert_eq!(header.matches(',').count(), MAX_REPORTED_REQUEST_OMISSIONS);
        assert!(
            header.ends_with(", more=176") && header.len() < 2048,
            "{header}"
        );
    }
}
