//! Sends requests for the Leases of one namespace, and classifies the responses.

use std::{error::Error, iter::successors, time::Duration};

use http::{Method, Request, Response, header, response::Parts};
use k8s_openapi::{
    jiff::{Timestamp, fmt::rfc2822::DateTimeParser},
    serde::de::DeserializeOwned,
};
use kube::{
    Client,
    client::{AuthError, Body},
};
use quorumlock::store::{Result, StoreError};
use serde_json::Value;

use crate::{drain::Drain, names::check_name, once::without_retries};

/// How many characters of a response that is not a Kubernetes status an error quotes.
const MAX_QUOTE: usize = 300;

#[derive(Clone, Copy)]
pub(crate) enum Verb<'a> {
    Get,
    List,
    Watch,
    Create(&'a Value),
    /// A merge patch. A `PUT` would recreate a deleted Lease.
    Patch(&'a Value),
    Delete(&'a Value),
}

pub(crate) struct Reply<T> {
    pub(crate) body: T,
    /// The API server's clock, rounded down to a second.
    pub(crate) date: Option<Timestamp>,
}

#[derive(Clone)]
pub(crate) struct Api {
    pub(crate) client: Client,
    pub(crate) namespace: String,
    pub(crate) drain: Drain,
}

impl Api {
    /// Returns the path of a Lease, or of the collection.
    pub(crate) fn path(&self, name: Option<&str>, query: &str) -> Result<String> {
        check_name("namespace", &self.namespace)?;
        let mut path = format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", self.namespace);
        if let Some(name) = name {
            check_name("Lease", name)?;
            path.extend(["/", name]);
        }
        Ok(format!("{path}?{query}"))
    }

    /// Returns `None` if the Lease is absent, already exists or has another version.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        verb: Verb<'_>,
        name: Option<&str>,
        query: &str,
    ) -> Result<Option<Reply<T>>> {
        let Some(response) = self.open(verb, name, query).await? else { return Ok(None) };
        let date = response.headers().get(header::DATE);
        let date = date.and_then(|date| DateTimeParser::new().parse_timestamp(date).ok());
        let bytes = response.into_body().collect_bytes().await.map_err(|error| failed(&error))?;
        let body = serde_json::from_slice(&bytes).map_err(|error| failed(&error))?;
        Ok(Some(Reply { body, date }))
    }

    /// Like [`call`](Self::call), but does not read the body of a successful response.
    pub(crate) async fn open(
        &self,
        verb: Verb<'_>,
        name: Option<&str>,
        query: &str,
    ) -> Result<Option<Response<Body>>> {
        let path = self.path(name, query)?;
        let mut response = self.send(verb, &path).await?;
        // A starting API server denies requests until it has loaded the RBAC rules. A denial is
        // therefore only final if the server was ready before the request.
        let was_ready = response.status() == 403
            && self.send(Verb::Get, "/readyz").await?.status().is_success();
        if was_ready {
            response = self.send(verb, &path).await?;
        }
        if response.status().is_success() {
            return Ok(Some(response));
        }
        let (head, body) = response.into_parts();
        let body = body.collect_bytes().await.unwrap_or_default();
        self.error(verb, &head, &body, was_ready).map_or(Ok(None), Err)
    }

    /// Returns the API server's version, such as `v1.34.3`.
    pub(crate) async fn version(&self) -> Result<String> {
        let info = without_retries(&self.client).apiserver_version().await.map_err(|error| {
            StoreError::unavailable(format!("cannot read /version: {}", failed(&error)))
        })?;
        Ok(info.git_version)
    }

    async fn send(&self, verb: Verb<'_>, path: &str) -> Result<Response<Body>> {
        let (method, content_type, body) = match verb {
            Verb::Get | Verb::List | Verb::Watch => (Method::GET, "application/json", None),
            Verb::Create(body) => (Method::POST, "application/json", Some(body)),
            Verb::Patch(body) => (Method::PATCH, "application/merge-patch+json", Some(body)),
            Verb::Delete(body) => (Method::DELETE, "application/json", Some(body)),
        };
        let body = body.map_or_else(Body::empty, |body| body.to_string().into_bytes().into());
        let request = Request::builder().method(method).uri(path);
        let request = request.header(header::CONTENT_TYPE, content_type).body(body);
        let request = request.map_err(|error| failed(&error))?;
        let client = without_retries(&self.client);
        let response = self.drain.around(&self.client, client.send(request)).await;
        response.map_err(|error| failed(&error))
    }

    /// Returns `None` only for a status about the Lease itself. Proxies and quotas use the same codes.
    fn error(&self, verb: Verb, head: &Parts, body: &[u8], was_ready: bool) -> Option<StoreError> {
        let status: Value = serde_json::from_slice(body).unwrap_or_default();
        let text = |pointer| status.pointer(pointer).and_then(Value::as_str);
        let (namespace, verb, code) = (&self.namespace, verb.name(), head.status);
        let message = text("/message").map_or_else(|| quote(body), str::to_owned);
        let cause =
            format!("cannot {verb} Leases in namespace {namespace:?}: HTTP {code}: {message}");
        Some(match (code.as_u16(), text("/details/kind")) {
            (404 | 409, Some("leases" | "Lease")) => return None,
            (404, Some("namespaces")) => StoreError::rejected(cause + "; create the namespace"),
            (401, _) => StoreError::unavailable(cause + "; check the client's credentials"),
            (403, _) if message.contains("exceeded quota") => StoreError::unwritable(cause),
            // A new quota denies requests until its controller has counted the Leases.
            (403, _) if message.contains("status unknown for quota") => {
                StoreError::unwritable(cause)
            }
            (403, _) => {
                let fix = format!(
                    "; check that the namespace exists, and that a Role grants {verb:?} on \
                     leases.coordination.k8s.io in it"
                );
                let cause = if message.contains(" cannot ") { cause + &fix } else { cause };
                if was_ready { StoreError::rejected(cause) } else { StoreError::unavailable(cause) }
            }
            (400 | 413 | 422, _) => StoreError::rejected(cause),
            (429, _) => StoreError::throttled(cause, retry_after(head).unwrap_or_default()),
            _ => StoreError::unavailable(cause),
        })
    }
}

impl Verb<'_> {
    /// The verb as RBAC names it.
    fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::List => "list",
            Self::Watch => "watch",
            Self::Create(_) => "create",
            Self::Patch(_) => "patch",
            Self::Delete(_) => "delete",
        }
    }
}

/// Proxies, and the API server when it throttles or panics, respond with plain text.
fn quote(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body).split_whitespace().collect::<Vec<_>>().join(" ");
    if text.is_empty() {
        return "the response is empty".to_owned();
    }
    text.chars().take(MAX_QUOTE).collect()
}

fn retry_after(head: &Parts) -> Option<Duration> {
    head.headers.get(header::RETRY_AFTER)?.to_str().ok()?.parse().ok().map(Duration::from_secs)
}

fn failed(error: &(dyn Error + 'static)) -> StoreError {
    let causes = || successors(Some(error), |&error| error.source());
    // An authentication error can quote the environment and output of a credential plugin.
    if causes().any(<dyn Error>::is::<AuthError>) {
        return StoreError::unavailable(
            "cannot load the Kubernetes credentials: check the kubeconfig",
        );
    }
    let cause = causes().last().unwrap_or(error);
    StoreError::unavailable(format!("the request to the API server failed: {cause}"))
}
