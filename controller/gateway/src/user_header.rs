//! Reads the end user from the header that `audit.user_header` names.

use axum::http::HeaderMap;
use izar_inference::end_user::{self, EndUserNameHash};
use izar_inference::error::Error;

use crate::Gateway;

impl Gateway {
    pub(crate) fn read_end_user(
        &self,
        headers: &HeaderMap,
    ) -> Result<Option<EndUserNameHash>, Error> {
        let Some(header) = self.user_header.as_deref() else {
            return Ok(None);
        };
        let invalid = |cause| Error::invalid(header, format!("the header {header} {cause}"));
        let mut values = headers.get_all(header).iter();
        let Some(value) = values.next() else {
            return Ok(None);
        };
        // One may be a proxy's, and the other forged by its client.
        if values.next().is_some() {
            return Err(invalid("must be sent only once"));
        }
        // Most HTTP libraries send only ASCII in headers.
        let name = percent_encoding::percent_decode(value.as_bytes()).decode_utf8();
        end_user::parse_field(header, &name.map_err(|_| invalid("must be UTF-8"))?)
    }
}
