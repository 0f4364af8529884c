//! A build without the `rustls` feature. `.ci/run` selects these features.

use super::*;

#[tokio::test]
async fn no_login_is_attempted_on_a_server_that_offers_tls() {
    let server = Postgres::with_settings(&["log_connections=on", "logging_collector=on"]);
    server.sql("CREATE USER app SUPERUSER PASSWORD 'hunter2'");
    let url = url_as("app:hunter2", &server);
    builder(&url).connect().await.unwrap().shutdown().await;

    let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    server.write("server.crt", &own.cert.pem());
    server.write("server.key", &own.signing_key.serialize_pem());
    server.write("postgresql.auto.conf", "ssl=on\nlog_filename='tls.log'");
    server.restart();

    for query in ["", "?sslmode=prefer", "?sslmode=allow"] {
        for remedy in ["`rustls` feature", "sslmode=disable"] {
            assert_refused(builder(&format!("{url}{query}")), remedy).await;
        }
    }
    let has_logged_in =
        || server.sql("SELECT pg_read_file(pg_current_logfile())").contains("user=app");
    assert!(!has_logged_in());

    builder(&format!("{url}?sslmode=disable")).connect().await.unwrap();
    eventually_async("the login in the log", LIMIT, has_logged_in).await;
}
