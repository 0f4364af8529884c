use std::{error::Error, time::Duration};

use quorumlock::{FenceConnection, Locker, Ticket, fenced::redis::Fence};

type BoxError = Box<dyn Error + Send + Sync>;

/// Returns the page's text, and the ticket for `save`.
async fn open_editor(locker: &Locker, redis: &FenceConnection) -> Result<(Vec<u8>, String), BoxError> {
    let guard = locker.try_acquire_fenced("page:7").await?;
    // The previous editor's write may still be in flight, so read with the token.
    let text = Fence::of("page:7").get(redis, "page:7", guard.token()).await?;
    let ticket = guard.detach(Duration::from_secs(600)).await?;
    Ok((text.unwrap_or_default(), ticket.to_string()))
}

async fn save(locker: &Locker, redis: &FenceConnection, ticket: &str, text: &[u8]) -> Result<(), BoxError> {
    let ticket: Ticket = ticket.parse()?;
    if ticket.resource() != "page:7" {
        return Err("the ticket is for another page".into());
    }
    let guard = locker.resume(&ticket).await?;
    Ok(Fence::of("page:7").set(redis, "page:7", text, guard.token()).await?)
}
