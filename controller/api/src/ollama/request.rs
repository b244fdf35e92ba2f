//! The body of a request to `/api/chat` or `/api/generate`.

use izar_common::chat::{ChatMessage, Conversation, MAX_TOP_LOGPROBS, MessageRole, OutputGrammar};
use izar_inference::error::Error;
use izar_inference::input::{
    ChatTemplateVariable, GenerationOptions, InferenceRequest, Prompt, PromptOverflowPolicy,
    ReasoningPlacement, is_blank,
};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::messages::{self, MessageIn};
use super::options::Settings;
use super::parse_model_name;
use crate::openai::{thinking, tools};
use crate::schema;

/// The fields of both routes. `keep_alive` is ignored: operators decide what stays loaded.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct Body {
    model: Option<String>,
    stream: Option<bool>,
    options: Option<Settings>,
    format: Option<Box<RawValue>>,
    think: Option<Box<RawValue>>,
    truncate: Option<bool>,
    /// As in OpenAI's Responses API.
    truncation: Option<String>,
    logprobs: Option<bool>,
    top_logprobs: Option<u8>,
    // The fields of `/api/chat`.
    messages: Option<Vec<MessageIn>>,
    tools: Option<Vec<Box<RawValue>>>,
    // The fields of `/api/generate`.
    prompt: Option<String>,
    system: Option<String>,
    suffix: Option<String>,
    images: Option<Vec<String>>,
    raw: Option<bool>,
    // These are only read to refuse them.
    #[schemars(skip)]
    template: Option<String>,
    #[schemars(skip)]
    context: Option<Vec<IgnoredAny>>,
}

impl Body {
    /// Reads a request to `/api/chat`.
    pub fn into_chat_request(mut self) -> Result<InferenceRequest, Error> {
        if self.messages.is_none() && self.prompt.is_some() {
            return Err(Error::required("messages"));
        }
        let mut options = self.read_options()?;
        if self.system.as_ref().is_some_and(|text| !text.is_empty()) {
            options.omissions.add("system", "unsupported");
        }
        let mut messages = messages::read_conversation(
            self.messages.take().unwrap_or_default(),
            &mut options.attachments,
        )?;
        let (tools, _) =
            tools::parse_tools(self.tools.take().unwrap_or_default(), None, &mut options)?;
        let is_partial_answer =
            |last: &ChatMessage| last.role == MessageRole::Assistant && last.calls.is_empty();
        // Continuing an empty answer is the same as starting a new one.
        messages.pop_if(|last| is_partial_answer(last) && is_blank(last));
        let continues_last_message = messages.last().is_some_and(is_partial_answer);
        let chat = Conversation {
            messages,
            tools,
            continues_last_message,
            ..Conversation::default()
        };
        self.into_request(Prompt::Chat(chat), "messages", options)
    }

    /// Reads a request to `/api/generate`.
    pub fn into_generate_request(mut self) -> Result<InferenceRequest, Error> {
        if self.prompt.is_none() && self.messages.is_some() {
            return Err(Error::required("prompt"));
        }
        if self
            .template
            .as_ref()
            .is_some_and(|template| !template.is_empty())
        {
            return Err(Error::unsupported(
                "template",
                "write the whole prompt yourself, and send `raw`: true",
            ));
        }
        if self
            .context
            .as_ref()
            .is_some_and(|context| !context.is_empty())
        {
            return Err(Error::unsupported(
                "context",
                "send the earlier messages to /api/chat instead",
            ));
        }

        let mut options = self.read_options()?;
        if self.tools.as_ref().is_some_and(|tools| !tools.is_empty()) {
            options.omissions.add("tools", "unsupported");
        }
        let [text, system, suffix] = [&mut self.prompt, &mut self.system, &mut self.suffix]
            .map(|text| text.take().unwrap_or_default());
        let images = self.images.take().unwrap_or_default();
        if self.raw == Some(true) || !suffix.is_empty() {
            let incompatible = [
                ("system", !system.is_empty()),
                ("images", !images.is_empty()),
            ];
            if let Some((field, _)) = incompatible.into_iter().find(|(_, is_given)| *is_given) {
                return Err(Error::unsupported(
                    field,
                    "a prompt with `raw` or `suffix` has no place for it",
                ));
            }
            options.suffix = suffix;
            return self.into_request(Prompt::Text(text), "prompt", options);
        }

        let question = messages::message_with_images(
            MessageRole::User,
            text,
            images,
            "images",
            &mut options.attachments,
        );
        let system = messages::message_with_images(
            MessageRole::System,
            system,
            Vec::new(),
            "",
            &mut options.attachments,
        );
        let messages = if is_blank(&question) {
            Vec::new()
        } else {
            [system, question]
                .into_iter()
                .filter(|message| !is_blank(message))
                .collect()
        };
        self.into_request(Prompt::Chat(messages.into()), "prompt", options)
    }

