//! Generates sources that contain many mutants, each behind a run-time switch ("mutant schemata").

use std::{cmp::Reverse, ops::Range};

use crate::{
    adapters,
    catalog::Mutant,
    source::{Site, Source},
};

type Edit = (Range<usize>, String);

/// A mutant and its location.
pub(crate) struct Mutation<'a> {
    pub(crate) mutant: Mutant,
    pub(crate) site: Site<'a>,
    /// Whether it is part of the shared build. Otherwise it needs its own.
    pub(crate) is_switched: bool,
}

impl<'a> Mutation<'a> {
    pub(crate) fn new(mutant: Mutant, site: Site<'a>, sources: &[Source]) -> Self {
        let source = site.source;
        let is_switched = if source.is_lua {
            let mut nearby = sources
                .iter()
                .filter(|other| source.path.starts_with(other.path.parent().unwrap()));
            nearby.any(|other| !script_assemblers(other).is_empty())
        } else {
            !source.path.starts_with("src/bin")
                && !source.path.starts_with("examples")
                && !adapters::contains(source)
                && enclosing(&site).is_some_and(|(_, body)| {
                    body.start <= site.range.start && site.range.end <= body.end
                })
        };
        Self { mutant, site, is_switched }
    }

    pub(crate) fn is_postgres_sql(&self) -> bool {
        let path = &self.site.source.path;
        path.starts_with("src/backend/postgres")
            && path.extension().is_some_and(|kind| kind == "sql")
    }

    /// The environment variables that select this mutant in `switch.rs`.
    pub(crate) fn environment(&self) -> Vec<(&'static str, String)> {
        let text = &self.site.source.text;
        if self.site.source.is_lua && self.is_switched {
            vec![("MUTANT_LUA_FROM", text.clone()), ("MUTANT_LUA_TO", self.mutated(0..text.len()))]
        } else if self.is_postgres_sql() {
            vec![("MUTANT_SQL_FROM", text.clone()), ("MUTANT_SQL_TO", self.mutated(0..text.len()))]
        } else {
            vec![("MUTANT_SELECTED", self.mutant.name.clone())]
        }
    }

    /// Whether this mutant's switch may have caused a compiler error, given in the short format.
    pub(crate) fn may_cause(&self, error: &str, generated: &Source) -> bool {
        let Some(function) = self.site.function() else { return false };
        if error.contains("non-const") {
            return error.contains(&format!("{}`", function.name));
        }
        let Some(at) = generated.text.find(&format!("&CACHE, {:?}", self.mutant.name)) else {
            return false;
        };
        let range = Site { source: generated, range: at..at }.function().unwrap().range;
        let [first, last] =
            [range.start, range.end].map(|at| generated.text[..at].lines().count() + 1);
        (first..=last)
            .any(|line| error.starts_with(&format!("{}:{line}:", generated.path.display())))
    }

    pub(crate) fn mutated(&self, outer: Range<usize>) -> String {
        let Site { source: Source { text, .. }, range } = &self.site;
        [&text[outer.start..range.start], &self.mutant.replace, &text[range.end..outer.end]]
            .concat()
    }
}

/// Returns a file's text with all its switches, and with `applied` as an unconditional edit.
pub(crate) fn generate(
    source: &Source,
    mutations: &[Mutation<'_>],
    applied: Option<&Mutation<'_>>,
) -> String {
    let is_here = |mutation: &&Mutation<'_>| mutation.site.source.path == source.path;
    let mut edits = Vec::new();
    for (signature, body) in script_assemblers(source) {
        edits.extend(remove_const(source, signature));
        edits.push((body.start..body.start, "crate::mutant_switch::lua({".to_owned()));
        edits.push((body.end..body.end, "})".to_owned()));
    }
    for mutation in
        mutations.iter().filter(is_here).filter(|mutation| mutation.is_switched && !source.is_lua)
    {
        let (signature, body) = enclosing(&mutation.site).unwrap();
        let branch: String = format!(
            "if {{ static CACHE: std::sync::OnceLock<bool> = std::sync::OnceLock::new(); \
             crate::mutant_switch::is_selected(&CACHE, {:?}) }} {{ return {{ {}\n }}; }}",
            mutation.mutant.name,
            // An unindented `}` would look like the end of the function.
            mutation.mutated(body.clone()).replace("\n}", "\n }"),
        );
        edits.extend(remove_const(source, signature));
        edits.push((body.start..body.start, branch));
    }
    if let Some(Mutation { mutant, site, .. }) = applied.filter(is_here) {
        edits.push((site.range.clone(), mutant.replace.clone()));
    }
    edits.sort_by_key(|(range, _)| Reverse(range.start));
    edits.dedup();
    let mut text = source.text.clone();
    for (range, replacement) in edits {
        text.replace_range(range, &replacement);
    }
    if source.path.ends_with("src/backend/postgres/pool/mod.rs") {
        text = text.replace("sql: sql.into()", "sql: crate::mutant_switch::sql(sql.into())");
    }
    if source.path.ends_with("src/lib.rs") {
        text = format!(
            "#![allow(warnings)] {text}mod mutant_switch {{\n{}}}\n",
            include_str!("switch.rs")
        );
    }
    text
}

/// The signature and body of the enclosing Rust function.
fn enclosing(site: &Site<'_>) -> Option<(Range<usize>, Range<usize>)> {
    let Range { start, end } = site.function()?.range;
    let body = start + site.source.text[start..end].find("{\n")? + 1;
    Some((start..body, body..end))
}

/// The functions that return `&'static str` in a file that includes Lua.
fn script_assemblers(source: &Source) -> Vec<(Range<usize>, Range<usize>)> {
    let matches =
        source.text.match_indices("-> &'static str {").filter(|_| source.text.contains(".lua\")"));
    matches.filter_map(|(at, _)| enclosing(&Site { source, range: at..at })).collect()
}

fn remove_const(source: &Source, signature: Range<usize>) -> Option<Edit> {
    let at = signature.start + source.text[signature].find("const fn")?;
    Some((at..at + "const ".len(), String::new()))
}
