//! Turns a node list, as an operator types it, into URLs.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{
    UrlKind, consists_of, has_question_mark_in_password, is_comma_or_space, is_keyword_string,
    is_postgres, split_before_schemes, split_scheme,
};

/// Splits a list at commas and whitespace, lowercases schemes, and adds `redis://` to bare addresses.
///
/// Passwords may contain separators, so an ambiguous entry stays whole for the library to validate.
#[must_use]
pub fn parse_node_list(list: &str) -> Vec<String> {
    let mut urls = Vec::new();
    for entry in split_before_schemes(list, is_comma_or_space) {
        urls.extend(match split_scheme(&entry) {
            Some((scheme, rest)) => expand(&format!("{}://{rest}", scheme.to_ascii_lowercase())),
            None => expand(&entry),
        });
    }
    urls
}

/// A bare address after a URL with TLS or credentials is not expanded, because it would silently lack them.
fn expand(entry: &str) -> Vec<String> {
    let bare = entry.strip_prefix("redis://").filter(|rest| !rest.is_empty()).unwrap_or(entry);
    let addresses = bare.split(is_comma_or_space).filter(|address| !address.is_empty());
    if addresses.clone().all(is_address) {
        addresses.map(|address| format!("redis://{address}")).collect()
    } else {
        vec![entry.to_owned()]
    }
}

/// Adds `username` and `password` to a URL. Each is added only if the URL does not already specify
/// it, either before the `@` or as a query parameter.
#[must_use]
pub fn with_credentials(url: &str, username: &str, password: &str) -> String {
    // PostgreSQL also accepts a connection string such as `host=db user=app`.
    if is_keyword_string(url) {
        return with_credential_keywords(url, username, password);
    }
    // Credentials would become part of an SQLite path.
    let Some((scheme, rest)) = split_scheme(url).filter(|(scheme, _)| *scheme != "sqlite") else {
        return url.to_owned();
    };

    // The URL is `scheme://own_username:own_password@host`, followed by `tail`: its path and query.
    let (authority, tail) = split_authority(rest, is_postgres(url));
    let (own, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (own_username, own_password) = own.split_once(':').unwrap_or((own, ""));

    let username = if own_username.is_empty() && !has_parameter(tail, ["username=", "user="]) {
        utf8_percent_encode(username, NON_ALPHANUMERIC).to_string()
    } else {
        own_username.to_owned()
    };
    let password = if own_password.is_empty() && !has_parameter(tail, ["password=", "pass="]) {
        utf8_percent_encode(password, NON_ALPHANUMERIC).to_string()
    } else {
        own_password.to_owned()
    };

    let is_unchanged = username == own_username && password == own_password;
    if is_unchanged {
        return url.to_owned();
    }
    format!("{scheme}://{username}:{password}@{host}{tail}")
}

/// Whether a credentials callback can supply the URL's password. It would replace the URL's own.
#[must_use]
pub fn accepts_callback(url: &str) -> bool {
    if is_keyword_string(url) {
        return !url.contains("password");
    }
    matches!(UrlKind::of(url), UrlKind::Redis | UrlKind::Postgres)
        && with_credentials(url, "", "password") != url
}

/// Puts the credentials first, because the last value of a keyword applies.
fn with_credential_keywords(keywords: &str, username: &str, password: &str) -> String {
    let mut parts = Vec::new();
    for (key, value) in [("user", username), ("password", password)] {
        if !value.is_empty() {
            let escaped = value.replace('\\', "\\\\").replace('\'', "\\'");
            parts.push(format!("{key}='{escaped}'"));
        }
    }
    parts.push(keywords.to_owned());
    parts.join(" ")
}

/// Splits the text after `scheme://` where its path or query starts.
fn split_authority(rest: &str, is_postgres: bool) -> (&str, &str) {
    let search_from = match rest.split_once('@') {
        Some((login, _)) if is_postgres && has_question_mark_in_password(login) => login.len(),
        _ => 0,
    };

    match rest.match_indices(['/', '?']).find(|(index, _)| *index >= search_from) {
        Some((end, _)) => rest.split_at(end),
        None => (rest, ""),
    }
}

fn has_parameter(path_and_query: &str, prefixes: [&str; 2]) -> bool {
    let mut pairs = path_and_query.split(['?', '&']).skip(1);
    pairs.any(|pair| prefixes.iter().any(|prefix| pair.starts_with(prefix)))
}

fn is_address(text: &str) -> bool {
    let host = match text.rsplit_once(':') {
        Some((host, port)) if port.parse::<u16>().is_ok() => host,
        _ => text,
    };
    consists_of(host, if host.starts_with('[') { "[:.]" } else { ".-_" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_normalized_without_splitting_passwords() {
        for list in ["a, b:1,", "REDIS://a\r\nredis://b:1\n", "redis://a,b:1", " a Redis://b:1"] {
            assert_eq!(parse_node_list(list), ["redis://a", "redis://b:1"], "{list}");
        }
        assert_eq!(parse_node_list("redis.db"), ["redis://redis.db"]);
        assert_eq!(parse_node_list("[::1]:7"), ["redis://[::1]:7"]);
        assert!(parse_node_list(" ,\n").is_empty());
        for whole in [
            "redis://u:1,B c@h",
            "redis://h?password=a,b",
            "rediss://a,b",
            ":a,b@h",
            "redis://",
            "host=a,b password='c D://e',",
        ] {
            assert_eq!(parse_node_list(whole), [whole]);
        }
    }

    #[test]
    fn credentials_in_the_url_take_precedence() {
        for (url, expected) in [
            ("etcd://h:1", "etcd://u:p%40@h:1"),
            ("host=h user=me", "user='u' password='p@' host=h user=me"),
            ("jdbc:postgresql://h/d?user=me", "jdbc:postgresql://:p%40@h/d?user=me"),
            ("postgres://me:a?b@h/d", "postgres://me:a?b@h/d"),
            ("postgres://h:1?user=a@b", "postgres://:p%40@h:1?user=a@b"),
            ("redis://me@h/2", "redis://me:p%40@h/2"),
            ("redis://me:own@h", "redis://me:own@h"),
            ("redis://h?password=own", "redis://u:@h?password=own"),
            ("unix:///s?user=me&pass=own", "unix:///s?user=me&pass=own"),
            ("redis+unix:///a@b", "redis+unix://u:p%40@/a@b"),
        ] {
            assert_eq!(with_credentials(url, "u", "p@"), expected);
        }
    }

    #[test]
    fn callback_never_replaces_a_password_in_the_url() {
        for url in ["redis://h", "redis://me@h", "postgres://me@h/d", "host=h user=me"] {
            assert!(accepts_callback(url), "{url}");
        }
        for url in ["etcd://h", "redis://:own@h", "postgres://h?password=a", "host=h password=a"] {
            assert!(!accepts_callback(url), "{url}");
        }
    }
}
