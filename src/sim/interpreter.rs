//! Runs Lua scripts on a simulated server, with the Lua version that Redis embeds.

use std::{cell::RefCell, collections::BTreeMap};

use mlua::{Function, IntoLua, Lua, Variadic};

use super::{
    commands::{CommandResult, Context, Value},
    master::STEP,
};

const SANDBOX: &str = include_str!("lua/sandbox.lua");

thread_local! {
    /// Scripts keep no state between calls, so all servers of a thread share an interpreter.
    static INTERPRETER: RefCell<Interpreter> = RefCell::default();
}

#[derive(Default)]
struct Interpreter {
    /// The compiled scripts, by the address of their source and their counter step.
    compiled: BTreeMap<(usize, u64), Function>,
    lua: Lua,
}

impl Interpreter {
    fn compile(&mut self, source: &'static str, step: u64) -> mlua::Result<Function> {
        let id = (source.as_ptr().addr(), step);
        if let Some(script) = self.compiled.get(&id) {
            return Ok(script.clone());
        }

        // The step is the only part of a script that a simulation can change.
        let source = source.replace(&format!(" {STEP}"), &format!(" {step}"));
        let script: Function = self.lua.load(SANDBOX).call(source)?;
        self.compiled.insert(id, script.clone());
        Ok(script)
    }

    /// Returns whether the script succeeded, and its result or error message.
    fn run(
        &mut self,
        context: &mut Context<'_>,
        source: &'static str,
        keys: &[&str],
        arguments: &[&str],
    ) -> mlua::Result<(bool, Vec<String>)> {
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

/// Runs a script, and returns its result as a list of strings, or its error message.
pub(super) fn eval_list(
    context: &mut Context<'_>,
    source: &'static str,
    keys: &[&str],
    arguments: &[&str],
) -> Result<Vec<String>, String> {
    match INTERPRETER.with_borrow_mut(|lua| lua.run(context, source, keys, arguments)) {
        Ok((true, result)) => Ok(result),
        Ok((false, message)) => Err(message.concat()),
        Err(error) => Err(format!("ERR {error}")),
    }
}

/// Runs a script that returns one string or number.
pub(super) fn eval(
    context: &mut Context<'_>,
    source: &'static str,
    keys: &[&str],
    arguments: &[&str],
) -> Result<String, String> {
    eval_list(context, source, keys, arguments).map(|result| result.concat())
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
