//! Finds patterns in the sources, ignoring whitespace, comments, trailing commas and test modules. Shared with `tests/repository`.
//!
//! Functions and modules are delimited by indentation, so the sources must be formatted.
#![allow(clippy::indexing_slicing, clippy::arithmetic_side_effects, reason = "offsets into a text")]

use std::{
    collections::HashSet,
    fs,
    ops::Range,
    path::{Path, PathBuf},
};

use super::catalog::Mutant;

pub(crate) struct Source {
    /// Relative to the repository.
    pub(crate) path: PathBuf,
    pub(crate) text: String,
    pub(crate) is_lua: bool,
    tokens: Vec<Range<usize>>,
    normalized: String,
    /// The distinct tokens, which rule out most patterns without a search.
    words: HashSet<String>,
}

/// The text that a mutant replaces.
pub(crate) struct Site<'a> {
    pub(crate) source: &'a Source,
    pub(crate) range: Range<usize>,
}

pub(crate) struct Function<'a> {
    pub(crate) name: &'a str,
    /// From the first line of the signature up to, but excluding, the closing `}` or `end`.
    pub(crate) range: Range<usize>,
}

/// Skips build output.
pub(crate) fn files_under(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else { return vec![path.to_owned()] };
    let paths = entries.map(|entry| entry.unwrap().path()).filter(|path| !path.ends_with("target"));
    let mut files: Vec<PathBuf> = paths.flat_map(|path| files_under(&path)).collect();
    files.sort();
    files
}

pub(crate) fn sources(root: &Path) -> Vec<Source> {
    let adapters = fs::read_dir(root.join("stores")).unwrap().map(|entry| entry.unwrap().path());
    let crates = adapters.chain([root.to_owned()]);
    let mut sources: Vec<Source> = crates
        .flat_map(|path| files_under(&path.join("src")))
        .chain(files_under(&root.join("examples")))
        .filter(|path| {
            path.extension().is_some_and(|kind| kind == "rs" || kind == "lua" || kind == "sql")
        })
        .map(|path| {
            Source::new(path.strip_prefix(root).unwrap(), fs::read_to_string(&path).unwrap())
        })
        .collect();
    let tests: Vec<PathBuf> = sources.iter().flat_map(Source::test_modules).collect();
    sources.retain(|source| {
        !tests.iter().any(|test| source.path.with_extension("").starts_with(test))
    });
    sources
}

/// Returns the only match of a mutant's pattern.
pub(crate) fn locate<'a>(sources: &'a [Source], mutant: &Mutant) -> Result<Site<'a>, String> {
    let [rust, lua] =
        [false, true].map(|is_lua| normalize(&mutant.find, &tokenize(&mutant.find, is_lua)));
    let longest_word =
        rust.split(' ').filter(|word| lua.contains(word)).max_by_key(|word| word.len());
    let mut sites: Vec<Site<'a>> = sources
        .iter()
        .filter(|source| longest_word.is_none_or(|word| source.words.contains(word)))
        .flat_map(|source| source.matches(if source.is_lua { &lua } else { &rust }))
        .collect();
    if let Some(name) = &mutant.function {
        sites.retain(|site| site.function().is_some_and(|function| function.name == name));
    }
    if sites.len() != 1 {
        let paths: Vec<&PathBuf> = sites.iter().map(|site| &site.source.path).collect();
        return Err(format!(
            "{}: {} matches {paths:?} of `{}`",
            mutant.name,
            sites.len(),
            mutant.find
        ));
    }
    let mut site = sites.remove(0);
    if mutant.find.trim_end().ends_with(',') && site.source.text[site.range.end..].starts_with(',')
    {
        site.range.end += 1;
    }
    Ok(site)
}

impl Source {
    pub(crate) fn new(path: &Path, text: String) -> Self {
        let is_lua = path.extension().is_some_and(|kind| kind == "lua");
        let tokens = tokenize(&text, is_lua);
        let normalized = normalize(&text, &tokens);
        let words = normalized.split(' ').map(str::to_owned).collect();
        Self { path: path.to_owned(), text, is_lua, tokens, normalized, words }
    }

