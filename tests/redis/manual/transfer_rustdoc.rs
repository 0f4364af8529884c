/// Returns `false` if the balance is too low. `token` comes from the lock `ledger`.
async fn transfer(redis: &FenceConnection, token: FencingToken) -> Result<bool, WriteError> {
    let script = FencedScript::new(
        "local from = tonumber(redis.call('GET', KEYS[1]) or 0)
         local to = tonumber(redis.call('GET', KEYS[2]) or 0)
         local amount = tonumber(ARGV[1])
         if from < amount then return 0 end
         redis.call('MSET', KEYS[1], from - amount, KEYS[2], to + amount)
         return 1",
    );
    let keys = ["{ledger}:7", "{ledger}:9"];
    let reply = Fence::of("ledger").run(redis, &script, &keys, &[b"10"], token).await?;
    Ok(reply.as_u64() == Some(1))
}
