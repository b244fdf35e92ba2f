//! Turns that version 0.1.0 stored are indexed and then erased, each with a `kill -9` in the middle.

use izar_common::id::{ContextId, TurnId};
use izar_common::wire;
use izar_common::wire::level::NEWEST_FEATURE_LEVEL;
use izar_state::conversations::{ConversationExchange, TurnConversationLink};
use izar_tests::nodes::Site;
use izar_tests::waiting::until_true;
use redb::TableDefinition;

use crate::golden_bytes::samples::name;

const TURNS: u64 = 8_000;

/// Adds turns to a stopped controller, and leaves it without indexes, as version 0.1.0 does.
fn store_unindexed(site: &Site, node: &str) {
    let table = TableDefinition::<&[u8], &[u8]>::new;
    let database = redb::Database::open(site.data(node).join("state.redb")).unwrap();
    let transaction = database.begin_write().unwrap();
    assert!(transaction.delete_table(table("derived")).unwrap());
    let mut rows = transaction.open_table(table("rows")).unwrap();
    for turn in (1..=TURNS).map(|turn| TurnId(turn.into())) {
        let value = wire::to_bytes(&ConversationExchange {
            tenant: name("default"),
            project: name("default"),
            link: TurnConversationLink {
                context: ContextId(turn),
                parent: None,
                branches: false,
            },
            turn,
            place: 0,
            expires_ms: 1 << 47,
            bytes: 1,
            after_erasure_ms: 0,
            sources: Vec::new(),
        });
        let key = izar_state::describe_row(&value).unwrap().key;
        rows.insert(&*key, &*value).unwrap();
    }
    drop(rows);
    transaction.commit().unwrap();
}

fn erasable(site: &Site, controller: usize) -> Option<u64> {
    let dry_run = ["contexts", "remove", "default", "--all", "--dry-run"];
    site.admin(controller).json(&dry_run).ok()?["contexts"].as_u64()
}

fn is_erased(site: &Site, controller: usize) -> bool {
    let progress = site.admin(controller).json(&["contexts", "erasures"]);
    progress.is_ok_and(|progress| progress["log_purged"] == true)
}

#[test]
fn indexing_and_erasing_resume_after_a_kill_while_the_others_serve() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(3, false);
    site.start_controllers();
    for node in ["c1", "c2", "c3"] {
        site.kill(node);
        store_unindexed(&site, node);
    }
    site.start("izar-controller", "c1");
    site.start("izar-controller", "c2");
    until_true("two to serve", || erasable(&site, 1) == Some(TURNS));

    let log = site.logs().join("c3.log");
    let has_logged = |text| std::fs::read_to_string(&log).unwrap().contains(text);
    site.start("izar-controller", "c3");
    until_true("the first batch", || has_logged("indexing the stored data"));
    site.kill("c3");
    site.admin(1).create_key(&[]).unwrap();
    site.start("izar-controller", "c3");
    until_true("each turn to count once", || {
        erasable(&site, 3) == Some(TURNS)
    });
    assert!(has_logged("resuming an interrupted indexing"));

    until_true("the newest level", || {
        site.admin(1).json(&["level"]).unwrap()["level"] == NEWEST_FEATURE_LEVEL
    });
    site.admin(1)
        .json(&["contexts", "remove", "default", "--all", "--yes"])
        .unwrap();
    let listed = site
        .admin(2)
        .json(&["contexts", "list", "default"])
        .unwrap();
    assert_eq!(listed["contexts"], serde_json::json!([]));
    assert!(!is_erased(&site, 1));
    for node in ["c1", "c2", "c3"] {
        site.kill(node);
    }
    site.start_controllers();
    for controller in 1..=3 {
        until_true("the removal", || is_erased(&site, controller));
        assert_eq!(erasable(&site, controller), Some(0));
    }
}
