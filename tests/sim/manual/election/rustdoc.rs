async fn count_compaction(election: &Election, counts: &Resources<u64>) -> Result<(), StaleToken> {
    // Take the token once. After a re-election, the new one would approve a write that rests on an old read.
    let Some(token) = election.token() else { return Ok(()) };
    let count = counts.write("compactor", token, |count| *count)?;
    compact().await;
    counts.write("compactor", token, |stored| *stored = count + 1)
}
