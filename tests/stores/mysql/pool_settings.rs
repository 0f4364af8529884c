//! A store with the settings of a sqlx pool.

use futures::{TryFutureExt, future::join_all};
use quorumlock::internal::conformance::{eventually, renewed};
use sqlx::{
    Executor,
    mysql::{MySqlConnectOptions, MySqlPoolOptions, MySqlSslMode},
};

use super::*;
use crate::support::timing::{LIMIT, MS};

#[tokio::test]
async fn new_connections_follow_the_password_but_not_a_move() {
    let server = used(MySql::start());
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

/// The session of a dropped user keeps its privileges on the database, but loses those on tables.
#[tokio::test(flavor = "multi_thread")]
async fn dropped_user_is_replaced_and_keeps_its_locks() {
    let server = used(MySql::start());
    let login = |user: &str| {
        server.sql(&format!(
            "CREATE USER {user} IDENTIFIED BY 'secret';
            GRANT SELECT, INSERT, UPDATE, DELETE ON app.quorumlock_entries TO {user};
            GRANT SELECT, INSERT, UPDATE, DELETE ON app.quorumlock_state TO {user}"
        ));
        server.url().parse::<MySqlConnectOptions>().unwrap().username(user).password("secret")
    };
    let with_settings_of: fn(&MySqlPool) -> MySqlStore = MySqlStore::with_settings_of;
    let from_pool: fn(&MySqlPool) -> MySqlStore = |pool| MySqlStore::from_pool(pool.clone());
    // The hook selects the database if the login does not.
    let hooked = MySqlPoolOptions::new()
        .after_connect(|connection, _| Box::pin(connection.execute("USE app").map_ok(drop)));
    for (store, database) in
        [(with_settings_of, "app"), (from_pool, "app"), (from_pool, "information_schema")]
    {
        let pool = hooked.clone().connect_lazy_with(login("first").database(database));
        let settings = Locker::builder().store(store(&pool));
        let locker =
            settings.ttl(LIMIT).max_ttl(LIMIT).renew_every(MS(200)).connect().await.unwrap();
        let guard = locker.acquire("held").await.unwrap();
        let use_all_connections = async || {
            let names: Vec<_> = (0..8).map(|number| format!("new:{number}")).collect();
            for acquired in join_all(names.iter().map(|name| locker.acquire(name))).await {
                acquired.unwrap().release().await.unwrap();
            }
        };
        use_all_connections().await;

        pool.set_connect_options(login("second").database(database));
        server.sql("DROP USER first");
        use_all_connections().await;
        renewed(&guard).await;
        guard.release().await.unwrap();
        locker.shutdown().await;
        server.sql("DROP USER second");
    }
}

/// A session does not see a grant on the database that was made after its login.
#[tokio::test(flavor = "multi_thread")]
async fn denied_connection_is_replaced_only_by_one_that_works() {
    let server = used(MySql::start());
    server.sql(
        "CREATE USER first IDENTIFIED BY 'secret';
        GRANT SELECT, INSERT, UPDATE, DELETE ON app.quorumlock_entries TO first;
        GRANT SELECT, INSERT, UPDATE, DELETE ON app.quorumlock_state TO first",
    );
    let login =
        server.url().parse::<MySqlConnectOptions>().unwrap().username("first").password("secret");
    let pool = MySqlPool::connect_lazy_with(login.clone());
    let settings = Locker::builder().store(MySqlStore::with_settings_of(&pool));
    let locker = settings.ttl(LIMIT).max_ttl(LIMIT).renew_every(MS(200)).connect().await.unwrap();
    let guard = locker.acquire("held").await.unwrap();

    pool.set_connect_options(login.clone().username("missing"));
    server.sql("REVOKE INSERT ON app.quorumlock_entries FROM first");
    locker.try_acquire("new").await.unwrap_err();
    renewed(&guard).await;

    pool.set_connect_options(login);
    server.sql("GRANT SELECT, INSERT, UPDATE, DELETE ON app.* TO first");
    eventually("the grant to apply", async || locker.try_acquire("new").await.is_ok()).await;
    guard.release().await.unwrap();
}
