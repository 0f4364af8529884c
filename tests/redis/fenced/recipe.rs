type BoxError = Box<dyn Error + Send + Sync>;

async fn increment(
    connection: &mut MultiplexedConnection,
    key: &str,
    token: FencingToken,
) -> Result<i64, BoxError> {
    let get = "return redis.call('GET', KEYS[1])";
    let count: Option<i64> = run_fenced(connection, get, key, &[], token).await?;
    let count = count.unwrap_or(0) + 1;

    let set = "redis.call('SET', KEYS[1], ARGV[1])";
    let () = run_fenced(connection, set, key, &[count.to_string()], token).await?;
    Ok(count)
}

async fn run_fenced<T: FromRedisValue>(
    connection: &mut MultiplexedConnection,
    lua: &str,
    key: &str,
    args: &[String],
    token: FencingToken,
) -> Result<T, BoxError> {
    // The fence and the token precede the script's own keys and arguments.
    let reply: Vec<Value> = Script::new(FencedScript::new(lua).text())
        .key(Fence::of(key).key())
        .key(key)
        .arg(token.get())
        .arg(args)
        .invoke_async(connection)
        .await?;
    match reply.as_slice() {
        [Value::Int(1), result @ ..] => Ok(from_redis_value_ref(result.first().unwrap_or(&Value::Nil))?),
        [Value::Int(0), newest] => {
            let newest = FencingToken::new(from_redis_value_ref(newest)?);
            Err(StaleToken { presented: token, newest }.into())
        }
        _ => Err(format!("the fence or the token is unusable: {reply:?}").into()),
    }
}
