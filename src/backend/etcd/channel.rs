//! The gRPC channel to a member, which makes the first keep-alive reply of a stream readable.
//!
//! `LeaseClient::keep_alive` consumes the first reply and discards its TTL and Raft term. A second request on the stream
//! would cost a round trip, and etcd's gRPC proxy delays its reply by a third of the TTL. The channel therefore delivers
//! each keep-alive reply twice, and every stream carries only one request.
//!
//! The channel also handles a cluster without authentication ([`anonymous`]).

use std::{mem, sync::Arc};

use etcd_client::{BalancedChannelBuilder, Channel};
use http_body_util::BodyExt;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tonic::{
    body::Body,
    codegen::http::Request,
    transport::{self, Endpoint, Uri, channel::Change},
};
use tower::{BoxError, ServiceExt, service_fn, util::BoxCloneSyncService};

use super::anonymous;
use crate::runtime::Mutex;

const KEEP_ALIVE_PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

#[derive(Clone, Default)]
pub(super) struct ChannelBuilder {
    /// Replaces the TLS settings of the endpoint.
    #[cfg(feature = "rustls")]
    pub(super) tls: Option<crate::types::tls::files::LiveConfig>,
}

/// The member's connection, which is replaced whenever the client adds its endpoint again.
struct Connection {
    builder: ChannelBuilder,
    changes: Receiver<Change<Uri, Endpoint>>,
    channel: Option<transport::Channel>,
}

impl Connection {
    fn current(&mut self) -> Option<transport::Channel> {
        while let Ok(change) = self.changes.try_recv() {
            if let Change::Insert(_, endpoint) = change {
                self.channel = Some(self.builder.connect_lazy(endpoint));
            }
        }
        self.channel.clone()
    }
}

impl ChannelBuilder {
    #[allow(clippy::unused_self, clippy::needless_pass_by_value, reason = "needed for TLS")]
    fn connect_lazy(&self, endpoint: Endpoint) -> transport::Channel {
        #[cfg(feature = "rustls")]
        if let Some(config) = &self.tls {
            return super::tls::channel(endpoint, config.clone());
        }
        endpoint.connect_lazy()
    }
}

impl BalancedChannelBuilder for ChannelBuilder {
    type Error = transport::Error;

    fn balanced_channel(
        self,
        buffer_size: usize,
    ) -> Result<(Channel, Sender<Change<Uri, Endpoint>>), Self::Error> {
        let (endpoints, changes) = mpsc::channel(buffer_size);
        let connection = Arc::new(Mutex::new(Connection { builder: self, changes, channel: None }));
        let service = service_fn(move |mut request: Request<Body>| {
            let is_keep_alive = request.uri().path() == KEEP_ALIVE_PATH;
            let is_login = request.uri().path() == anonymous::LOGIN_PATH;
            let is_anonymous = anonymous::strip_empty_token(&mut request);

            let channel = connection.lock().current();
            async move {
                let mut response = channel.ok_or("no endpoint")?.oneshot(request).await?;
                if is_login {
                    response = anonymous::accept_login(anonymous::hoist_status(response).await);
                } else if is_anonymous {
                    response = anonymous::expire_login(anonymous::hoist_status(response).await);
                }
                Ok::<_, BoxError>(if is_keep_alive { response.map(repeat_reply) } else { response })
            }
        });
        Ok((Channel::Custom(BoxCloneSyncService::new(service)), endpoints))
    }
}

fn repeat_reply(body: Body) -> Body {
    let mut received = Vec::new();
    Body::new(body.map_frame(move |frame| {
        frame.map_data(|chunk| tonic::codegen::Bytes::from(repeat(&mut received, &chunk)))
    }))
}

/// Appends `chunk` to `received`. Returns two copies of the message once it is complete, and nothing before that.
fn repeat(received: &mut Vec<u8>, chunk: &[u8]) -> Vec<u8> {
    received.extend_from_slice(chunk);
    // A gRPC message starts with a compression flag and its length.
    let is_complete = received.split_first_chunk::<5>().is_some_and(|([_, length @ ..], rest)| {
        u32::try_from(rest.len()).is_ok_and(|count| count >= u32::from_be_bytes(*length))
    });
    if is_complete { mem::take(received).repeat(2) } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    #[test]
    fn reply_is_repeated_however_it_is_split_into_frames() {
        let message = [0, 0, 0, 0, 2, 24, 10];
        for size in 1..=message.len() {
            let mut received = Vec::new();
            let output = message.chunks(size).flat_map(|chunk| super::repeat(&mut received, chunk));
            assert_eq!(output.collect::<Vec<_>>(), message.repeat(2));
        }
    }
}
