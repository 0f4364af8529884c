//! Passwords in `QUORUMLOCK_NODES`.
//!
//! The URLs have no user name, so a URL that is split at the wrong comma names no host.

use std::process::Output;

use crate::{
    hosted::{
        common::{assert_locks_work, builder},
        secrets::{assert_no_password, encode, password},
    },
    support::{Fleet, Server},
};

/// Runs the command and checks that it prints no password.
fn quorumlock(nodes: &str, args: &[&str]) -> Output {
    let output = test_support::cli!(nodes).args(args).output().unwrap();
    assert_no_password(&String::from_utf8_lossy(&output.stdout));
    assert_no_password(&String::from_utf8_lossy(&output.stderr));
    output
}

#[tokio::test(flavor = "multi_thread")]
async fn password_may_contain_a_literal_comma() {
    let password = password(",", ",,");
    let fleet = Fleet::with_args(4, &["--requirepass", &password]);
    let urls: Vec<String> =
        fleet.iter().map(|server| format!("redis://:{password}@{}", server.addr())).collect();
    assert_locks_work(builder().urls(&urls[0])).await;
    assert_locks_work(builder().nodes(&urls[1..])).await;
    for nodes in [&urls[0], &urls[1..].join(",")] {
        let output = quorumlock(nodes, &["status"]);
        assert!(output.status.success(), "{output:?}");
        quorumlock(nodes, &["doctor"]);
    }
}

#[test]
fn wrong_passwords_and_malformed_urls_are_not_printed() {
    let server = Server::with_args(&["--requirepass", "admin"]);
    let address = server.addr();
    for separator in [",", " ", "/", "?", "#", "&", "\""] {
        let password = password(separator, ",");
        for nodes in [
            format!("redis://:{}@{address}", encode(&password)),
            format!("redis://:{password}@{address}"),
            format!("redis://{address}?password={password}"),
            format!("unix://relative.sock?pass={password}"),
            format!("rediss://:{password}@{address}/#insecure"),
            format!("redis://:{password}"),
            format!(":{password}@{address}"),
        ] {
            assert!(!quorumlock(&nodes, &["status"]).status.success(), "{nodes}");
            assert!(!quorumlock(&nodes, &["doctor", "--json"]).status.success(), "{nodes}");
        }
    }
}

#[cfg(feature = "rustls")]
#[test]
fn insecure_fragment_is_refused_with_the_name_of_the_setting() {
    let output = quorumlock("rediss://127.0.0.1:1/#insecure", &["status"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("danger_skip_verification = true"), "{error}");
}
