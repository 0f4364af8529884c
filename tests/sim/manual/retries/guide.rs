async fn try_transfer(locker: &Locker, account: u64) -> anyhow::Result<bool> {
    let guard = match locker.try_acquire(&format!("account:{account}")).await {
        Ok(guard) => guard,
        Err(AcquireError::Contended(_)) => return Ok(false),
        // The enum is non-exhaustive, so every `match` needs this arm.
        Err(error) => return Err(error.into()),
    };
    // The first `?` handles a lost lock, and the second a failed transfer.
    guard.run(transfer()).await??;
    match guard.release().await {
        Err(error) if error.is_lost() => Err(error.into()),
        // The transfer is done, and the client retries an unconfirmed release.
        Ok(()) | Err(_) => Ok(true),
    }
}