    /// The paths, without extension, of the test modules that this file declares.
    fn test_modules(&self) -> impl Iterator<Item = PathBuf> {
        let declarations = self.text.match_indices("#[cfg(test)]");
        declarations
            .filter_map(|(at, _)| test_module(&self.text[at..])?.strip_suffix(';'))
            .map(|name| self.path.with_file_name(name))
    }

    fn matches(&self, pattern: &str) -> impl Iterator<Item = Site<'_>> {
        // Consecutive matches would share the final space.
        let starts = self.normalized.match_indices(pattern.trim_end()).map(|(at, _)| at);
        starts.filter(move |at| self.normalized[*at..].starts_with(pattern)).map(move |at| {
            let first = self.normalized[..at].matches(' ').count();
            let last = first + pattern.trim().matches(' ').count();
            Site { source: self, range: self.tokens[first].start..self.tokens[last].end }
        })
    }
}

impl Site<'_> {
    /// The innermost function that contains the start of this site.
    pub(crate) fn function(&self) -> Option<Function<'_>> {
        let Source { text, tokens, is_lua, .. } = self.source;
        let (keyword, closer) = if *is_lua { ("function", "end") } else { ("fn", "}") };
        let pairs = tokens.windows(2).rev().skip_while(|pair| pair[0].start > self.range.start);
        pairs
            .filter(|pair| text[pair[0].clone()] == *keyword && text[pair[1].clone()] != *"(")
            .filter_map(|pair| {
                let start = text[..pair[0].start].rfind('\n').map_or(0, |at| at + 1);
                let indent = " ".repeat(text[start..].find(|c| c != ' ')?);
                let length = text[start..].find(&format!("\n{indent}{closer}"))?;
                Some(Function { name: &text[pair[1].clone()], range: start..start + length })
            })
            .find(|function| function.range.contains(&self.range.start))
    }
}

/// If `text` starts with a test module, returns `name;` or `name {`.
fn test_module(text: &str) -> Option<&str> {
    let item = text.strip_prefix("#[cfg(test)]\n")?.lines().find(|line| !line.starts_with('#'))?;
    Some(item.split_once("mod ").filter(|_| !item.starts_with(' '))?.1)
}

/// Splits code into words and punctuation characters. Strings are split too, so that patterns can match inside them.
fn tokenize(text: &str, is_lua: bool) -> Vec<Range<usize>> {
    let (comment, quote) = if is_lua { ("--", '\'') } else { ("//", '"') };
    let mut tokens = Vec::new();
    let (mut at, mut in_string): (usize, bool) = (0, false);
    while let Some(first) = text[at..].chars().next() {
        let rest = &text[at..];
        if first.is_whitespace() {
            at += first.len_utf8();
        } else if !in_string && rest.starts_with(comment) {
            at += rest.find('\n').unwrap_or(rest.len());
        } else if test_module(rest).is_some_and(|module| module.ends_with('{')) {
            at += rest.find("\n}").map_or(rest.len(), |end| end + 2);
        } else {
            let length: usize = if rest.starts_with("\\\\") || rest.starts_with("\\\"") {
                2
            } else if !in_string && rest.starts_with("'\"'") {
                3
            } else {
                in_string ^= first == quote;
                let word = rest.find(|c: char| !c.is_alphanumeric() && c != '_');
                word.unwrap_or(rest.len()).max(first.len_utf8())
            };
            if matches!(first, ')' | ']' | '}' | '>') {
                pop_comma(text, &mut tokens);
            }
            tokens.push(at..at + length);
            at += length;
        }
    }
    pop_comma(text, &mut tokens);
    tokens
}

fn pop_comma(text: &str, tokens: &mut Vec<Range<usize>>) {
    if tokens.last().is_some_and(|last| text[last.clone()] == *",") {
        tokens.pop();
    }
}

/// Surrounds the tokens with single spaces.
fn normalize(text: &str, tokens: &[Range<usize>]) -> String {
    tokens.iter().flat_map(|token| [" ", &text[token.clone()]]).chain([" "]).collect()
}
