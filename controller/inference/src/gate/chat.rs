//! Takes a chat or a completion through the gate, in the same way for local and hosted models.

use izar_common::chat::{ChatMessage, OutputGrammar, ToolChoice};
use izar_state::filter::{FilterDirection, TextSyntax};

use super::walk::RequestTextsToCheck;
use super::{CONTENT_FILTER_OMISSION_KIND, ContentGateResult, RequestContentGate, masker};
use crate::admit::history::ConversationHistory;
use crate::admit::{PromptAwaitingAdmission, fit_tokens_to_context};
use crate::error::Error;
use crate::guards::GuardVerdict;
use crate::input::{GenerationOptions, Prompt};
use crate::models::ResolvedModel;

impl RequestContentGate {
    /// Checks and rewrites a prompt whose files have been read, and the stored turns before it.
    pub(crate) async fn check_prompt(
        mut self,
        model: &ResolvedModel,
        request: &mut PromptAwaitingAdmission,
        history: Option<&mut ConversationHistory>,
    ) -> Result<ContentGateResult, Error> {
        if !self.has_no_checks() {
            Box::pin(self.run_prompt_checks(model, request, history)).await?;
        }
        Ok(self.into_result())
    }

    async fn run_prompt_checks(
        &mut self,
        model: &ResolvedModel,
        request: &mut PromptAwaitingAdmission,
        mut history: Option<&mut ConversationHistory>,
    ) -> Result<(), Error> {
        let PromptAwaitingAdmission {
            prompt,
            prompt_field,
            options,
            turn_kind,
            ..
        } = request;
        self.apply_options(options)?;
        if let Prompt::Tokens(tokens) = prompt {
            // A token can stand for many bytes, so only those that fit into the context length are decoded.
            fit_tokens_to_context(tokens, options, model)?;
        }
        let pseudonymizes = self
            .masker
            .as_ref()
            .is_some_and(|masker| masker.pseudonyms.is_some());
        let original_messages = match &*prompt {
            Prompt::Chat(chat) if pseudonymizes && history.is_some() => Some(chat.messages.clone()),
            _ => None,
        };

        let stored_messages = history
            .as_deref_mut()
            .map_or_else(Vec::new, ConversationHistory::messages_mut);
        let texts = RequestTextsToCheck::from_request(
            prompt_field,
            prompt,
            options,
            stored_messages,
            &model.tokenizer,
        )?;
        for field in self.run_checks(texts).await? {
            options.omissions.add(&field, CONTENT_FILTER_OMISSION_KIND);
        }

        if let (Some(original_messages), Some(history), Prompt::Chat(sent_chat)) =
            (original_messages, history, &*prompt)
        {
            history.store_instead(self.without_placeholders(
                prompt_field,
                original_messages,
                &sent_chat.messages,
            )?);
        }
        if self
            .masker
            .as_ref()
            .is_some_and(|masker| masker.word_list_check.rejecting_category().is_some())
        {
            options.echo = false;
            options.logprobs = None;
        }
        let Some(guard_check) = &mut self.guard_check else {
            return Ok(());
        };
        if guard_check.prompt_verdict == GuardVerdict::Changed && lacks_chosen_tool(prompt, options)
        {
            let reason = "it has removed the tool that `tool_choice` names".to_owned();
            guard_check.prompt_verdict = GuardVerdict::Blocked { reason };
            // Otherwise no grammar could be made, and the block would not be recorded.
            options.tool_choice = ToolChoice::Auto;
        }
        // Only a new turn records the block. A repeated or resumed one fails at once.
        guard_check
            .blocked_error()
            .filter(|_| turn_kind.existing_turn().is_some())
            .map_or(Ok(()), Err)
    }

    /// Refuses log-probabilities if the answer is checked. Gives the word list check the answer's syntax, and the
    /// findings in withheld passages.
    fn apply_options(&mut self, options: &GenerationOptions) -> Result<(), Error> {
        if let Some(masker) = &mut self.masker {
            let word_list_check = &mut masker.word_list_check;
            if options.logprobs.is_some()
                && word_list_check.list.applies_to(FilterDirection::Output)
            {
                let detail = "this project's answers are filtered, and log-probabilities would show what the filter removes";
                return Err(Error::unsupported("logprobs", detail));
            }
            if let Some(OutputGrammar::JsonObject | OutputGrammar::JsonSchema(_)) = options.grammar
            {
                word_list_check.answer_syntax = TextSyntax::Json;
            }
            // Findings are valid only for the version of the word list that produced them.
            for (version, findings) in &options.withheld_findings {
                if Some(*version) == word_list_check.version {
                    word_list_check.findings.merge(findings);
                }
            }
        }
        let is_answer_guarded = self
            .guard_check
            .as_ref()
            .is_some_and(|check| check.settings.checks_answers);
        if options.logprobs.is_some() && is_answer_guarded {
            let detail = "this project's answers are guarded, and log-probabilities would show what the guard removes";
            return Err(Error::unsupported("logprobs", detail));
        }
        Ok(())
    }

    /// Returns the messages to store: the client's own, with any changes by the guard, masked as for a local model.
    /// `sent` has the messages for the provider, whose placeholders mean nothing after this request.
    fn without_placeholders(
        &self,
        field: &str,
        mut messages: Vec<ChatMessage>,
        sent: &[ChatMessage],
    ) -> Result<Vec<ChatMessage>, Error> {
        let masker = self
            .masker
            .as_ref()
            .expect("only a list makes placeholders");
        let is_changed = self
            .guard_check
            .as_ref()
            .is_some_and(|check| check.prompt_verdict == GuardVerdict::Changed);
        if let Some(pseudonyms) = masker.pseudonyms.as_ref().filter(|_| is_changed) {
            messages = sent.to_vec();
            RequestTextsToCheck::from_messages(field, &mut messages)
                .visit(&mut |_, text| Ok(Some(pseudonyms.restore(text, TextSyntax::Plain))))?;
        }
        masker::mask_texts(
            Some(&mut masker.for_local_model()),
            &mut RequestTextsToCheck::from_history(field, &mut messages),
        )?;
        Ok(messages)
    }
}

fn lacks_chosen_tool(prompt: &Prompt, options: &GenerationOptions) -> bool {
    let (Prompt::Chat(chat), ToolChoice::Named(name)) = (prompt, &options.tool_choice) else {
        return false;
    };
    chat.tools.iter().all(|tool| tool.name != *name)
}
