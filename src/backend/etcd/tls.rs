//! Connects to a member with the builder's TLS options.
//!
//! tonic would reconnect with the certificates that it first got, so the handshake is done here.

use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use rustls_pki_types::ServerName;
use tokio::{
    net::TcpStream,
    sync::mpsc::{self, Receiver, Sender},
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::{Channel, Endpoint, Uri, channel::Change};
use tower::{BoxError, ServiceExt, service_fn};

use crate::{
    runtime::Mutex,
    types::{
        ConfigError, ConnectError, OptionsError,
        tls::{TlsOptions, files::LiveConfig},
    },
};

const HTTP_2: &[u8] = b"h2";

pub(crate) fn load(options: TlsOptions) -> Result<LiveConfig, ConnectError> {
    if options.skips_verification {
        let name = "danger_skip_verification";
        return Err(OptionsError::Unsupported { name, backend: "etcd" }.into());
    }
    let config = options.start(|config| config.alpn_protocols = vec![HTTP_2.to_vec()]);
    Ok(config.map_err(|reason| ConfigError::Tls { reason })?)
}

/// Returns a channel that follows the endpoints that are sent to it.
pub(super) fn channel(
    config: LiveConfig,
    buffer_size: usize,
) -> (impl Fn() -> Option<Channel>, Sender<Change<Uri, Endpoint>>) {
    let (endpoints, changes) = mpsc::channel(buffer_size);
    let member = Mutex::new(Member { config, changes, connection: None });
    (move || member.lock().current(), endpoints)
}

struct Member {
    config: LiveConfig,
    changes: Receiver<Change<Uri, Endpoint>>,
    /// The guard ends a stalled handshake, which would outlive its channel.
    connection: Option<(Channel, DropGuard)>,
}

impl Member {
    fn current(&mut self) -> Option<Channel> {
        while let Ok(change) = self.changes.try_recv() {
            if let Change::Insert(_, endpoint) = change {
                self.connection = Some(connect_lazy(endpoint, self.config.clone()));
            }
        }
        self.connection.as_ref().map(|(channel, _)| channel.clone())
    }
}

/// Returns a channel that connects when it is first used, and again after a failure.
fn connect_lazy(endpoint: Endpoint, config: LiveConfig) -> (Channel, DropGuard) {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(endpoint.get_connect_timeout());

    let replaced = CancellationToken::new();
    let guard = replaced.clone().drop_guard();
    let connector = service_fn(move |uri| {
        let connecting = connect(uri, tcp.clone(), config.clone());
        let replaced = replaced.clone();
        async move { replaced.run_until_cancelled(connecting).await.ok_or("connection replaced")? }
    });
    (Channel::new(connector, endpoint), guard)
}

async fn connect(
    uri: Uri,
    tcp: HttpConnector,
    config: LiveConfig,
) -> Result<TokioIo<TlsStream<TcpStream>>, BoxError> {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let name = ServerName::try_from(host.to_owned())?;
    let stream = tcp.oneshot(uri).await?.into_inner();
    let stream = TlsConnector::from(config.current()).connect(name, stream).await?;

    let (_, session) = stream.get_ref();
    if session.alpn_protocol() != Some(HTTP_2) {
        return Err("the server does not offer HTTP/2".into());
    }
    Ok(TokioIo::new(stream))
}
