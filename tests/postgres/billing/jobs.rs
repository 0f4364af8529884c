use std::time::SystemTime;

use quorumlock::fenced::postgres::tokio_postgres::{Client, Error};

async fn bill(db: &Client, at: SystemTime) -> Result<(), Error> {
    let insert = "
        INSERT INTO invoices (customer, month, amount)
        SELECT id, date_trunc('month', $1::timestamptz AT TIME ZONE 'Europe/Berlin'), 10 FROM customers
        ON CONFLICT (customer, month) DO NOTHING";
    db.execute(insert, &[&at]).await?;
    Ok(())
}
