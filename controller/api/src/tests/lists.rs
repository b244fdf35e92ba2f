//! Filtered lists of files whose tags are not made yet.

use izar_config::limits::ApiLimits;

use super::world::{KEY, World, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filter_is_refused_until_it_can_use_the_index() {
    let world = World::start(ApiLimits::default()).await;
    upload(&world, "user_data").await;
    for _ in 0..256 {
        upload(&world, "assistants").await;
    }
    let list = async |purpose: &str| {
        let path = format!("/v1/files?purpose={purpose}");
        world.request("GET", &path, Some(KEY), "").await
    };
    let count = async |purpose| list(purpose).await.json()["data"].as_array().unwrap().len();

    assert_eq!(count("assistants").await, 256);
    let refused = list("user_data").await;
    assert_eq!(refused.status, 503);
    assert_eq!(refused.json()["error"]["code"], "files_indexing");

    let project = "default".parse().unwrap();
    let is_tagged = || {
        !world
            .runner
            .file_tagger
            .has_pending_tags(&project, &Default::default())
    };
    tokio::select! {
        () = world.runner.clone().run() => {}
        () = until("the tags", is_tagged) => {}
    }
    assert_eq!(count("user_data").await, 1);
    world.stop().await;
}

async fn upload(world: &World, purpose: &str) {
    let headers = format!("{KEY}\r\ncontent-type: multipart/form-data; boundary=b");
    let field = "--b\r\ncontent-disposition: form-data; name=";
    let form = format!(
        "{field}\"purpose\"\r\n\r\n{purpose}\r\n{field}\"file\"; filename=\"a.txt\"\r\n\r\na\r\n--b--\r\n"
    );
    let stored = world
        .request("POST", "/v1/files", Some(&headers), &form)
        .await;
    assert_eq!(stored.status, 200, "{stored:?}");
}
