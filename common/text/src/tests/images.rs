//! Tests prompts with images, with the tokenizer of `tests/golden/idefics3`.

use izar_common::image::{
    AttachmentSource, ImageSize, MessageAttachment, PreprocessedImage, is_placeholder,
};

use super::*;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/idefics3");
/// Where a test's message has an image.
const HERE: char = '▣';

fn model(template: Option<&str>) -> Arc<ModelTokenizer> {
    let mut bundle = TokenizerBundle::from_folder(Path::new(FOLDER)).unwrap();
    bundle.chat_template = template.map(str::to_owned).or(bundle.chat_template);
    text(&bundle)
}

/// Each image is a single tile of another colour.
fn chat(messages: &[(MessageRole, &str)]) -> Conversation {
    let mut chat = Conversation::default();
    for (role, content) in messages {
        let mut message = message(*role, "");
        for c in content.chars() {
            if c != HERE {
                message.content.push(c);
                continue;
            }
            message.attachments.push(MessageAttachment {
                offset: message.content.len(),
                field: String::new(),
                source: AttachmentSource::File(String::new()),
            });
            let width = 38;
            let height = 38;
            let pixels = vec![chat.images.len() as u8; 3 * 38 * 38].into();
            let image = PreprocessedImage::new(vec![ImageSize { width, height }], 9, pixels);
            chat.images.push(image);
        }
        chat.messages.push(message);
    }
    chat
}

/// The prompt as text, with each image as `HERE`. Checks its placeholders.
fn shown(tokenizer: &ModelTokenizer, chat: &Conversation) -> Result<String, Error> {
    let prompt = tokenizer.encode_chat(chat)?;
    let placeholders = prompt.iter().copied().filter(|t| is_placeholder(*t));
    assert!(placeholders.eq(chat.images.iter().flat_map(PreprocessedImage::placeholders)));

    let names = prompt.iter().flat_map(|t| {
        if is_placeholder(*t) {
            b"#".to_vec()
        } else {
            tokenizer.token_name(*t)
        }
    });
    let image = "<fake_token_around_image><global-img>#########<fake_token_around_image>";
    let names = String::from_utf8(names.collect()).unwrap();
    Ok(names.replace(image, &HERE.to_string()))
}

#[test]
fn images_are_parts_and_a_written_marker_stays_text() {
    let chat = chat(&[
        (MessageRole::System, "Be brief."),
        (MessageRole::User, "▣▣是 <image>?\u{f0000}▣"),
    ]);
    assert_eq!(
        shown(&model(None), &chat).unwrap(),
        "<|bos|>System: Be brief.<|eos|>\nUser:▣▣是 <image>?\u{f0000}▣<|eos|>\nAssistant:"
    );
}

#[test]
fn an_image_in_a_tool_result_reaches_the_model() {
    let chat = chat(&[(MessageRole::User, "▣Look"), (MessageRole::Tool, "See ▣")]);
    let generic = shown(&model(None), &chat).unwrap();
    assert!(generic.contains("<tool_response>\nSee ▣\n"), "{generic}");

    let only_text = "{% for m in messages %}{{ m.content + '.' }}{% endfor %}";
    let prompt = shown(&model(Some(only_text)), &chat).unwrap();
    assert_eq!(prompt.matches(HERE).count(), 2, "{prompt}");
}

#[test]
fn an_image_that_the_template_drops_or_moves_is_refused() {
    let chat = chat(&[(MessageRole::System, "▣"), (MessageRole::User, "▣")]);
    for messages in ["messages[1:]", "messages | reverse", "messages + messages"] {
        let template = format!("{{% for m in {messages} %}}{{{{ m.content }}}}{{% endfor %}}");
        let error = shown(&model(Some(&template)), &chat).unwrap_err();
        assert!(error.to_string().contains("repeats or moves"), "{error}");
    }
}

