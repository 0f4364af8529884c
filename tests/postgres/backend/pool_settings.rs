//! A client with the settings of a sqlx pool.

use sqlx::{
    PgPool,
    postgres::{PgConnectOptions, PgSslMode},
};

use super::*;

fn with_settings(pool: &PgPool) -> LockerBuilder {
    builder("").settings_of(pool)
}

#[tokio::test]
async fn rotated_password_keeps_the_locks() {
    let server = Postgres::start();
    server.sql(r#"CREATE USER "o'b/ \@" SUPERUSER PASSWORD 'first %2F''é'"#);
    server.write("pg_hba.conf", "local all all trust\nhost all all 127.0.0.1/32 md5");
    server.restart();
    let options: PgConnectOptions = server.tcp_url().parse().unwrap();
    let options = options.database("postgres").username(r"o'b/ \@");
    let pool = PgPool::connect_lazy_with(options.clone().password("first %2F'é"));
    let locker = with_settings(&pool).connect().await.unwrap();
    let guard = locker.acquire("a").await.unwrap();

    server.sql(r#"ALTER USER "o'b/ \@" PASSWORD 'second'"#);
    pool.set_connect_options(options.password("second"));
    server.restart();
    drop(locker.acquire("b").await.unwrap());
    guard.release().await.unwrap();
    assert_eq!(pool.size(), 0);
}

#[tokio::test]
async fn socket_takes_precedence_over_hostaddr_as_in_the_pool() {
    let server = Postgres::start();
    server.write("pg_hba.conf", "local all all trust");
    server.restart();
    let pool = PgPool::connect(&format!("{}&hostaddr=127.0.0.1", server.url())).await.unwrap();
    drop(with_settings(&pool).connect().await.unwrap().try_acquire("a").await.unwrap());
}

#[tokio::test]
async fn changed_server_database_or_tls_mode_is_refused() {
    let server = Postgres::start();
    let options: PgConnectOptions = server.tcp_url().parse().unwrap();
    for changed in [
        options.clone().host("localhost"),
        options.clone().database("template1"),
        options.clone().ssl_mode(PgSslMode::Require),
    ] {
        let pool = PgPool::connect_lazy_with(options.clone());
        let settings = with_settings(&pool);
        pool.set_connect_options(changed);
        let locker = settings.connect_lazy().unwrap();
        let state = || locker.nodes()[0].state.to_string();
        eventually_async("the refusal", LIMIT, || state().contains("settings have changed")).await;
    }
}

#[tokio::test]
async fn socket_is_used_and_required_tls_is_not_weakened() {
    let server = Postgres::start();
    with_settings(&PgPool::connect_lazy(&server.url()).unwrap()).connect().await.unwrap();

    let options: PgConnectOptions = server.tcp_url().parse().unwrap();
    let pool = PgPool::connect_lazy_with(options.ssl_mode(PgSslMode::Require));
    let locker = with_settings(&pool).connect_lazy().unwrap();
    eventually_async("the refusal", LIMIT, || locker.nodes()[0].state.to_string().contains("TLS"))
        .await;
}
