//! Names and addresses: examples, and properties of generated ones.

use std::path::Component;

use rand::prelude::*;

use super::*;

const HOSTS: [(&str, HubSite); 5] = [
    ("huggingface.co", HubSite::HuggingFace),
    ("HuggingFace.co", HubSite::HuggingFace),
    ("hf.co", HubSite::HuggingFace),
    ("modelscope.cn", HubSite::ModelScope),
    ("modelscope.ai", HubSite::ModelScopeInternational),
];

fn parse(text: &str) -> HubModelRef {
    text.parse()
        .unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn pick(rng: &mut StdRng, texts: &[&'static str]) -> &'static str {
    texts.choose(rng).unwrap()
}

fn stays_in_folder(path: &str) -> bool {
    let mut parts = Path::new(path).components();
    parts.all(|part| matches!(part, Component::Normal(_)))
}

#[test]
fn paths_are_not_references() {
    for text in [
        "qwen", "/m", "./m", "a/b/c", "a/b:", "a/b?c", "a/b@", "a/b@..",
    ] {
        assert!(text.parse::<HubModelRef>().is_err(), "{text}");
    }
    assert!(HubModelRef::parse_unless_file("models/m.gguf").is_err());
}

#[test]
fn an_address_keeps_its_revision_and_its_gguf_file() {
    for (address, expected) in [
        (" hf.co/a/b.git\n", "a/b"),
        ("hf.co/a/b:Q8_0", "a/b:Q8_0"),
        ("hf.co/a/b/discussions/3", "a/b"),
        ("hf.co/a/b/discussions/3/files", "a/b@refs/pr/3"),
        ("hf.co/a/b/blame/v2/config.json", "a/b@v2"),
        ("modelscope.cn/models/a/b/feedback/issues", "a/b"),
        ("hf.co/a/b/tree/main/Q8_0", "a/b:Q8_0"),
        ("hf.co/a/b/tree/master", "a/b@master"),
        ("hf.co/a/b/commit/c0ffee", "a/b@c0ffee"),
        ("hf.co/a/b?show_file_info=q%2Fm.gguf", "a/b:q/m.gguf"),
        ("hf.co/a/b?next=https://example.org", "a/b"),
        ("modelscope.cn/models/a/b/tree/master", "a/b"),
        ("modelscope.cn/models/a/b/files?Revision=v2", "a/b@v2"),
        (
            "modelscope.cn/models/a/b/file/view/v2?fileName=m.gguf&status=2",
            "a/b@v2:m.gguf",
        ),
        ("a.b/c:q/m.gguf", "a.b/c:q/m.gguf"),
    ] {
        assert_eq!(parse(address).to_string(), expected, "{address}");
    }
}

#[test]
fn any_other_address_is_refused_with_the_reason() {
    let long = format!("hf.co/a/b?{}", "x".repeat(3000));
    for (address, expected) in [
        ("huggingface.co/datasets/a/b", "data set"),
        ("https://modelscope.cn/datasets/a/b/files", "data set"),
        ("hf.co/spaces/a/b", "a space"),
        ("modelscope.cn/studios/a/b", "a space"),
        ("hf.co/collections/a/b", "names no model"),
        ("hf.co/a", "names no model"),
        ("hf.co/gpt2/tree/main", "names no model"),
        ("hf.co/a/b/tree", "names no model"),
        ("hf.co/gpt2/discussions/1", "names no model"),
        ("hf.co/a/b/compare/v1...v2", "two revisions"),
        ("hf.co/a/b/blob/main/old/model.safetensors", "only GGUF"),
        ("hf.co/a/b/tree/v1?revision=v2", "two revisions"),
        ("hf.co/a/b/tree/..%2Fx", "not a branch"),
        ("hf.co/a%2Fb/c", "OWNER/NAME"),
        ("example.org/a/b", "example.org is neither"),
        ("https://hf.co.example.org/a/b", "is neither"),
        ("https://hf.co@example.org/a/b", "example.org is neither"),
        ("https://me:sesame@hf.co/a/b", "no user"),
        ("https://hf.co:8443/a/b", "or port"),
        ("ftp://hf.co/a/b", "web page"),
        (long.as_str(), "the limit is 2048"),
    ] {
        let error = address.parse::<HubModelRef>().unwrap_err().to_string();
        assert!(error.contains(expected), "{address}: {error}");
        assert!(!error.contains("sesame"), "{error}");
    }
}

#[test]
fn options_complete_a_reference_but_never_override_it() {
    let address = parse("hf.co/a/b/tree/v1").or_hub(HubProtocol::ModelScope);
    assert_eq!(address.site(), HubSite::HuggingFace);
    assert!(address.clone().with_revision(Some("v1")).is_ok());
    assert!(address.with_revision(Some("v2")).is_err());

    let name = parse("a/b").or_hub(HubProtocol::ModelScope);
    assert_eq!(name.revision(), "master");
    let name = name.with_revision(Some("main")).unwrap();
    assert_eq!(name.to_string(), "a/b@main");
}

#[test]
fn each_choice_has_its_own_name_in_a_cluster() {
    let name = |text: &str| parse(text).cluster_name();
    assert_eq!(name("hf.co/a/b/tree/main"), "a/b");
    assert_eq!(name("a/b@v2:Q8_0"), "a/b/v2/Q8_0");
    assert_ne!(name("甲/b"), name("乙/b"));
    let long = name(&format!("a/{}", "b".repeat(96)));
    assert!(long.len() <= MAX_CLUSTER_NAME_BYTES, "{long}");
}

#[test]
fn every_spelling_of_an_address_gives_what_it_was_made_from() {
    let mut rng = StdRng::seed_from_u64(2);
    for _ in 0..5_000 {
        let (host, site) = *HOSTS.choose(&mut rng).unwrap();
        let repository = pick(&mut rng, &["a/b", "Qwen/Qwen3.5-9B", "a.b/tree", "模/型"]);
        let revision = pick(&mut rng, &["main", "master", "v1.0", "refs/pr/7"]);
        let escaped = revision.replace('/', pick(&mut rng, &["/", "%2F"]));
        let verb = pick(&mut rng, &["blob", "resolve", "file/view"]);
        let file = pick(&mut rng, &["m.gguf", "Q8_0/m-00001-of-00002.gguf"]);
        let (page, revision, choice) = match rng.random_range(0..4) {
            0 => (
                pick(&mut rng, &["", "/summary", "/files"]).to_owned(),
                None,
                None,
            ),
            1 => (format!("/tree/{escaped}"), Some(revision), None),
            2 => (
                format!("/{verb}/{escaped}/config.json"),
                Some(revision),
                None,
            ),
            _ => (
                format!("/{verb}/{escaped}/{file}"),
                Some(revision),
                Some(file),
            ),
        };
        let address = [
            pick(&mut rng, &["", "https://", "http://"]),
            pick(&mut rng, &["", "www."]),
            host,
            pick(&mut rng, &["/", "/models/"]),
            repository,
            page.as_str(),
            pick(&mut rng, &["", "/"]),
            pick(&mut rng, &["", "?download=true", "?a=b/c:d&e"]),
            pick(&mut rng, &["", "#model-card"]),
        ]
        .concat();

        let expected = HubModelRef {
            site: Some(site),
            revision: revision.map(str::to_owned),
            gguf_choice: choice.map(|file| ModelFilePath(file.to_owned())),
            ..parse(repository)
        };
        assert_eq!(parse(&address), expected, "{address}");
        let elsewhere = address.replacen(host, &format!("{host}.example.org"), 1);
        assert!(elsewhere.parse::<HubModelRef>().is_err(), "{elsewhere}");
    }
}

#[test]
fn no_accepted_text_leaves_its_folder_or_loses_a_choice() {
    let starts = ["", "", "a/b", "hf.co/", "hf.co/a/b/blob/", "https://"];
    let pieces = [
        "a", "a", "模", "/", "/", ".", "..", ":", "@", "\\", "\n", "%2e", "%2F", "%1b", "?", "#",
        ".gguf",
    ];
    let mut rng = StdRng::seed_from_u64(1);
    let mut references = 0;
    for _ in 0..20_000 {
        let mut text = pick(&mut rng, &starts).to_owned();
        for _ in 0..rng.random_range(0..8) {
            text += pick(&mut rng, &pieces);
        }
        assert!(
            stays_in_folder(&text) || ModelFilePath::try_from(text.clone()).is_err(),
            "{text:?}"
        );
        let Ok(reference) = text.parse::<HubModelRef>() else {
            continue;
        };
        references += 1;

        let shown = reference.to_string();
        assert!(stays_in_folder(&shown), "{text:?}");
        assert!(!shown.contains(char::is_control), "{text:?}");
        assert!(is_address(&text) || shown == text, "{text:?}");
        assert!(
            DeploymentId::new(&reference.cluster_name()).is_ok(),
            "{text:?}"
        );
        let again = HubModelRef {
            site: reference.site,
            ..parse(&shown)
        };
        assert_eq!(again, reference, "{text:?}");
    }
    assert!(references > 500, "{references}");
}
