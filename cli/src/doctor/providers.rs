//! Points out projects that send text to a provider unmasked.

use izar_client::admin::Admin;

use super::Finding;
use crate::providers::unmasked;

const CHECK: &str = "providers";

pub async fn examine(admin: &Admin) -> Vec<Finding> {
    let warning = |found| Finding::warning(CHECK, found, unmasked::FIX);
    match unmasked::find(admin, None).await {
        Ok(found) => found.into_iter().map(warning).collect(),
        Err(error) => {
            let fix = "to check what leaves for providers, run this with the security role";
            vec![Finding::warning(CHECK, format!("{error:#}"), fix)]
        }
    }
}
