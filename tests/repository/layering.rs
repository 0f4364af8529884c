//! Enforces the direction of dependencies in `src`. Unit tests and comments are exempt.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use crate::{files_under, read};

/// The source text of each module of one crate, by module path.
type Crate = BTreeMap<String, String>;

/// The children of these modules may only import children that are declared above them.
const LAYERED: [&str; 3] = ["crate", "crate::backend", "crate::backend::redis"];
const BACKENDS: [&str; 4] = [
    "crate::backend::redis",
    "crate::backend::etcd",
    "crate::backend::postgres",
    "crate::backend::generic",
];
/// The only other modules that may name a backend.
const MAY_NAME_BACKENDS: [&str; 3] =
    ["crate::client::builder", "crate::sim", "crate::fenced::redis"];

#[test]
fn src_has_at_most_ten_folders() {
    let files = files_under("src");
    let folders: BTreeSet<_> =
        files.iter().filter_map(|path| path.parent()?.iter().nth(1)).collect();
    assert!(folders.len() <= 10, "{folders:?}");
}

#[test]
fn dependencies_point_in_one_direction() {
    let mut all = violations(&load("src"), &LAYERED);
    all.extend(violations(&load("src/bin/quorumlock"), &[]));
    assert!(all.is_empty(), "{all:#?}");
}

/// The adapter, and the modules of the public items that take fred's types.
const MAY_USE_FRED: [&str; 4] = [
    "crate::backend::redis::transport::adapter",
    "crate::backend::redis::transport::fence",
    "crate::client::builder",
    "crate::fenced::redis",
];

#[test]
fn only_the_adapter_and_the_public_api_use_fred() {
    let uses_fred = |text: &str| {
        let mut lines = text.lines().take_while(|line| *line != "mod tests {");
        lines.any(|line| line.split("//").next().unwrap().contains("fred::"))
    };
    let mut users = load("src");
    users.retain(|_, text| uses_fred(text));
    assert!(!users.is_empty());

    users.retain(|module, _| !MAY_USE_FRED.iter().any(|allowed| is_within(module, allowed)));
    assert!(users.is_empty(), "{:?}", users.keys());
}

/// The modules that the core may import, besides its own.
const PURE: [&str; 4] = [
    "crate::runtime::Moment",
    "crate::types",
    "crate::backend::redis::by_owner",
    "crate::backend::redis::protocol",
];
/// Words that perform I/O, read a clock, draw random numbers or share state. The last is a method of a
/// type in a pure module.
const EFFECTS: [&str; 15] = [
    "tokio",
    "fred",
    "futures",
    "tracing",
    "rand",
    "uuid",
    "async",
    "await",
    "Instant",
    "SystemTime",
    "thread",
    "static",
    "Mutex",
    "atomic",
    "random",
];

#[test]
fn core_is_pure() {
    let core = "crate::backend::redis::safety";
    let mut modules = load("src");
    modules.retain(|module, _| is_within(module, core));
    assert!(!modules.is_empty());

    let effects = |module: &str, text: &str| -> Vec<String> {
        let is_allowed = |path: &str| PURE.iter().chain([&core]).any(|pure| is_within(path, pure));
        let mut found = imports(module, text);
        found.retain(|path| !is_allowed(path));

        let statements = text.lines().filter_map(|line| line.split("//").next());
        let words =
            statements.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && c != '_'));
        found.extend(words.filter(|word| EFFECTS.contains(word)).map(str::to_owned));
        found
    };
    for (module, text) in &modules {
        assert_eq!(effects(module, text), [""; 0], "{module}");
    }
    for text in [
        "use crate::runtime::Clock;",
        "use super::driver::Inbox;",
        "f().await",
        "OwnerId::random()",
    ] {
        assert_eq!(effects(core, text).len(), 1, "{text}");
    }
}

fn load(root: &str) -> Crate {
    let module = |path: &Path| {
        let relative = path.strip_prefix(root).ok()?.with_extension("");
        let mut names: Vec<&str> = relative.iter().filter_map(|name| name.to_str()).collect();
        if path.extension()? != "rs" || names.iter().any(|name| ["bin", "tests"].contains(name)) {
            return None;
        }
        names.retain(|name| !["lib", "main", "mod"].contains(name));
        names.insert(0, "crate");
        Some((names.join("::"), read(path)))
    };
    files_under(root).iter().filter_map(|path| module(path)).collect()
}

fn is_within(path: &str, module: &str) -> bool {
    format!("{path}::").starts_with(&format!("{module}::"))
}

fn parent(module: &str) -> &str {
    module.rsplit_once("::").map_or("", |(parent, _)| parent)
}