    /// Builds the request. It has no prompt if the body has none, which applications send to load a model.
    fn into_request(
        self,
        prompt: Prompt,
        prompt_field: &'static str,
        options: GenerationOptions,
    ) -> Result<InferenceRequest, Error> {
        let has_prompt = !prompt.is_empty() || !options.suffix.is_empty();
        Ok(InferenceRequest {
            model: parse_model_name(self.model.as_deref())?,
            prompts: Vec::from_iter(has_prompt.then_some(prompt)),
            prompt_field,
            options,
        })
    }

    fn read_options(&mut self) -> Result<GenerationOptions, Error> {
        let mut options = GenerationOptions {
            stream: self.stream.unwrap_or(true),
            overflow: PromptOverflowPolicy::parse(self.truncation.as_deref(), self.truncate)?,
            grammar: self.read_format()?,
            format_field: Some("format"),
            logprobs: self.read_logprobs()?,
            // Answers name the model as the client did.
            echoed_fields: self.model.as_deref().unwrap_or_default().into(),
            echoes_model_name: true,
            ..self.options.take().unwrap_or_default().into_options()?
        };
        self.read_thinking(&mut options)?;
        Ok(options)
    }

    fn read_format(&self) -> Result<Option<OutputGrammar>, Error> {
        match self.format.as_deref().map(RawValue::get) {
            None | Some("\"\"") => Ok(None),
            Some("\"json\"") => Ok(Some(OutputGrammar::JsonObject)),
            Some(schema) if schema.starts_with('{') => {
                schema::parse_schema("format", self.format.as_deref()).map(Some)
            }
            Some(_) => Err(Error::invalid(
                "format",
                "`format` must be \"json\" or a JSON schema",
            )),
        }
    }

    fn read_logprobs(&self) -> Result<Option<u8>, Error> {
        let count = self.top_logprobs.unwrap_or(0);
        if count > MAX_TOP_LOGPROBS {
            let message =
                format!("`top_logprobs` is {count}; it must be from 0 to {MAX_TOP_LOGPROBS}");
            return Err(Error::invalid("top_logprobs", message));
        }
        Ok((self.logprobs == Some(true)).then_some(count))
    }

    fn read_thinking(&self, options: &mut GenerationOptions) -> Result<(), Error> {
        let enable_thinking = |is_on: bool| ChatTemplateVariable {
            name: "enable_thinking".to_owned(),
            value: is_on.into(),
            field: "think".to_owned(),
        };
        options
            .template_hints
            .push(match self.think.as_deref().map(RawValue::get) {
                None => return Ok(()),
                Some("true") => enable_thinking(true),
                Some("false") => {
                    // If the model always thinks, its thinking is hidden.
                    options.reasoning = ReasoningPlacement::Hidden;
                    enable_thinking(false)
                }
                Some(level) => thinking::parse_effort("think", level.trim_matches('"'))?,
            });
        Ok(())
    }
}
