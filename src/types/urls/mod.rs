//! Splits, classifies and displays URLs, including malformed ones, without revealing passwords.

#[cfg(feature = "cli")]
pub(crate) mod typed;

const JDBC: &str = "jdbc:postgresql";

/// The backend that a URL names, whether or not its feature is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UrlKind {
    /// Any other text too, so that the Redis parser reports an unknown scheme.
    Redis,
    /// `etcd://` or `etcds://`.
    Etcd,
    /// A PostgreSQL URL or keyword string.
    Postgres,
    /// `mysql://` or `mariadb://`.
    MySql,
    /// `sqlite://`, or `sqlite:` without the slashes as in sqlx.
    Sqlite,
    /// `memory://`.
    Memory,
}

impl UrlKind {
    /// Classifies a URL by its scheme.
    #[must_use]
    pub fn of(url: &str) -> Self {
        let short = url.split_once(':').filter(|(scheme, _)| *scheme == "sqlite");
        let (scheme, _) = split_scheme(url).or(short).unwrap_or_default();
        match scheme.to_ascii_lowercase().as_str() {
            "etcd" | "etcds" => Self::Etcd,
            "mysql" | "mariadb" => Self::MySql,
            "sqlite" => Self::Sqlite,
            "memory" => Self::Memory,
            _ if is_postgres(url) => Self::Postgres,
            _ => Self::Redis,
        }
    }
}

/// Splits a comma-separated list of URLs, ignoring whitespace and empty entries.
pub(crate) fn split_urls(list: &str) -> Vec<String> {
    split_before_schemes(list, |c| c == ',')
}

/// A separator only counts if a scheme follows it, because passwords may contain separators. A keyword
/// string is never split.
fn split_before_schemes(list: &str, is_separator: fn(char) -> bool) -> Vec<String> {
    if is_keyword_string(list) {
        return vec![list.trim().to_owned()];
    }
    let mut urls: Vec<String> = Vec::new();
    for part in list.split_inclusive(is_separator) {
        match urls.last_mut() {
            Some(url) if split_scheme(part.trim_start()).is_none() => url.push_str(part),
            Some(_) | None => urls.push(part.to_owned()),
        }
    }

    let urls = urls.iter().map(|url| url.trim_matches(is_comma_or_space));
    urls.filter(|url| !url.is_empty()).map(str::to_owned).collect()
}

fn is_comma_or_space(c: char) -> bool {
    c == ',' || c.is_whitespace()
}

/// Returns the text before and after `://`.
pub(crate) fn split_scheme(url: &str) -> Option<(&str, &str)> {
    url.split_once("://").filter(|(scheme, _)| {
        consists_of(scheme, "+-")
            || scheme.strip_prefix("postgresql+").is_some_and(|driver| consists_of(driver, "_"))
            || scheme.eq_ignore_ascii_case(JDBC)
    })
}

/// Whether the text is a PostgreSQL connection string. `SQLAlchemy` appends its driver to the scheme.
pub(crate) fn is_postgres(text: &str) -> bool {
    let Some((scheme, _)) = split_scheme(text) else { return is_keyword_string(text) };
    let scheme = scheme.to_ascii_lowercase();
    matches!(scheme.split('+').next(), Some("postgres" | "postgresql" | "postgis" | JDBC))
}

/// Whether the text has libpq's form `host=… dbname=…`.
pub(crate) fn is_keyword_string(text: &str) -> bool {
    let Some((first_key, _)) = text.split_once('=') else { return false };
    if !consists_of(first_key.trim(), "_") {
        return false;
    }

    // A key is the last word before an `=`.
    let mut keys = text.split('=').rev().skip(1).filter_map(|part| part.split_whitespace().last());
    keys.any(|key| matches!(key, "host" | "hostaddr" | "port" | "dbname" | "user" | "service"))
}

/// Whether the text before the `@` of a PostgreSQL URL is a login with a `?`, and not `host:port?name=a`.
#[cfg(any(feature = "cli", feature = "postgres"))]
pub(crate) fn has_question_mark_in_password(login: &str) -> bool {
    if login.contains('/') {
        return false;
    }
    let Some((before, after)) = login.split_once('?') else { return false };
    let Some((_, after_colon)) = before.rsplit_once(':') else { return false };

    let port = after_colon.split(',').next().unwrap_or_default();
    let is_address = port.ends_with(']') || port.bytes().all(|byte| byte.is_ascii_digit());
    let is_query = is_address && after.contains('=');
    !is_query
}

/// Returns the scheme and address of a URL. Anything that could belong to a password is omitted.
pub(crate) fn redacted(url: &str) -> String {
    match split_scheme(url) {
        Some((scheme, rest)) => format!("{scheme}://{}", address(rest).unwrap_or("...")),
        // A single word may be a password in the wrong place.
        None => address(url).filter(|address| address.contains(':')).unwrap_or("...").to_owned(),
    }
}

fn address(rest: &str) -> Option<&str> {
    let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
    // The `@` may be inside `password=...`.
    if credentials.contains('=') {
        return None;
    }

    let address = rest.split(['/', '?', '#']).next()?;
    let (host, port) = address.split_once(':').unwrap_or((address, ""));
    // If the host is missing, `user:password` looks like `host:port`.
    let is_host = !credentials.is_empty() || host.contains('.') || host == "localhost";
    let has_port = is_host && port.parse::<u16>().is_ok();
    consists_of(host, ".-_").then_some(if has_port { address } else { host })
}

/// Whether the text is not empty, and has only ASCII letters, digits and this `punctuation`.
pub(crate) fn consists_of(text: &str, punctuation: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_is_split_only_before_a_scheme() {
        let urls = split_urls(" ,redis://:a,,b@h, ,\nredis+unix:///s,");
        assert_eq!(urls, ["redis://:a,,b@h", "redis+unix:///s"]);
        for whole in
            ["host=a,b password=c,d://e,", "user = u dbname = a,", "jdbc:postgresql://a,b/c"]
        {
            assert_eq!(split_urls(whole), [whole]);
            assert!(is_postgres(whole));
        }
        assert!(!["redis://a?host=b", "password=a", "a:1,b host=c"].into_iter().any(is_postgres));
        assert!(split_urls(" , ").is_empty());
    }

    #[test]
    fn redacted_url_keeps_only_the_scheme_and_address() {
        for (url, expected) in [
            ("redis://user:secret@host:6379/3?a=b", "redis://host:6379"),
            ("redis://host?password=secret", "redis://host"),
            ("redis://host?password=se@cret", "redis://..."),
            ("redis://user:1234/5", "redis://user"),
            ("redis://:secret", "redis://..."),
            ("host.example:6380,password=secret", "..."),
            ("10.0.0.1:6379", "10.0.0.1:6379"),
            ("secret", "..."),
            ("host=a password=se@cr.et:1", "..."),
            ("host=a password=se://cret", "..."),
            ("jdbc:postgresql://host/db?password=secret", "jdbc:postgresql://host"),
        ] {
            assert_eq!(redacted(url), expected);
        }
    }
}
