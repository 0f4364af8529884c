//! Parses the URL of a member.

use std::time::Duration;

use etcd_client::ConnectOptions;
use percent_encoding::percent_decode_str;
use url::Url;

use super::channel::ChannelBuilder;
use crate::{
    runtime::lookup_timer::LookupTimer,
    types::{ConfigError, NodeName, redacted},
};

const DEFAULT_PORT: u16 = 2379;
/// Shorter than the interval at which a member replaces an unresponsive connection.
const TCP_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Endpoint {
    pub(super) name: NodeName,
    /// An HTTP or HTTPS URL. The credentials are in `options`.
    pub(super) url: String,
    pub(super) options: ConnectOptions,
    pub(super) channel: ChannelBuilder,
    pub(super) lookups: LookupTimer,
}

impl Endpoint {
    /// hyper divides the timeout between a name's addresses. Without one, it would wait for an address that drops packets.
    pub(crate) fn default_options(connect_timeout: Duration) -> ConnectOptions {
        ConnectOptions::new().with_connect_timeout(connect_timeout.min(TCP_TIMEOUT))
    }

    /// Parses `[scheme://][user:password@]host[:port]`.
    pub(crate) fn parse(text: &str, mut options: ConnectOptions) -> Result<Self, ConfigError> {
        let invalid =
            |reason: &str| ConfigError::Url { url: redacted(text), reason: reason.to_owned() };
        // A password may contain a comma.
        if text.rsplit('@').next().is_some_and(|address| address.contains(',')) {
            return Err(invalid("each member needs its own URL, including the scheme"));
        }
        let default_scheme = if text.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{default_scheme}{text}"))
            .map_err(|error| invalid(&error.to_string()))?;

        let scheme = match url.scheme() {
            "http" | "etcd" => "http",
            "https" | "etcds" if cfg!(feature = "rustls") => "https",
            "https" | "etcds" => return Err(invalid("TLS requires the `rustls` feature")),
            _ => return Err(invalid("the scheme is not http, https, etcd or etcds")),
        };
        if !matches!(url.path(), "" | "/") || url.query().or(url.fragment()).is_some() {
            return Err(invalid("an etcd URL cannot have a path, query or fragment"));
        }
        let host = url.host_str().ok_or_else(|| invalid("empty host"))?;

        let decoded = |text| percent_decode_str(text).decode_utf8_lossy();
        let user = url.username();
        let password = url.password().unwrap_or_default();
        if !user.is_empty() || !password.is_empty() {
            options = options.with_user(decoded(user), decoded(password));
        }

        let name = format!("{host}:{}", url.port_or_known_default().unwrap_or(DEFAULT_PORT));
        // `etcd_client` would refresh an expired auth token inside a request, and therefore start
        // over whenever that request is cancelled. `Member::call` logs in again instead.
        let options = options.with_auto_token_refresh(false);
        Ok(Self {
            name: NodeName::new(&name),
            url: format!("{scheme}://{name}"),
            options,
            channel: ChannelBuilder::default(),
            lookups: LookupTimer::new(host),
        })
    }

    /// Applies the builder's TLS settings. Without any, a TLS endpoint trusts the system's root certificates.
    #[cfg(feature = "rustls")]
    pub(crate) fn with_tls(
        self,
        tls: Option<crate::types::tls::files::LiveConfig>,
    ) -> Result<Self, ConfigError> {
        // tonic would pass the brackets of an IPv6 address on to rustls, even if it makes no handshake.
        let (host, _port) = self.name.as_str().rsplit_once(':').unwrap_or_default();
        let named = etcd_client::TlsOptions::new().domain_name(host.trim_matches(['[', ']']));

        match (self.url.starts_with("https:"), tls) {
            (true, Some(tls)) => {
                let channel = ChannelBuilder { tls: Some(tls) };
                Ok(Self { options: self.options.with_tls(named), channel, ..self })
            }
            (true, None) => {
                Ok(Self { options: self.options.with_tls(named.with_enabled_roots()), ..self })
            }
            (false, Some(_)) => {
                Err(ConfigError::Incompatible { option: "tls", requirement: "etcds:// URLs" })
            }
            (false, None) => Ok(self),
        }
    }
}
