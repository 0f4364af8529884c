//! Runs Lua scripts on a simulated server, with the Lua version that Redis embeds.

use std::{cell::RefCell, collections::BTreeMap};

use mlua::{Function, IntoLua, Lua, Variadic};

use super::{
    commands::{CommandResult, Context, Value},
    master::STEP,
};
use crate::backend::redis::wire;

const SANDBOX: &str = include_str!("lua/sandbox.lua");

thread_local! {
    /// Scripts keep no state between calls, so all servers of a thread share an interpreter.
    static INTERPRETER: RefCell<Interpreter> = RefCell::default();
}

#[derive(Default)]
struct Interpreter {
    /// The compiled scripts, by their counter step and their source.
    compiled: BTreeMap<u64, BTreeMap<String, Function>>,
    lua: Lua,
}

impl Interpreter {
    fn compile(&mut self, source: &str, step: u64) -> mlua::Result<Function> {
        // The lock scripts of all servers differ only in the comment on their first line.
        let start = if source.starts_with("--") { source.find('\n') } else { None };
        let source = source.get(start.unwrap_or(0)..).unwrap_or(source);
        let compiled = self.compiled.entry(step).or_default();
        if let Some(script) = compiled.get(source) {
            return Ok(script.clone());
        }

        // The step is the only part of a script that a simulation can change.
        let with_step = source.replace(&format!(" {STEP}"), &format!(" {step}"));
        let script: Function = self.lua.load(SANDBOX).call(with_step)?;
        compiled.insert(source.to_owned(), script.clone());
        Ok(script)
    }

    /// Returns the script's result, or its error as a table with the field `err`.
    fn run(
        &mut self,
        context: &mut Context<'_>,
        source: &str,
        keys: &[&str],
        arguments: &[&str],
    ) -> mlua::Result<mlua::Value> {
        let script = self.compile(source, context.master.step)?;
        let may_check_acl = !context.master.denied.contains("ACL");

        self.lua.scope(|scope| {
            let execute = scope.create_function_mut(|lua, command: Variadic<String>| {
                let command: Vec<&str> = command.iter().map(String::as_str).collect();
                to_lua(lua, context.execute(&command))
            })?;
            script.call((execute, keys, arguments, may_check_acl))
        })
    }
}

/// Runs a script, and returns its reply or its error message.
pub(super) fn eval(
    context: &mut Context<'_>,
    source: &str,
    keys: &[&str],
    arguments: &[&str],
) -> Result<wire::Value, String> {
    let result = INTERPRETER.with_borrow_mut(|lua| lua.run(context, source, keys, arguments));
    to_reply(&result.map_err(|error| format!("ERR {error}"))?)
}

/// Converts a script's result as Redis does.
fn to_reply(result: &mlua::Value) -> Result<wire::Value, String> {
    if let Some(table) = result.as_table() {
        if let Ok(message) = table.raw_get("err") {
            return Err(message);
        }
        if let Ok(status) = table.raw_get::<String>("ok") {
            return Ok(status.into());
        }
        let values = table.sequence_values().flatten().map(|value| to_reply(&value));
        return values.collect::<Result<_, _>>().map(wire::Value::List);
    }

    if let Some(text) = result.as_string() {
        return Ok(text.to_string_lossy().into());
    }
    let number = if result.as_boolean() == Some(true) { Some(1) } else { result.as_i64() };
    Ok(number.map_or(wire::Value::Nil, wire::Value::Integer))
}

/// Converts a reply as `redis.pcall` does.
fn to_lua(lua: &Lua, reply: CommandResult) -> mlua::Result<mlua::Value> {
    match reply {
        Err(message) => lua.create_table_from([("err", message)])?.into_lua(lua),
        Ok(Value::Ok) => lua.create_table_from([("ok", "OK")])?.into_lua(lua),
        Ok(Value::Nil) => false.into_lua(lua),
        Ok(Value::Integer(number)) => number.into_lua(lua),
        Ok(Value::Text(text)) => text.into_lua(lua),
        Ok(Value::List(values)) => {
            let values = values.into_iter().map(|value| to_lua(lua, Ok(value)));
            values.collect::<mlua::Result<Vec<_>>>()?.into_lua(lua)
        }
    }
}
