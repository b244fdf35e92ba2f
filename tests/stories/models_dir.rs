//! Model files live in a directory of their own, also after a restore.

use izar_tests::nodes::Site;
use izar_tests::tiny;

#[test]
fn model_files_stay_out_of_the_data_directory() {
    let _machine = izar_tests::shared();
    let mut site = Site::new(1, false);
    let models = site.path("models");
    std::fs::create_dir(&models).unwrap();
    site.write_agent("a1");
    for node in ["c1", "a1"] {
        site.edit_config(node, "data_dir", "models_dir = \"models\"\ndata_dir");
    }
    site.start_controllers();
    let admin = site.admin(1);
    let model = tiny::copy(&site.path("tiny"), None);
    admin
        .json(&[
            "models",
            "import",
            model.to_str().unwrap(),
            "--name",
            "tiny",
        ])
        .unwrap();
    let kept = site.path("kept");
    let taken = admin
        .json(&["backup", "--with-models", "--to", kept.to_str().unwrap()])
        .unwrap();

    site.stop("c1");
    for folder in [&models, &site.data("c1")] {
        std::fs::remove_dir_all(folder).unwrap();
        std::fs::create_dir(folder).unwrap();
    }
    let config = site.config("c1");
    admin
        .json(&[
            "restore",
            taken["kept_as"].as_str().unwrap(),
            "--config",
            config.to_str().unwrap(),
        ])
        .unwrap();
    site.start_controllers();
    site.start("izar-agent", "a1");
    admin.json(&["models", "deploy", "tiny"]).unwrap();
    admin.wait_ready("tiny", 1);

    assert_eq!(std::fs::read_dir(&models).unwrap().count(), 2);
    for node in ["c1", "a1"] {
        assert!(!site.data(node).join("blobs").exists());
    }
    site.finish(&[]);
}
