//! Rewrites the Sentinel and Cluster URLs of other clients, which list several seeds or name the
//! master in the path or the fragment.
//!
//! The functions take the text after the scheme. They leave doubtful input unchanged, so that the
//! parser explains it.

use crate::types::urls::consists_of;

/// The parts of a URL after its scheme.
struct Parts<'a> {
    /// The credentials and their `@`, if any.
    login: &'a str,
    hosts: &'a str,
    path: &'a str,
    query: &'a str,
}

impl<'a> Parts<'a> {
    /// Returns `None` if a delimiter in the password may have ended the authority early.
    fn of(rest: &'a str) -> Option<Self> {
        let (authority, tail) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        if tail.contains(['@', '#']) {
            return None;
        }

        let hosts = authority.rsplit('@').next()?;
        let login = authority.strip_suffix(hosts)?;
        let (path, query) = tail.split_once('?').unwrap_or((tail, ""));
        Some(Self { login, hosts, path, query })
    }

    /// Joins the parts, with `parameters` at the end of the query.
    fn join(&self, parameters: &[String]) -> String {
        let Self { login, hosts, path, query } = self;
        format!("{login}{hosts}{path}?{query}&{}", parameters.join("&"))
    }
}

/// Moves every seed after the first into a `node` parameter.
pub(super) fn with_node_parameters(rest: &str, default_port: u16) -> String {
    let rewritten = Parts::of(rest).and_then(|parts| {
        let (first, others) = parts.hosts.split_once(',')?;
        let nodes = others.split(',').map(|seed| node_parameter(seed.trim(), default_port));
        Some(Parts { hosts: first, ..parts }.join(&nodes.collect::<Option<Vec<_>>>()?))
    });
    rewritten.unwrap_or_else(|| rest.to_owned())
}

fn node_parameter(seed: &str, default_port: u16) -> Option<String> {
    let (host, port) = match seed.rsplit_once(':') {
        Some((host, port)) if !seed.ends_with(']') => (host, port.parse().ok()?),
        Some(_) | None => (seed, default_port),
    };
    let punctuation = if host.starts_with('[') { "[:.]" } else { ".-_" };
    consists_of(host, punctuation).then(|| format!("node={host}:{port}"))
}

/// Moves the master's name from a path such as `/mymaster/2` into a parameter. A number is a database.
pub(super) fn with_name_parameter(rest: &str) -> String {
    let rewritten = Parts::of(rest).and_then(|parts| {
        let segments = parts.path.strip_prefix('/')?;
        let (name, database) = segments.split_at(segments.find('/').unwrap_or(segments.len()));
        let is_name = consists_of(name, ".-_") && name.parse::<i64>().is_err();
        is_name
            .then(|| Parts { path: database, ..parts }.join(&[format!("sentinelMasterId={name}")]))
    });
    rewritten.unwrap_or_else(|| rest.to_owned())
}

/// Moves the master's name from a fragment such as `#mymaster` into a parameter.
///
/// A `#` before an `@` or after a query may be part of a password.
pub(super) fn without_name_fragment(rest: &str) -> String {
    match rest.split_once('#') {
        Some((url, name)) if !url.contains('?') && consists_of(name, ".-_") => {
            format!("{url}?sentinelMasterId={name}")
        }
        Some(_) | None => rest.to_owned(),
    }
}
