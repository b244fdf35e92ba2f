//! Puts the texts of a request into the form that a guard reads, and has it judge them.

use izar_common::chat::Role;
use izar_state::filter::Side;

use super::walk::{Item, Texts};
use crate::error::Error;
use crate::guards::{Content, Guarding, Veil, strings};
use crate::parts::{self, Part};

/// Makes the guard's changes. A block is only noted, so that a turn can be recorded.
pub async fn judge(
    guarding: &mut Guarding,
    veil: Option<Veil>,
    texts: &mut Texts<'_>,
) -> Result<(), Error> {
    // Images keep their places between texts whose lengths change.
    let mut taken = Vec::new();
    for item in &mut texts.items {
        taken.push(match item {
            Item::Message(_, message) => parts::take(message),
            _ => Vec::new(),
        });
    }
    let mut content = collect(&mut texts.items, &mut taken);
    guarding.verdict = guarding.check(Side::Input, veil, &mut content).await?;
    for (item, taken) in texts.items.iter_mut().zip(taken) {
        if let Item::Message(_, message) = item {
            parts::put(message, taken, "");
        }
    }
    Ok(())
}

/// `taken` has the parts of each item that is a message.
fn collect<'a>(items: &'a mut [Item<'_>], taken: &'a mut [Vec<Part>]) -> Content<'a> {
    let mut content = Content::default();
    for (item, parts) in items.iter_mut().zip(taken) {
        match item {
            Item::Instructions(text) => {
                content.add_message(Role::System, None, [&mut **text], &mut [])
            }
            Item::Schema(text) | Item::Stop(text) | Item::Text(text) => {
                content.add([&mut **text], &mut [])
            }
            Item::Tokens { text, .. } => content.add([text], &mut []),
            Item::Variable(value) => content.add(strings(value), &mut []),
            // The guard reads that name among the tools.
            Item::Choice(_) => {}
            Item::Tools(tools) => content.tools = Some(&mut **tools),
            Item::Message(_, message) => {
                let texts = parts.iter_mut().filter_map(|part| match part {
                    Part::Text(text) => Some(text),
                    Part::Attachment(_) => None,
                });
                let call_id = message.call_id.as_deref();
                content.add(&mut message.reasoning, &mut []);
                content.add_message(message.role, call_id, texts, &mut message.calls);
            }
        }
    }
    content
}
