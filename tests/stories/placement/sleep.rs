//! A model that nobody uses is unloaded without alarming anybody, and the next request loads it.

use super::*;

#[test]
fn an_idle_model_sleeps_and_a_request_through_any_controller_wakes_it() {
    let _machine = izar_tests::shared();
    let mut site = started_site(3);
    site.start_agent("a1");
    let admin = site.admin(1);
    let key = admin.create_key(&[]).unwrap();
    let ask = |controller| {
        site.client(controller, Some(&key))
            .post("/v1/chat/completions", &question("m"))
            .unwrap()
    };
    let wait_asleep = || {
        until_true("the worker to end", || {
            deployment(&admin)["asleep"] == true && !izar(&admin, "agents list").contains("m.")
        })
    };
    izar(&admin, "models import --echo --name m");
    assert_refused(
        run(&admin, "models deploy m --idle-after 10"),
        "such as 90s",
    );
    izar(&admin, "models deploy m --idle-after 1s --wait");

    for controller in 1..=3 {
        wait_asleep();
        assert_eq!(
            site.client(controller, None).get("/readyz").unwrap().status,
            200
        );
        let answer = ask(controller);
        assert_eq!(answer.status, 200, "{}", answer.text());
    }

    wait_asleep();
    assert!(izar(&admin, "metrics").contains(r#"izar_replicas_missing{deployment="m"} 0"#));
    let doctor = run(&admin, "doctor").stdout;
    assert!(
        doctor.contains("a1") && !doctor.contains("m: 0 of"),
        "{doctor}"
    );

    izar(&admin, "agents cordon a1");
    assert!(ask(2).error_message().contains("no server has room"));
    izar(&admin, "agents uncordon a1");
    wait_asleep();
    izar(&admin, "models set m --idle-after 0");
    admin.wait_ready("m", 1);
    site.finish(&[]);
}