#[test]
fn images_that_do_not_fit_the_model_or_their_message_are_refused() {
    let check = |tokenizer: &ModelTokenizer, change: fn(&mut Conversation), reason: &str| {
        let mut chat = chat(&[(MessageRole::User, "是▣")]);
        change(&mut chat);
        let error = tokenizer.encode_chat(&chat).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    };
    check(&text(&golden()), |_| {}, "only text");
    check(&text(&TokenizerBundle::echo()), |_| {}, "only text");
    let model = model(None);
    check(&model, |chat| chat.images.clear(), "no place");
    check(&model, |chat| chat.images[0].tokens = 8, "another model");
    let inside_a_character = |chat: &mut Conversation| chat.messages[0].attachments[0].offset = 1;
    check(&model, inside_a_character, "outside its message");
}

#[test]
fn collapsed_images_are_the_markers_that_the_template_wrote() {
    let model = model(None);
    let chat = chat(&[(MessageRole::User, "▣▣ and ▣?")]);
    let prompt = model.encode_chat(&chat).unwrap();
    let written = "<|bos|>User:<image><image> and <image>?<|eos|>\nAssistant:";
    assert_eq!(
        model.collapse_images(&prompt, &chat.images),
        model.encode_fragment(written).ok()
    );
    for others in [&chat.images[..2], &chat.images[1..]] {
        assert_eq!(model.collapse_images(&prompt, others), None);
    }
}

fn family(name: &str) -> Arc<ModelTokenizer> {
    text(&TokenizerBundle::from_folder(&Path::new(FOLDER).with_file_name(name)).unwrap())
}

/// The prompt as text, with each image as `HERE`, for a family whose images are placeholders alone.
fn plainly_shown(tokenizer: &ModelTokenizer, chat: &Conversation) -> Result<String, Error> {
    let names = tokenizer.encode_chat(chat)?.into_iter().flat_map(|token| {
        if is_placeholder(token) {
            b"#".to_vec()
        } else {
            tokenizer.token_name(token)
        }
    });
    let names = String::from_utf8(names.collect()).unwrap();
    Ok(names.replace("#########", &HERE.to_string()))
}

#[test]
fn ocr2_gets_the_vendors_prompts_and_its_tables_keep_their_cells() {
    let model = family("deepseek-ocr2");
    for content in ["▣\nFree OCR. ", "Free OCR.▣"] {
        let mut chat = chat(&[(MessageRole::User, content)]);
        assert_eq!(plainly_shown(&model, &chat).unwrap(), "<|bos|>▣\nFree OCR.");
        chat.template_variables
            .insert("grounding".into(), true.into());
        let grounded = plainly_shown(&model, &chat).unwrap();
        assert_eq!(grounded, "<|bos|>▣\n<|grounding|>Free OCR.");
    }
    let answer = model.encode_fragment("<td>7<|grounding|>").unwrap();
    assert_eq!(decode(&model, &answer), "<td>7");
}

#[test]
fn v41_shows_the_images_of_tools_unless_its_encoder_would_swap_them() {
    let model = family("deepseek-v4.1-vision");
    let mut chat = chat(&[
        (MessageRole::User, "Look"),
        (MessageRole::Assistant, ""),
        (MessageRole::Tool, "One▣"),
        (MessageRole::Tool, "▣Two"),
    ]);
    for (id, result) in [("a", 2), ("b", 3)] {
        chat.messages[result].call_id = Some(id.into());
        chat.messages[1].calls.push(izar_common::chat::ToolCall {
            id: id.into(),
            name: "look".into(),
            arguments: "{}".into(),
        });
    }
    let prompt = plainly_shown(&model, &chat).unwrap();
    assert!(
        prompt.contains("One\n\n▣") && prompt.contains("▣\n\nTwo"),
        "{prompt}"
    );

    chat.messages[1].calls.reverse();
    let error = plainly_shown(&model, &chat).unwrap_err().to_string();
    assert!(error.contains("order of their calls"), "{error}");
}
