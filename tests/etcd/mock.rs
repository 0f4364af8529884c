//! A gRPC proxy in front of a real member, which answers chosen methods itself.

use std::{
    collections::BTreeMap,
    future::ready,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture};
use http_body_util::{BodyExt, Full};
use tokio::{net::TcpListener, time::sleep};
use tokio_util::task::AbortOnDropHandle;
use tonic::{
    Status,
    body::Body,
    codegen::{
        Bytes,
        http::{HeaderMap, Request, Response},
    },
    transport::{self, Channel, Server, server::TcpIncoming},
};
use tower::{ServiceExt, service_fn};

use super::Etcds;

type Reply = BoxFuture<'static, Result<Response<Body>, transport::Error>>;
type Handler = Box<dyn Fn(Request<Body>, Channel) -> Reply + Send>;

pub(super) struct Mock {
    port: u16,
    handlers: Arc<Mutex<BTreeMap<&'static str, Handler>>>,
    calls: Arc<Mutex<BTreeMap<String, u32>>>,
    _server: AbortOnDropHandle<Result<(), transport::Error>>,
}

impl Mock {
    /// Starts forwarding to the first member.
    pub(super) async fn start(etcds: &Etcds) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let handlers = Arc::new(Mutex::new(BTreeMap::<&str, Handler>::new()));
        let (shared, member) = (Arc::clone(&handlers), channel(etcds));
        let calls = Arc::new(Mutex::new(BTreeMap::new()));
        let counts = Arc::clone(&calls);
        let service = service_fn(move |request: Request<Body>| {
            let method = request.uri().path().rsplit('/').next().unwrap().to_owned();
            *counts.lock().unwrap().entry(method.clone()).or_default() += 1;
            match shared.lock().unwrap().get(&*method) {
                Some(handler) => handler(request, member.clone()),
                None => member.clone().oneshot(request).boxed(),
            }
        });
        let server = Server::builder().serve_with_incoming(service, TcpIncoming::from(listener));
        Self { port, handlers, calls, _server: AbortOnDropHandle::new(tokio::spawn(server)) }
    }

    pub(super) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// The number of calls to `method` so far.
    pub(super) fn calls(&self, method: &str) -> u32 {
        self.calls.lock().unwrap().get(method).copied().unwrap_or(0)
    }

    /// Forwards `method` at once, and delays its replies.
    pub(super) fn delay(&self, method: &'static str, delay: Duration) {
        self.handle(method, move |request, member| {
            Box::pin(async move {
                let reply = member.oneshot(request).await;
                sleep(delay).await;
                reply
            })
        });
    }

    /// Forwards `method` to the member again.
    pub(super) fn pass(&self, method: &str) {
        self.handlers.lock().unwrap().remove(method);
    }

    /// Fails `method` with a gRPC status.
    pub(super) fn refuse(&self, method: &'static str, code: i32, message: &'static str) {
        self.handle(method, move |_, _| {
            ready(Ok(Status::new(code.into(), message).into_http())).boxed()
        });
    }

    /// Forwards `method` to another cluster.
    pub(super) fn divert(&self, method: &'static str, etcds: &Etcds) {
        let other = channel(etcds);
        self.handle(method, move |request, _| other.clone().oneshot(request).boxed());
    }

    /// Forwards all methods of a lock to another cluster.
    pub(super) fn divert_all(&self, etcds: &Etcds) {
        for method in ["Range", "Txn", "DeleteRange", "LeaseGrant", "LeaseKeepAlive", "LeaseRevoke"]
        {
            self.divert(method, etcds);
        }
    }

    /// Confirms keep-alives without forwarding them.
    pub(super) fn fake_keep_alives(&self, raft_term: u8, ttl: u8) {
        assert!(raft_term < 128 && ttl < 128, "each value is encoded in one byte");
        self.handle("LeaseKeepAlive", move |_, _| {
            ready(Ok(response(&[0x0a, 2, 0x20, raft_term, TTL_FIELD, ttl]))).boxed()
        });
    }

    /// Reports every transaction as successful, in a reply without a header.
    pub(super) fn fake_transactions(&self) {
        self.handle("Txn", |_, _| ready(Ok(response(&[0x10, 1]))).boxed());
    }

    /// Forwards grants, and replaces the TTL in their replies.
    pub(super) fn shorten_grants(&self, ttl: u8) {
        self.handle("LeaseGrant", move |request, member| {
            Box::pin(async move {
                member.oneshot(request).await?.into_body().collect().await.unwrap();
                Ok(response(&[TTL_FIELD, ttl]))
            })
        });
    }

    fn handle(
        &self,
        method: &'static str,
        handler: impl Fn(Request<Body>, Channel) -> Reply + Send + 'static,
    ) {
        self.handlers.lock().unwrap().insert(method, Box::new(handler));
    }
}

/// The protobuf tag of the TTL in the replies to grants and keep-alives.
const TTL_FIELD: u8 = 0x18;

fn channel(etcds: &Etcds) -> Channel {
    Channel::from_shared(etcds.urls().remove(0)).unwrap().connect_lazy()
}

/// A successful response with one protobuf message.
fn response(message: &[u8]) -> Response<Body> {
    let frame = [&[0, 0, 0, 0, u8::try_from(message.len()).unwrap()], message].concat();
    let mut trailers = HeaderMap::new();
    Status::ok("").add_header(&mut trailers).unwrap();
    let body = Full::new(Bytes::from(frame)).with_trailers(ready(Some(Ok(trailers))));
    Response::builder().header("content-type", "application/grpc").body(Body::new(body)).unwrap()
}
