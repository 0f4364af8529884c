//! Connects to a member with the builder's TLS options.
//!
//! tonic would reconnect with the certificates that it first got, so the handshake is done here.

use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::{Channel, Endpoint, Uri};
use tower::{BoxError, ServiceExt, service_fn};

use crate::types::{
    ConfigError, ConnectError, OptionsError,
    tls::{TlsOptions, files::LiveConfig},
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

/// Returns a channel that connects when it is first used, and again after a failure.
pub(super) fn channel(endpoint: Endpoint, config: LiveConfig) -> Channel {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(endpoint.get_connect_timeout());
    Channel::new(service_fn(move |uri| connect(uri, tcp.clone(), config.clone())), endpoint)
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
