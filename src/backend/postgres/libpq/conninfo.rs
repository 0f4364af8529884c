//! Splits a connection string, either a URL or libpq's `keyword=value` form, into parameters.
//!
//! Errors never quote text that could belong to a password.

use percent_encoding::percent_decode_str;

use crate::types::urls::{
    has_question_mark_in_password, is_keyword_string, is_postgres, split_scheme,
};

pub(super) const ESCAPE: &str = "percent-encode special characters in the password";
const QUOTE: &str = "put values that are empty or contain spaces in single quotes";

pub(super) struct Parameter {
    pub(crate) key: String,
    /// A password need not be UTF-8.
    pub(crate) value: Vec<u8>,
    /// Set if the key may be part of a password that was not escaped. Errors then give this advice instead.
    pub(crate) advice: Option<&'static str>,
}

impl Parameter {
    pub(crate) fn new(key: &str, value: impl Into<Vec<u8>>) -> Self {
        Self { key: key.to_owned(), value: value.into(), advice: None }
    }

    fn is_secret(&self) -> bool {
        self.key.to_ascii_lowercase().contains("password")
    }

    /// Whether a value that is not treated as a secret seems to contain one.
    ///
    /// The server quotes user and database names in its errors, and hosts appear in node names.
    fn hides_password(&self) -> bool {
        if self.is_secret() {
            return false;
        }

        let value = String::from_utf8_lossy(&self.value).to_ascii_lowercase();
        // `options` can set a custom variable such as `app.password`.
        let value = if self.key == "options" { value.replace(".p", ".") } else { value };
        let value: String = value.split_whitespace().collect();

        let has_password = ["password=", "passwd=", "pwd="].iter().any(|key| value.contains(key));
        let has_url = value.contains("://") && self.key != "application_name";
        has_password || has_url
    }
}

/// Returns the parameters in order. A later one overrides an earlier one.
pub(crate) fn split(text: &str) -> Result<Vec<Parameter>, String> {
    let parameters = match split_scheme(text) {
        Some((scheme, rest)) if is_postgres(text) => split_url(scheme, rest)?,
        None if is_keyword_string(text) => split_keywords(text)?,
        Some(_) | None => return Err("the scheme must be postgres or postgresql".to_owned()),
    };

    if parameters.iter().any(Parameter::hides_password) {
        return Err(format!(
            "a value contains another parameter or URL; check the separators, and {QUOTE}"
        ));
    }
    Ok(parameters)
}

/// Splits `user:password@host:port,host:port/database?query`, in which every part is optional.
fn split_url(scheme: &str, rest: &str) -> Result<Vec<Parameter>, String> {
    // Escape any `?` in the password, so that it does not start the query.
    let rest = escape_question_marks(rest);
    let (rest, query) = rest.split_once('?').unwrap_or((&rest, ""));
    let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
    // An unescaped `/` in a password would put the rest of that password into the database name.
    if database.contains('@') {
        return Err(format!("the database name contains '@'; {ESCAPE}"));
    }
    let (login, addresses) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));

    let mut parameters = Vec::from(address_parameters(addresses.split(',')));
    for (key, value) in [("user", user), ("password", password), ("dbname", database)] {
        parameters.push(Parameter::new(key, decode(value)));
    }
    parameters.extend(split_query(scheme, query));

    // JDBC verifies the server after `ssl=true`, unless another parameter turns that off.
    // Values are matched by suffix, because `sslfactory` is a class name that includes its package.
    let has = |key: &str, suffix: &str| {
        parameters.iter().any(|it| it.key == key && it.value.ends_with(suffix.as_bytes()))
    };
    // JDBC's scheme is `jdbc:postgresql`.
    let is_jdbc = scheme.contains(':');
    if is_jdbc && has("ssl", "true") && !has("sslfactory", "NonValidatingFactory") {
        // Inserted first, so that an explicit `sslmode` overrides it.
        parameters.insert(0, Parameter::new("sslmode", "verify-full"));
    }
    Ok(parameters)
}

