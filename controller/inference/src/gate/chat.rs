//! Takes a chat or a completion through the gate, in the same way for local and hosted models.

use izar_common::chat::{Grammar, Message, ToolChoice};
use izar_state::filter::{Side, Syntax};

use super::walk::Texts;
use super::{Gate, Passed, WITHHELD, list};
use crate::admit::history::History;
use crate::admit::{Query, fit_tokens};
use crate::error::Error;
use crate::guards::Verdict;
use crate::input::{Options, Prompt};
use crate::models::Served;

impl Gate {
    /// Checks and changes a prompt whose files have been read, and the stored turns before it.
    pub(crate) async fn chat(
        mut self,
        served: &Served,
        query: &mut Query,
        history: Option<&mut History>,
    ) -> Result<Passed, Error> {
        if !self.is_open() {
            Box::pin(self.check_chat(served, query, history)).await?;
        }
        Ok(self.pass())
    }

    async fn check_chat(
        &mut self,
        served: &Served,
        query: &mut Query,
        mut history: Option<&mut History>,
    ) -> Result<(), Error> {
        let Query {
            prompt,
            prompt_field,
            options,
            claim,
            ..
        } = query;
        self.prepare(options)?;
        if let Prompt::Tokens(tokens) = prompt {
            // A token can stand for many bytes, so only those that fit into the context are decoded.
            fit_tokens(tokens, options, served)?;
        }
        let pseudonymizes = self
            .masker
            .as_ref()
            .is_some_and(|one| one.pseudonyms.is_some());
        let written = match &*prompt {
            Prompt::Chat(chat) if pseudonymizes && history.is_some() => Some(chat.messages.clone()),
            _ => None,
        };

        let stored = history
            .as_deref_mut()
            .map_or_else(Vec::new, History::messages);
        let texts = Texts::of_request(prompt_field, prompt, options, stored, &served.text)?;
        for field in self.check(texts).await? {
            options.omitted.add(&field, WITHHELD);
        }

        if let (Some(written), Some(history), Prompt::Chat(sent)) = (written, history, &*prompt) {
            history.store_instead(self.without_placeholders(
                prompt_field,
                written,
                &sent.messages,
            )?);
        }
        if self
            .masker
            .as_ref()
            .is_some_and(|one| one.screening.stop().is_some())
        {
            (options.echo, options.logprobs) = (false, None);
        }
        let Some(guarding) = &mut self.guarding else {
            return Ok(());
        };
        if guarding.verdict == Verdict::Changed && lacks_chosen_tool(prompt, options) {
            let reason = "it has removed the tool that `tool_choice` names".to_owned();
            guarding.verdict = Verdict::Blocked { reason };
            // Otherwise no grammar could be made, and the block would not be recorded.
            options.tool_choice = ToolChoice::Auto;
        }
        // Only a new turn gets a record.
        guarding
            .blocked()
            .filter(|_| claim.turn().is_some())
            .map_or(Ok(()), Err)
    }

    /// Refuses log-probabilities if the answer is checked, and tells the list what the options say.
    fn prepare(&mut self, options: &Options) -> Result<(), Error> {
        if let Some(masker) = &mut self.masker {
            let screening = &mut masker.screening;
            if options.logprobs.is_some() && screening.list.applies_to(Side::Output) {
                let detail = "this project's answers are filtered, and log-probabilities would show what the filter removes";
                return Err(Error::unsupported("logprobs", detail));
            }
            if let Some(Grammar::JsonObject | Grammar::JsonSchema(_)) = options.grammar {
                screening.syntax = Syntax::Json;
            }
            // Findings mean nothing under another list.
            for (version, findings) in &options.withheld {
                if *version == screening.version {
                    screening.findings.add(findings);
                }
            }
        }
        let is_held = self
            .guarding
            .as_ref()
            .is_some_and(|one| one.guard.checks_answers);
        if options.logprobs.is_some() && is_held {
            let detail = "this project's answers are guarded, and log-probabilities would show what the guard removes";
            return Err(Error::unsupported("logprobs", detail));
        }
        Ok(())
    }

    /// The messages to store, from those that the client has `written` and those that are `sent`. A placeholder
    /// means nothing after its request.
    fn without_placeholders(
        &self,
        field: &str,
        mut written: Vec<Message>,
        sent: &[Message],
    ) -> Result<Vec<Message>, Error> {
        let masker = self
            .masker
            .as_ref()
            .expect("only a list makes placeholders");
        let is_changed = self
            .guarding
            .as_ref()
            .is_some_and(|one| one.verdict == Verdict::Changed);
        if let Some(pseudonyms) = masker.pseudonyms.as_ref().filter(|_| is_changed) {
            written = sent.to_vec();
            Texts::of_messages(field, &mut written)
                .visit(&mut |_, text| Ok(Some(pseudonyms.restore(text, Syntax::Plain))))?;
        }
        list::apply(
            Some(&mut masker.on_site()),
            &mut Texts::of_messages(field, &mut written),
        )?;
        Ok(written)
    }
}

fn lacks_chosen_tool(prompt: &Prompt, options: &Options) -> bool {
    let (Prompt::Chat(chat), ToolChoice::Named(name)) = (prompt, &options.tool_choice) else {
        return false;
    };
    chat.tools.iter().all(|tool| tool.name != *name)
}
