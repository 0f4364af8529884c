//! Follows the replacement of certificate files.
//!
//! The first read decides which files are used, and its failure is an error. Later reads only
//! replace their contents, all at once. A missing file therefore never turns off verification or
//! the client's identity.
//!
//! The files are reread on a thread of their own, so a file system that hangs delays neither a
//! renewal nor a connection.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{self, Path, PathBuf},
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    thread,
    time::Duration,
};

use rustls::{ClientConfig, client::Resumption};
use tracing::dispatcher::set_default;

use crate::runtime::{Mutex, spawn::current_dispatch};

const REREAD_INTERVAL: Duration = Duration::from_secs(2);
const MAX_SIZE: u64 = 64 << 20;
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Certificates or a key in PEM format.
#[derive(Clone)]
pub(crate) enum Source {
    Text(Vec<u8>),
    /// Errors name the file by its `label`, because a key may have been given in place of the path.
    File {
        label: &'static str,
        path: PathBuf,
    },
}

impl Source {
    pub(crate) fn read(&self) -> Result<Pem, String> {
        let (label, path) = match self {
            Self::Text(text) => return Ok(Pem { text: text.clone(), file: None }),
            Self::File { label, path } => (*label, path),
        };
        // Symbolic links stay unresolved, because Kubernetes replaces a secret by changing one.
        // An absolute path survives a change of directory, but may lead through one that the user cannot enter.
        let absolute = path::absolute(path).ok().filter(|absolute| absolute.exists());
        let path = absolute.unwrap_or_else(|| path.clone());
        let text = contents(&path).map_err(|error| unreadable(label, &error))?;
        // A pipe can only be read once.
        let file = if path.is_file() { Some((label, path)) } else { None };
        Ok(Pem { text, file })
    }
}

/// The latest contents of a [`Source`].
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Pem {
    pub(crate) text: Vec<u8>,
    /// The label and path of the regular file to reread.
    file: Option<(&'static str, PathBuf)>,
}

impl Pem {
    fn reread(&mut self) -> Result<(), String> {
        let Some((label, path)) = &self.file else { return Ok(()) };
        // Opening a pipe would block.
        let metadata = fs::metadata(path).map_err(|error| unreadable(label, &error))?;
        if !metadata.is_file() {
            return Err(unreadable(label, &io::Error::other("it is no longer a regular file")));
        }
        self.text = contents(path).map_err(|error| unreadable(label, &error))?;
        Ok(())
    }
}

fn contents(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(MAX_SIZE);
    file.read_to_end(&mut bytes)?;
    if file.limit() == 0 {
        return Err(io::Error::other("it must be smaller than 64 MiB"));
    }
    Ok(bytes.trim_prefix(BYTE_ORDER_MARK).to_vec())
}

fn unreadable(label: &str, error: &io::Error) -> String {
    format!("cannot read the file in {label}: {error}")
}

/// The certificates of one configuration.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Pems {
    pub(crate) roots: Vec<Pem>,
    /// The client's certificate chain and private key.
    pub(crate) identity: Option<[Pem; 2]>,
}

impl Pems {
    fn all(&mut self) -> impl Iterator<Item = &mut Pem> {
        self.roots.iter_mut().chain(self.identity.iter_mut().flatten())
    }
}

/// A configuration that follows its files until the last clone is dropped.
#[derive(Clone)]
pub(crate) struct LiveConfig {
    current: Arc<Mutex<Arc<ClientConfig>>>,
    _stop_on_drop: Sender<!>,
}

impl LiveConfig {
    /// `build` must depend on no file other than those of `pems`.
    pub(crate) fn start(
        mut pems: Pems,
        build: impl Fn(&Pems) -> Result<ClientConfig, String> + Send + 'static,
    ) -> Result<Self, String> {
        let build = move |pems: &Pems| {
            let mut config = build(pems)?;
            // With client certificates, some servers end a handshake that offers an earlier session.
            config.resumption = Resumption::disabled();
            Ok::<_, String>(config)
        };
        let current = Arc::new(Mutex::new(Arc::new(build(&pems)?)));
        let (stop_on_drop, stopped) = mpsc::channel();
        if pems.all().any(|pem| pem.file.is_some()) {
            let watcher = Watcher { pems, build: Box::new(build), current: Arc::clone(&current) };
            watcher.spawn(stopped).map_err(|error| format!("cannot start a thread: {error}"))?;
        }
        Ok(Self { current, _stop_on_drop: stop_on_drop })
    }

    /// Returns the configuration for a new connection.
    pub(crate) fn current(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.current.lock())
    }
}

type Build = dyn Fn(&Pems) -> Result<ClientConfig, String> + Send;

struct Watcher {
    /// The last usable contents.
    pems: Pems,
    build: Box<Build>,
    current: Arc<Mutex<Arc<ClientConfig>>>,
}

impl Watcher {
    fn spawn(self, stopped: Receiver<!>) -> io::Result<()> {
        let dispatch = current_dispatch();
        let run = move || {
            let _default = dispatch.as_ref().map(set_default);
            self.run(&stopped);
        };
        thread::Builder::new().name("quorumlock-tls".to_owned()).spawn(run).map(drop)
    }

    fn run(mut self, stopped: &Receiver<!>) {
        let mut has_warned = false;
        while stopped.recv_timeout(REREAD_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let result = self.reload();
            if let (Err(cause), false) = (&result, has_warned) {
                tracing::warn!(%cause, "cannot reload the TLS files; new connections use the previous ones");
            }
            has_warned = result.is_err();
        }
    }

    fn reload(&mut self) -> Result<(), String> {
        let mut latest = self.pems.clone();
        latest.all().try_for_each(Pem::reread)?;
        if latest != self.pems {
            let config = Arc::new((self.build)(&latest)?);
            *self.current.lock() = config;
            self.pems = latest;
            tracing::info!("reloaded the TLS files");
        }
        Ok(())
    }
}
