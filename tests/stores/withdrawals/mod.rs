//! The withdrawals in the documentation of `fenced::sqlx::mysql` and `fenced::sqlx::sqlite`.

mod beginning;

use futures::future::join_all;

use crate::support::{manual::assert_documented, mysql::MySql};

/// Races twenty holders, of which all but the last have lost the lock, and then a late one.
macro_rules! race_holders {
    ($pool:expr, $migration:expr) => {{
        let pool = $pool;
        let accounts = "CREATE TABLE accounts (id BIGINT PRIMARY KEY, balance BIGINT)";
        for statement in [$migration, accounts, "INSERT INTO accounts VALUES (7, 100)"] {
            sqlx::raw_sql(statement).execute(&pool).await.unwrap();
        }
        let balance = async || -> i64 {
            sqlx::query_scalar("SELECT balance FROM accounts").fetch_one(&pool).await.unwrap()
        };
        assert!(withdraw(&pool, 0, FencingToken::new(0)).await.unwrap());

        let results =
            join_all((1..=20).map(|token| withdraw(&pool, 1, FencingToken::new(token)))).await;
        let accepted = results.iter().filter(|result| result.is_ok()).count();
        assert!(accepted > 0);
        assert_eq!(balance().await, 100 - i64::try_from(accepted).unwrap());

        let late = async || withdraw(&pool, 1, FencingToken::new(0)).await;
        assert!(late().await.unwrap_err().is_stale());
        // Only the fence rejects it.
        sqlx::raw_sql("DELETE FROM quorumlock_fence").execute(&pool).await.unwrap();
        assert!(late().await.unwrap());
    }};
}

mod mysql {
    use super::{MySql, assert_documented, join_all};

    include!("mysql.rs");

    #[tokio::test]
    async fn stale_holders_lose_no_update() {
        assert_documented(
            include_str!("../../../src/fenced/sqlx/mysql.rs"),
            include_str!("mysql.rs"),
        );
        let server = MySql::start();
        let pool = sqlx::MySqlPool::connect(&server.url()).await.unwrap();
        race_holders!(pool, quorumlock::fenced::sqlx::mysql::MIGRATION);
    }
}

mod sqlite {
    use super::{assert_documented, join_all};

    include!("sqlite.rs");

    #[tokio::test]
    async fn stale_holders_lose_no_update() {
        assert_documented(
            include_str!("../../../src/fenced/sqlx/sqlite.rs"),
            include_str!("sqlite.rs"),
        );
        let folder = tempfile::tempdir().unwrap();
        let url = format!("sqlite://{}/bank.db?mode=rwc", folder.path().display());
        let pool = sqlx::SqlitePool::connect(&url).await.unwrap();
        race_holders!(pool, quorumlock::fenced::sqlx::sqlite::MIGRATION);
    }
}
