async fn set_fenced(
    connection: &mut MultiplexedConnection,
    key: &str,
    value: &str,
    token: FencingToken,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let script = FencedScript::new("redis.call('SET', KEYS[1], ARGV[1])");
    // The fence and the token precede the script's own keys and arguments.
    let reply: Vec<Value> = Script::new(script.text())
        .key(Fence::of(key).key())
        .key(key)
        .arg(token.get())
        .arg(value)
        .invoke_async(connection)
        .await?;
    match reply.as_slice() {
        [Value::Int(1), ..] => Ok(()),
        [Value::Int(0), newest] => {
            let newest = FencingToken::new(from_redis_value_ref(newest)?);
            Err(StaleToken { presented: token, newest }.into())
        }
        _ => Err(format!("the fence or the token is invalid: {reply:?}").into()),
    }
}
