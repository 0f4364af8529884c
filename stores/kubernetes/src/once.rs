//! Sends each request once.
//!
//! By default, kube resends a request up to 15 times after a 429, 503 or 504. That multiplies the load
//! on a struggling server, and hides the response until the call times out. If the first write had
//! applied, the second would also report a conflict.

use std::future::ready;

use http::{Request, Response};
use kube::{Client, client::Body};
use tower::service_fn;

/// Returns a client that sends its requests through `client`, whose retry layer cannot resend them.
pub(crate) fn without_retries(client: &Client) -> Client {
    let client = client.clone();
    let send = move |request: Request<Body>| {
        let client = client.clone();
        async move {
            let (parts, body) = request.into_parts();
            client.send(Request::from_parts(parts, single_use(body).await?)).await
        }
    };
    Client::new(service_fn(send), "")
}

/// Returns a streaming body. kube only creates those for responses, hence the echo service.
async fn single_use(body: Body) -> kube::Result<Body> {
    let echo = |request: Request<Body>| ready(Ok::<_, !>(Response::new(request.into_body())));
    Client::new(service_fn(echo), "").send(Request::new(body)).await.map(Response::into_body)
}
