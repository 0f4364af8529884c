//! Checks that a client configured for TLS starts with a handshake, whichever TLS features the
//! application enables.

use std::{net::SocketAddr, time::Duration};

use quorumlock::{Locker, LockerBuilder};
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpStream},
};

const PASSWORD: &str = "consumer-password";
/// The content type and major version that start a TLS handshake record.
const HANDSHAKE: [u8; 2] = [0x16, 0x03];
/// The scheme suffix and query of each kind of deployment.
const DEPLOYMENTS: [(&str, &str); 3] =
    [("", ""), ("-cluster", ""), ("-sentinel", "?sentinelServiceName=mymaster")];

#[tokio::main(flavor = "current_thread")]
async fn main() {
    for (suffix, query) in DEPLOYMENTS {
        #[cfg(feature = "rustls")]
        assert_handshake(&format!("rediss{suffix} URL"), |address| {
            Locker::builder().urls(&format!("rediss{suffix}://:{PASSWORD}@{address}{query}"))
        })
        .await;

        #[cfg(feature = "fred-native-tls")]
        assert_handshake(&format!("redis{suffix} fred config"), |address| {
            use fred::types::config::{Config, TlsConnector};

            let url: String = format!("redis{suffix}://:{PASSWORD}@{address}{query}");
            let mut config: Config = Config::from_url(&url).unwrap();
            config.tls = Some(TlsConnector::default_native_tls().unwrap().into());
            Locker::builder().single_fred_config(config)
        })
        .await;
    }
}

/// Checks every connection that the client opens until `connect` fails.
async fn assert_handshake(case: &str, builder: impl FnOnce(SocketAddr) -> LockerBuilder) {
    let listener: TcpListener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let builder: LockerBuilder = builder(listener.local_addr().unwrap());
    let mut handshakes: usize = 0;
    let error: String = tokio::select! {
        result = builder.connect_timeout(Duration::from_secs(2)).connect() => {
            result.unwrap_err().to_string()
        }
        () = count_handshakes(case, &listener, &mut handshakes) => unreachable!(),
    };
    assert!(handshakes > 0, "{case}: no handshake: {error}");
    assert!(!error.contains(PASSWORD), "{case}: {error}");
    println!("  {case}: ok");
}

async fn count_handshakes(case: &str, listener: &TcpListener, handshakes: &mut usize) {
    loop {
        let mut stream: TcpStream = listener.accept().await.unwrap().0;
        let mut header: [u8; 5] = [0; 5];
        if stream.read_exact(&mut header).await.is_err() {
            continue;
        }
        assert!(header.starts_with(&HANDSHAKE), "{case}: plaintext: {}", header.escape_ascii());
        let mut record: Vec<u8> = vec![0; u16::from_be_bytes([header[3], header[4]]).into()];
        stream.read_exact(&mut record).await.unwrap();
        assert!(!String::from_utf8_lossy(&record).contains(PASSWORD), "{case}: password sent");
        *handshakes += 1;
    }
}
