//! Broken configuration is refused before anything is touched, with the line, the key and what is allowed.

use std::fs;

use crate::{NOTICED, binary};

/// The unit tests of `ops::config` cover the other kinds of errors.
#[test]
fn a_configuration_error_reports_the_line_the_key_and_the_allowed_values() {
    let cluster = binary().lay_out(1);
    let path = cluster.node(1).folder().join("agent.toml");
    let valid = fs::read_to_string(&path).unwrap();
    let broken = valid.replacen("mode = \"managed\"", "mode = \"borrowed\"", 1);
    assert_ne!(broken, valid);
    fs::write(&path, broken).unwrap();
    let log = cluster.node(1).refuses_to_start(NOTICED);
    for name in ["agent.toml:", "mode", "managed", "attached"] {
        assert!(log.contains(name), "the error does not name {name}:\n{log}");
    }
    assert!(!cluster.node(1).pgdata().exists(), "the data directory was created");
}

#[test]
fn a_missing_configuration_file_is_reported() {
    let output = binary().run(&["agent", "--config", "/nonexistent/agent.toml"]);
    assert!(!output.status.success());
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(text.contains("/nonexistent/agent.toml"), "{text}");
}

#[test]
fn a_public_address_with_the_default_password_is_refused() {
    let cluster = binary().lay_out(1);
    let port = cluster.ports().read();
    cluster.node(1).configure("router.read_listen", format!("0.0.0.0:{port}"));
    let log = cluster.node(1).refuses_to_start(NOTICED);
    assert!(log.contains("read_listen") && log.contains("POSTGRES_PASSWORD"), "{log}");
}

#[test]
fn a_second_agent_of_the_same_node_is_refused() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let cluster = binary().cluster(1).await;
        let config = cluster.node(1).folder().join("agent.toml");
        let output = binary().run(&["agent", "--config", config.to_str().unwrap()]);
        assert!(!output.status.success());
        cluster.node(1).sql("select 1").await;
        assert!(cluster.node(1).ready().await.is_ok());
    });
}
