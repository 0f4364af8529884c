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
use tokio::sync::mpsc::Sender;
use tonic::{
    body::Body,
    codegen::http::Request,
    transport::{self, Endpoint, Uri, channel::Change},
};
use tower::{BoxError, ServiceExt, service_fn, util::BoxCloneSyncService};

use super::anonymous;

const KEEP_ALIVE_PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

#[derive(Clone, Default)]
pub(super) struct ChannelBuilder {
    /// Replaces the TLS settings of the endpoint.
    #[cfg(feature = "rustls")]
    pub(super) tls: Option<crate::types::tls::files::LiveConfig>,
}

/// Returns the member's channel, which is replaced whenever the client adds its endpoint again.
type CurrentChannel = Arc<dyn Fn() -> Option<transport::Channel> + Send + Sync>;

impl ChannelBuilder {
    #[allow(clippy::unused_self, reason = "needed for TLS")]
    fn build(self, buffer_size: usize) -> (CurrentChannel, Sender<Change<Uri, Endpoint>>) {
        #[cfg(feature = "rustls")]
        if let Some(config) = self.tls {
            let (current, endpoints) = super::tls::channel(config, buffer_size);
            return (Arc::new(current), endpoints);
        }
        let (channel, endpoints) = transport::Channel::balance_channel(buffer_size);
        (Arc::new(move || Some(channel.clone())), endpoints)
    }
}

impl BalancedChannelBuilder for ChannelBuilder {
    type Error = transport::Error;

    fn balanced_channel(
        self,
        buffer_size: usize,
    ) -> Result<(Channel, Sender<Change<Uri, Endpoint>>), Self::Error> {
        let (current, endpoints) = self.build(buffer_size);
        let service = service_fn(move |mut request: Request<Body>| {
            let is_keep_alive = request.uri().path() == KEEP_ALIVE_PATH;
            let is_login = request.uri().path() == anonymous::LOGIN_PATH;
            let is_anonymous = anonymous::strip_empty_token(&mut request);

            let channel = current();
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
