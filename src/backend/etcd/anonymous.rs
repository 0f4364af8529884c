//! Lets a client with credentials use a cluster on which authentication is not enabled yet.
//!
//! etcd-client fails to connect if its login is refused, and credentials cannot be removed from its options. The channel
//! therefore adapts the exchange:
//!
//! 1. [`accept_login`] turns the refusal into a login with an empty token.
//! 2. [`strip_empty_token`] sends that login's requests without a token.
//! 3. Once authentication is enabled, [`expire_login`] reports their denial as a stale token, so the client logs in again.

use std::future::ready;

use futures::{StreamExt, stream};
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use tonic::{
    Code, Status,
    body::Body,
    codegen::{
        Bytes,
        http::{HeaderMap, HeaderValue, Request, Response},
    },
};

pub(super) const LOGIN_PATH: &str = "/etcdserverpb.Auth/Authenticate";
const TOKEN_HEADER: &str = "token";
/// A gRPC message in which every field has its default value.
const EMPTY_MESSAGE: &[u8] = &[0; 5];

/// Moves the status of a response without a message into its headers.
///
/// Over TLS, etcd sends the headers first and the status of an error in the trailers.
pub(super) async fn hoist_status(response: Response<Body>) -> Response<Body> {
    let (mut head, mut body) = response.into_parts();
    let first = body.frame().await;
    if let Some(trailers) = first.as_ref().and_then(|frame| frame.as_ref().ok()?.trailers_ref()) {
        head.headers.extend(trailers.clone());
        return Response::from_parts(head, Body::empty());
    }
    let frames = stream::iter(first).chain(BodyStream::new(body));
    Response::from_parts(head, Body::new(StreamBody::new(frames)))
}

fn fails_with(response: &Response<Body>, messages: &[&str]) -> bool {
    Status::from_header_map(response.headers())
        .is_some_and(|status| messages.iter().any(|text| status.message().contains(text)))
}

pub(super) fn accept_login(response: Response<Body>) -> Response<Body> {
    if !fails_with(&response, &["authentication is not enabled"]) {
        return response;
    }
    tracing::warn!("etcd authentication is not enabled; the credentials will be used once it is");
    let mut trailers = HeaderMap::new();
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from(i32::from(Code::Ok)));
    let message = Full::new(Bytes::from_static(EMPTY_MESSAGE));
    Response::new(Body::new(message.with_trailers(ready(Some(Ok(trailers))))))
}

/// Returns whether the request had an empty token.
pub(super) fn strip_empty_token(request: &mut Request<Body>) -> bool {
    let is_empty = request.headers().get(TOKEN_HEADER).is_some_and(HeaderValue::is_empty);
    if is_empty {
        request.headers_mut().remove(TOKEN_HEADER);
    }
    is_empty
}

pub(super) fn expire_login(response: Response<Body>) -> Response<Body> {
    // Without a token, etcd takes the user name from a client certificate, if there is one.
    if fails_with(&response, &["user name is empty", "permission denied"]) {
        return Status::unauthenticated("invalid auth token: authentication was enabled")
            .into_http();
    }
    response
}
