use std::{error::Error, time::SystemTime};

use quorumlock::{
    FencingToken,
    fenced::postgres::{check, tokio_postgres::Client},
};

async fn bill(
    db: &mut Client,
    at: SystemTime,
    token: FencingToken,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let tx = db.transaction().await?;
    tx.batch_execute("SET LOCAL idle_in_transaction_session_timeout = '5s'").await?;
    check(&tx, "billing", token).await?;
    let record = "INSERT INTO billing_runs VALUES ($1) ON CONFLICT DO NOTHING";
    if tx.execute(record, &[&at]).await? == 1 {
        tx.execute("UPDATE accounts SET balance = balance - 10", &[]).await?;
    }
    Ok(tx.commit().await?)
}