fn violations(modules: &Crate, layered: &[&str]) -> BTreeSet<String> {
    let imports: BTreeMap<&str, Vec<String>> =
        modules.iter().map(|(module, text)| (&**module, imports(module, text))).collect();
    let mut found = BTreeSet::new();
    let mut edges = BTreeSet::new();
    for (module, paths) in imports.iter().filter(|(module, _)| **module != "crate") {
        for path in paths {
            // Follows a re-export.
            let name = &path[parent(path).len()..];
            let mut reexports = imports.get(parent(path)).into_iter().flatten();
            let path = reexports.find(|origin| origin.ends_with(name)).unwrap_or(path);
            let is_foreign =
                |backend: &&str| is_within(path, backend) && !is_within(module, backend);
            if BACKENDS.iter().any(is_foreign)
                && !MAY_NAME_BACKENDS.iter().any(|allowed| is_within(module, allowed))
            {
                found.insert(format!("{module} names a backend"));
            }
            // The two siblings at which the paths diverge.
            let outermost = |of: &str, other: &str| {
                imports
                    .keys()
                    .copied()
                    .find(|outer| is_within(of, outer) && !is_within(other, outer))
            };
            edges.extend(outermost(module, path).zip(outermost(path, module)));
        }
    }
    let position = |module: &str| {
        let (parent, name) = module.rsplit_once("::")?;
        modules.get(parent)?.find(&format!("mod {name};"))
    };
    for &(from, to) in &edges {
        if layered.contains(&parent(from)) && position(to) > position(from) {
            found.insert(format!("{from} imports {to} from a higher layer"));
        } else if reaches(&edges, to, from) {
            found.insert(format!("{from} imports {to} in a cycle"));
        }
    }
    found
}

fn reaches(edges: &BTreeSet<(&str, &str)>, start: &str, goal: &str) -> bool {
    let mut reached = BTreeSet::from([start]);
    while let Some((_, to)) =
        edges.iter().find(|(from, to)| reached.contains(from) && !reached.contains(to))
    {
        reached.insert(to);
    }
    reached.contains(goal)
}

/// Returns the absolute form of every path that starts with `crate`, `super` or `self`.
fn imports(module: &str, text: &str) -> Vec<String> {
    let lines = text.lines().take_while(|line| *line != "mod tests {");
    let code: String = lines.filter_map(|line| line.split("//").next()).collect();
    let mut paths = Vec::new();
    for (keyword, base) in [("crate::", "crate"), ("super::", parent(module)), ("self::", module)] {
        for (start, _) in
            code.match_indices(keyword).filter(|(start, _)| !code[..*start].ends_with("::"))
        {
            for path in expand(&code[start..][keyword.len()..]) {
                let base = path.matches("super::").fold(base, |base, _| parent(base));
                paths
                    .push(format!("{base}::{}", path.replace("super::", "").replace("::self", "")));
            }
        }
    }
    paths
}

/// Expands the path or `use` tree at the start of `text`.
fn expand(text: &str) -> Vec<String> {
    let (mut paths, mut prefixes) = (Vec::new(), Vec::new());
    let mut path = String::new();
    for c in text.chars() {
        if c.is_alphanumeric() || "_:".contains(c) {
            path.push(c);
        } else if c == '{' && (path.is_empty() || path.ends_with("::")) {
            prefixes.push(std::mem::take(&mut path));
        } else if !c.is_whitespace() || prefixes.is_empty() {
            if !path.is_empty() {
                paths.push(prefixes.concat() + &std::mem::take(&mut path));
            }
            if c == '}' {
                prefixes.pop();
            }
            if prefixes.is_empty() {
                break;
            }
        }
    }
    paths
}

#[test]
fn each_kind_of_violation_is_detected() {
    for (module, text, expected) in [
        ("crate::backend::redis", "// use crate::client::a;", None),
        ("crate::backend::redis", "fn f() { crate::client::f() }", Some("higher layer")),
        ("crate::backend::etcd", "use super::redis::X;", Some("names a backend")),
        (
            "crate::client::a",
            "use crate::{\n backend::{X, redis::{self}},\n};",
            Some("names a backend"),
        ),
        ("crate::client::a", "use super::{b::B};", Some("cycle")),
        ("crate::client::a", "use super::B;", Some("cycle")),
    ] {
        let modules: Crate = [
            ("crate", "mod backend;\nmod client;"),
            ("crate::backend", "mod redis;\nmod etcd;"),
            ("crate::backend::redis", ""),
            ("crate::client", "mod a;\nmod b;\nuse self::b::B;"),
            ("crate::client::b", "use super::a::A;"),
            (module, text),
        ]
        .map(|(module, text)| (module.to_owned(), text.to_owned()))
        .into();
        let found = violations(&modules, &LAYERED);
        assert_eq!(found.is_empty(), expected.is_none(), "{text}: {found:?}");
        assert!(found.iter().all(|message| message.contains(expected.unwrap())), "{found:?}");
    }
}