/// Splits `key=value&key=value`.
///
/// If a password contains an unescaped `?` or `&`, the rest of it is parsed as keys. Each parameter
/// that could be such a fragment has its `advice` set, so that an error shows a hint about escaping
/// instead of the key.
fn split_query(scheme: &str, query: &str) -> Vec<Parameter> {
    let mut parameters = Vec::new();
    // The `host` key may repeat, so its values are collected and combined at the end.
    let mut hosts = Vec::new();
    // An `@` suggests that the query began at a `?` inside the password.
    let mut advice = query.contains('@').then_some(ESCAPE);
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        let key = percent_decode_str(key).decode_utf8_lossy();
        let parameter = Parameter { advice, ..Parameter::new(&key, decode(value)) };
        // Any later key may be the rest of this password.
        if parameter.is_secret() {
            advice = Some(ESCAPE);
        }
        if key == "host" {
            hosts.push(String::from_utf8_lossy(&parameter.value).into_owned());
        }
        parameters.push(parameter);
    }

    append_combined_hosts(&mut parameters, scheme, &hosts);
    parameters
}

/// Appends the values of a query's `host` keys as one list. It overrides the separate keys, because
/// only the last value of a parameter counts.
///
/// `SQLAlchemy`, whose scheme is `postgresql+driver`, lists hosts as `host=a:5432&host=b:5433`. Hosts
/// with ports are combined for any scheme, and hosts without ports only for that scheme.
fn append_combined_hosts(parameters: &mut Vec<Parameter>, scheme: &str, hosts: &[String]) {
    // The colons in a socket path or an IPv6 address do not introduce a port.
    let has_ports = hosts.iter().any(|host| !host.contains('/') && host.matches(':').count() == 1);
    let is_sqlalchemy = scheme.contains('+');
    if has_ports {
        parameters.extend(address_parameters(hosts.iter().flat_map(|list| list.split(','))));
    } else if hosts.len() > 1 && is_sqlalchemy {
        parameters.push(Parameter::new("host", hosts.join(",")));
    }
}

/// libpq accepts `?` in a password. Text that also reads as `host:port?name=a@b` remains a query.
fn escape_question_marks(rest: &str) -> String {
    match rest.split_once('@') {
        Some((login, tail)) if has_question_mark_in_password(login) => {
            format!("{}@{tail}", login.replace('?', "%3F"))
        }
        Some(_) | None => rest.to_owned(),
    }
}

/// Returns the host without brackets, and the port, which may be empty.
fn split_address(address: &str) -> (&str, &str) {
    let (host, port) = match address.rsplit_once(':') {
        Some(parts) if !address.ends_with(']') => parts,
        Some(_) | None => (address, ""),
    };
    (host.trim().trim_matches(['[', ']']), port)
}

fn address_parameters<'a>(addresses: impl Iterator<Item = &'a str>) -> [Parameter; 2] {
    let (hosts, ports): (Vec<_>, Vec<_>) = addresses.map(split_address).unzip();
    [Parameter::new("host", decode(&hosts.join(","))), Parameter::new("port", ports.join(","))]
}

fn decode(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

fn split_keywords(text: &str) -> Result<Vec<Parameter>, String> {
    let mut parameters = Vec::new();
    let mut advice = None;
    let mut rest = text.trim_ascii_start();
    while !rest.is_empty() {
        let (key, tail) = rest
            .split_once('=')
            .filter(|(key, _)| key.split_ascii_whitespace().count() == 1)
            .ok_or_else(|| format!("expected keyword=value; {QUOTE}"))?;
        let (value, tail) = take_value(tail.trim_ascii_start())?;

        let parameter = Parameter { advice, ..Parameter::new(key.trim_ascii_end(), value) };
        // Any later key may be the rest of this password.
        if parameter.is_secret() {
            advice = Some(QUOTE);
        }
        parameters.push(parameter);
        rest = tail.trim_ascii_start();
    }
    Ok(parameters)
}

/// Returns the value at the start of `text`, without quotes and backslashes, and the text after it.
fn take_value(text: &str) -> Result<(String, &str), &'static str> {
    let quoted = text.strip_prefix('\'');
    let mut chars = quoted.unwrap_or(text).chars();
    let mut value = String::new();
    loop {
        match chars.next() {
            Some('\\') => value.extend(chars.next()),
            Some('\'') if quoted.is_some() => break,
            Some(c) if quoted.is_some() || !c.is_ascii_whitespace() => value.push(c),
            None if quoted.is_some() => return Err("a quoted value has no closing quote"),
            Some(_) | None => break,
        }
    }
    Ok((value, chars.as_str()))
}
