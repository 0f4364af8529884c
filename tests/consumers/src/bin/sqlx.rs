//! Compiles only if `fenced::sqlx` accepts sqlx 0.9 types, in a spawned task and without the
//! `postgres` feature.

use std::{env, error::Error};

use quorumlock::{
    FencingToken,
    fenced::sqlx::{CheckError, MIGRATION, begin, check},
};
use sqlx::{PgPool, PgTransaction};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let pool: PgPool = PgPool::connect(&env::var("DATABASE_URL")?).await?;
    sqlx::raw_sql(MIGRATION).execute(&pool).await?;
    Ok(tokio::spawn(write(pool, "34".parse()?)).await??)
}

async fn write(pool: PgPool, token: FencingToken) -> Result<(), CheckError> {
    let mut transaction: PgTransaction<'_> = begin(&pool, "first", token).await?;
    check(&mut transaction, "consumer", token).await?;
    Ok(transaction.commit().await?)
}
