/// Returns `false` if the balance is too low. `token` comes from the lock `ledger`.
async fn transfer(redis: &FenceConnection, token: FencingToken) -> Result<bool, WriteError> {
    let script = FencedScript::new(
        "if redis.call('EXISTS', KEYS[1], KEYS[2]) < 2 then
             return redis.error_reply('no such account')
         end
         -- Lua cannot compare larger numbers exactly.
         local amount = tonumber(ARGV[1])
         if amount < 0 or amount >= 2^53 then return redis.error_reply('invalid amount') end
         -- Unlike GET, this fails for a balance that is not an integer.
         local balance = redis.call('INCRBY', KEYS[1], 0)
         if balance < amount then return 0 end
         redis.call('INCRBY', KEYS[2], ARGV[1])
         redis.call('DECRBY', KEYS[1], ARGV[1])
         return 1",
    );
    let keys = ["{ledger}:7", "{ledger}:9"];
    let reply = Fence::of("ledger").run(redis, &script, &keys, &[b"10"], token).await?;
    Ok(reply.as_u64() == Some(1))
}
