//! Splits a connection string, either a URL or libpq's `keyword=value` form, into parameters.
//!
//! Errors never quote text that could belong to a password.

use percent_encoding::percent_decode_str;

use crate::types::urls::{is_keyword_string, is_postgres, split_scheme};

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
}

/// Returns the parameters in order. A later one overrides an earlier one.
pub(crate) fn split(text: &str) -> Result<Vec<Parameter>, String> {
    let parameters = match split_scheme(text) {
        Some((scheme, rest)) if is_postgres(text) => split_url(scheme, rest)?,
        None if is_keyword_string(text) => split_keywords(text)?,
        Some(_) | None => return Err("the scheme must be postgres or postgresql".to_owned()),
    };
    // The server quotes user and database names in its errors, and hosts appear in node names.
    let hides_password = |parameter: &Parameter| {
        let value = String::from_utf8_lossy(&parameter.value).to_ascii_lowercase();
        // `options` can set a custom variable such as `app.password`.
        let value = if parameter.key == "options" { value.replace(".p", ".") } else { value };
        let value: String = value.split_whitespace().collect();
        let has_password = ["password=", "passwd=", "pwd="].iter().any(|key| value.contains(key));
        let has_url = value.contains("://") && parameter.key != "application_name";
        !parameter.is_secret() && (has_password || has_url)
    };
    if parameters.iter().any(hides_password) {
        return Err(format!(
            "a value contains another parameter or URL; check the separators, and {QUOTE}"
        ));
    }
    Ok(parameters)
}

fn split_url(scheme: &str, rest: &str) -> Result<Vec<Parameter>, String> {
    let rest = escape_question_marks(rest);
    let (rest, query) = rest.split_once('?').unwrap_or((&rest, ""));
    let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
    if database.contains('@') {
        return Err(format!("the database name contains '@'; {ESCAPE}"));
    }
    let (login, addresses) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let mut parameters = Vec::from(address_parameters(addresses.split(',')));
    for (key, value) in [("user", user), ("password", password), ("dbname", database)] {
        parameters.push(Parameter::new(key, decode(value)));
    }
    let mut advice = query.contains('@').then_some(ESCAPE);
    let mut hosts = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        let key = percent_decode_str(key).decode_utf8_lossy();
        let parameter = Parameter { advice, ..Parameter::new(&key, decode(value)) };
        advice = advice.or(parameter.is_secret().then_some(ESCAPE));
        if key == "host" {
            hosts.push(String::from_utf8_lossy(&parameter.value).into_owned());
        }
        parameters.push(parameter);
    }
    // SQLAlchemy lists hosts as `host=a:5432&host=b:5433`.
    if hosts.iter().any(|host| !host.contains('/') && host.matches(':').count() == 1) {
        parameters.extend(address_parameters(hosts.iter().flat_map(|list| list.split(','))));
    } else if hosts.len() > 1 && scheme.contains('+') {
        parameters.push(Parameter::new("host", hosts.join(",")));
    }
    // JDBC verifies the server after `ssl=true`, unless another parameter turns that off.
    let has = |key: &str, value: &str| {
        parameters.iter().any(|it| it.key == key && it.value.ends_with(value.as_bytes()))
    };
    if scheme.contains(':') && has("ssl", "true") && !has("sslfactory", "NonValidatingFactory") {
        parameters.insert(0, Parameter::new("sslmode", "verify-full"));
    }
    Ok(parameters)
}

/// libpq accepts `?` in a password. Text that also reads as `host:port?name=a@b` remains a query.
fn escape_question_marks(rest: &str) -> String {
    let escaped = || {
        let (login, tail) = rest.split_once('@').filter(|(login, _)| !login.contains('/'))?;
        let (before, after) = login.split_once('?')?;
        let port = before.rsplit_once(':')?.1.split(',').next()?;
        let is_address = port.ends_with(']') || port.bytes().all(|byte| byte.is_ascii_digit());
        (!is_address || !after.contains('='))
            .then(|| format!("{}@{tail}", login.replace('?', "%3F")))
    };
    escaped().unwrap_or_else(|| rest.to_owned())
}

fn address_parameters<'a>(addresses: impl Iterator<Item = &'a str>) -> [Parameter; 2] {
    let split = |address: &'a str| {
        let (host, port) =
            address.rsplit_once(':').filter(|_| !address.ends_with(']')).unwrap_or((address, ""));
        (host.trim().trim_matches(['[', ']']), port)
    };
    let (hosts, ports): (Vec<_>, Vec<_>) = addresses.map(split).unzip();
    [Parameter::new("host", decode(&hosts.join(","))), Parameter::new("port", ports.join(","))]
}

fn decode(text: &str) -> Vec<u8> {
    percent_decode_str(text).collect()
}

fn split_keywords(text: &str) -> Result<Vec<Parameter>, String> {
    let (mut parameters, mut advice) = (Vec::new(), None);
    let mut rest = text.trim_ascii_start();
    while !rest.is_empty() {
        let (key, tail) = rest
            .split_once('=')
            .filter(|(key, _)| key.split_ascii_whitespace().count() == 1)
            .ok_or_else(|| format!("expected keyword=value; {QUOTE}"))?;
        let (value, tail) = take_value(tail.trim_ascii_start())?;
        let parameter = Parameter { advice, ..Parameter::new(key.trim_ascii_end(), value) };
        advice = advice.or(parameter.is_secret().then_some(QUOTE));
        parameters.push(parameter);
        rest = tail.trim_ascii_start();
    }
    Ok(parameters)
}

/// Returns the value at the start of `text`, without quotes and backslashes, and the text after it.
fn take_value(text: &str) -> Result<(String, &str), &'static str> {
    let quoted = text.strip_prefix('\'');
    let (mut chars, mut value) = (quoted.unwrap_or(text).chars(), String::new());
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
