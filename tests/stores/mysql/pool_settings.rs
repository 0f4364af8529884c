//! A store with the settings of a sqlx pool.

use sqlx::mysql::{MySqlConnectOptions, MySqlSslMode};

use super::*;

#[tokio::test]
async fn new_connections_follow_the_password_but_not_a_move() {
    let server = MySql::start();
    server.sql("CREATE USER rotated IDENTIFIED BY 'first'; GRANT ALL ON app.* TO rotated");
    let options = server.url().parse::<MySqlConnectOptions>().unwrap().username("rotated");
    let pool = MySqlPool::connect_lazy_with(options.clone().password("first"));
    let store = MySqlStore::with_settings_of(&pool);
    store.probe(&Probe::default()).await.unwrap();
    let reconnect = async |options| {
        pool.set_connect_options(options);
        store.close().await;
        store.get("a").await
    };

    server.sql("ALTER USER rotated IDENTIFIED BY 'second'");
    reconnect(options.clone().password("first")).await.unwrap_err();
    let options = options.password("second");
    reconnect(options.clone()).await.unwrap();

    for changed in [
        options.clone().host("localhost"),
        options.clone().database("other"),
        options.ssl_mode(MySqlSslMode::VerifyCa),
    ] {
        let error = reconnect(changed).await.unwrap_err();
        assert!(error.to_string().contains("settings have changed"), "{error}");
    }
    assert_eq!(pool.size(), 0);
}
