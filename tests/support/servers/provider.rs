//! A RESP-aware loopback proxy that imitates hosted Redis services in front of a real server.
//!
//! The proxy only sees the wire: commands that a Lua script calls are not affected.

use std::{
    collections::BTreeSet,
    io::{self, BufRead, BufReader, BufWriter, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU16, AtomicU64, AtomicUsize, Ordering::SeqCst},
    },
    thread::{self, JoinHandle},
};

use quorumlock::fred::util::redis_keyslot;

use crate::Server;

/// A rejected command is forwarded as an `ECHO` of this prefix and the error, so that the error
/// keeps its position among pipelined replies.
const REJECTED: &str = "\0rejected:";

/// A difference between a provider and open-source Redis.
#[derive(Clone, Copy, Debug)]
pub enum Quirk {
    /// `INFO` reports a constant value for a field.
    ConstantInfoField(&'static str, &'static str),
    /// `INFO` omits a field.
    MissingInfoField(&'static str),
    /// All keys of a command must hash to one slot, although the server is not in cluster mode.
    CrossSlot,
    /// Scripts are routed by key, so a script without keys is rejected.
    ScriptsNeedKeys,
    /// A command is unknown, and the error echoes its arguments.
    UnknownCommand(&'static str),
    /// A command always arrives while a slow script is running.
    Busy(&'static str),
    /// A command is refused because memory is full.
    OutOfMemory(&'static str),
}

/// Accepts connections until dropped. Each connection lasts until either peer closes it.
pub struct Provider {
    address: SocketAddr,
    state: Arc<State>,
    acceptor: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct State {
    quirks: Mutex<Vec<Quirk>>,
    backend_port: AtomicU16,
    connections: AtomicUsize,
    rejections: AtomicUsize,
    requests: AtomicU64,
    /// `None` if commands are only counted.
    commands: Option<Mutex<Vec<String>>>,
    is_stopped: AtomicBool,
}

impl Provider {
    pub fn start(backend: &Server, quirks: &[Quirk]) -> Self {
        Self::listen(backend.port(), quirks, Some(Mutex::default()))
    }

    /// Starts a proxy that keeps no commands, so that its memory use is bounded in a long run.
    pub fn without_recording(backend_port: u16, quirks: &[Quirk]) -> Self {
        Self::listen(backend_port, quirks, None)
    }

    fn listen(backend_port: u16, quirks: &[Quirk], commands: Option<Mutex<Vec<String>>>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(State {
            quirks: Mutex::new(quirks.to_vec()),
            backend_port: backend_port.into(),
            commands,
            ..State::default()
        });
        let shared = Arc::clone(&state);
        let acceptor = thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if shared.is_stopped.load(SeqCst) {
                    return;
                }
                let shared = Arc::clone(&shared);
                thread::spawn(move || shared.serve(&client));
            }
        });
        Self { address, state, acceptor: Some(acceptor) }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn port(&self) -> u16 {
        self.address.port()
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    /// Routes new connections to `backend`. As with a DNS update, existing ones are unaffected.
    pub fn move_to(&self, backend: &Server) {
        self.state.backend_port.store(backend.port(), SeqCst);
    }

    /// Replaces the quirks, also on existing connections.
    pub fn set_quirks(&self, quirks: &[Quirk]) {
        *self.state.quirks.lock().unwrap() = quirks.to_vec();
    }

    pub fn connections(&self) -> usize {
        self.state.connections.load(SeqCst)
    }

    pub fn requests(&self) -> u64 {
        self.state.requests.load(SeqCst)
    }

    pub fn rejections(&self) -> usize {
        self.state.rejections.load(SeqCst)
    }

    /// Whether a client has sent a command that starts with this upper-case text.
    pub fn has_received(&self, prefix: &str) -> bool {
        let commands = self.state.commands.as_ref().expect("a recording provider");
        commands.lock().unwrap().iter().any(|command| command.starts_with(prefix))
    }
}

impl Drop for Provider {
    fn drop(&mut self) {
        self.state.is_stopped.store(true, SeqCst);
        // A connection wakes the acceptor.
        if let (Ok(_), Some(acceptor)) = (TcpStream::connect(self.address), self.acceptor.take()) {
            acceptor.join().ok();
        }
    }
}

impl State {
    fn quirks(&self) -> Vec<Quirk> {
        self.quirks.lock().unwrap().clone()
    }

    fn serve(&self, client: &TcpStream) -> io::Result<()> {
        let server = TcpStream::connect(("127.0.0.1", self.backend_port.load(SeqCst)))?;
        self.connections.fetch_add(1, SeqCst);
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        thread::scope(|scope| {
            scope.spawn(|| {
                self.forward_replies(&server, client).ok();
                client.shutdown(Shutdown::Both).ok();
            });
            self.forward_commands(client, &server).ok();
            // A full close could reset the connection before a frozen server reads its requests.
            server.shutdown(Shutdown::Write)
        })
    }

    fn forward_commands(&self, client: &TcpStream, mut server: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(client);
        loop {
            let mut command = read_command(&mut reader)?;
            let words: Vec<String> =
                command.iter().map(|word| String::from_utf8_lossy(word).into_owned()).collect();
            self.requests.fetch_add(1, SeqCst);
            if let Some(commands) = &self.commands {
                commands.lock().unwrap().push(words.join(" ").to_uppercase());
            }

            if let Some(error) = self.quirks().iter().find_map(|quirk| quirk.rejection(&words)) {
                self.rejections.fetch_add(1, SeqCst);
                command = vec!["ECHO".into(), format!("{REJECTED}{error}").into()];
            }
            let mut wire = format!("*{}\r\n", command.len()).into_bytes();
            for word in &command {
                wire.extend(encode_string("$", word));
            }
            server.write_all(&wire)?;
        }
    }

    /// Only strings are rewritten, so RESP2 and RESP3 aggregates pass through line by line.
    fn forward_replies(&self, server: &TcpStream, client: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(server);
        let mut client = BufWriter::new(client);
        loop {
            let line = read_line(&mut reader)?;
            if line.starts_with(['$', '=']) && !line.starts_with("$-1") {
                let payload = read_payload(&mut reader, &line)?;
                client.write_all(&self.rewrite(&line[..1], &payload))?;
            } else {
                client.write_all(line.as_bytes())?;
            }
            if reader.buffer().is_empty() {
                client.flush()?;
            }
        }
    }

    fn rewrite(&self, kind: &str, payload: &[u8]) -> Vec<u8> {
        let text = std::str::from_utf8(payload).unwrap_or_default();
        if let Some(error) = text.strip_prefix(REJECTED) {
            return format!("-{}\r\n", error.replace(['\r', '\n'], " ")).into_bytes();
        }
        if !text.trim_start_matches("txt:").starts_with("# ") {
            return encode_string(kind, payload);
        }
        let info: String = text.split_inclusive('\n').map(|line| self.info_line(line)).collect();
        encode_string(kind, info.as_bytes())
    }

    fn info_line(&self, line: &str) -> String {
        let field = line.split(':').next().unwrap_or_default();
        self.quirks().iter().find_map(|quirk| quirk.info_line(field)).unwrap_or(line.to_owned())
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "most quirks do not apply to a given message")]
impl Quirk {
    fn info_line(self, field: &str) -> Option<String> {
        match self {
            Self::ConstantInfoField(name, value) if name == field => {
                Some(format!("{name}:{value}\r\n"))
            }
            Self::MissingInfoField(name) if name == field => Some(String::new()),
            _ => None,
        }
    }

    fn rejection(self, command: &[String]) -> Option<String> {
        let name = command.first()?.to_uppercase();
        let keys = match name.as_str() {
            "EVAL" | "EVALSHA" | "EVAL_RO" | "EVALSHA_RO" => {
                &command[3..][..command[2].parse().unwrap()]
            }
            "MGET" | "DEL" | "UNLINK" | "EXISTS" | "WATCH" => &command[1..],
            _ => &[],
        };
        let slots: BTreeSet<u16> = keys.iter().map(|key| redis_keyslot(key.as_bytes())).collect();
        match self {
            Self::CrossSlot if slots.len() > 1 => {
                Some("CROSSSLOT Keys in request don't hash to the same slot".to_owned())
            }
            Self::ScriptsNeedKeys if name.starts_with("EVAL") && keys.is_empty() => {
                Some("ERR Lua scripts without any input keys are not supported".to_owned())
            }
            Self::Busy(busy) if busy == name => {
                Some("BUSY Redis is busy running a script".to_owned())
            }
            Self::OutOfMemory(refused) if refused == name => {
                Some("OOM command not allowed when used memory > 'maxmemory'.".to_owned())
            }
            Self::UnknownCommand(unknown) if unknown == name => Some(format!(
                "ERR unknown command '{name}', with args beginning with: '{}'",
                command[1..].join("' '")
            )),
            _ => None,
        }
    }
}

fn read_command(reader: &mut impl BufRead) -> io::Result<Vec<Vec<u8>>> {
    let line = read_line(reader)?;
    // fred sends `HELLO` as an inline command.
    if !line.starts_with('*') {
        return Ok(line.split_whitespace().map(Vec::from).collect());
    }
    let count = length(&line)?;
    (0..count).map(|_| read_line(reader).and_then(|header| read_payload(reader, &header))).collect()
}

fn read_line(reader: &mut impl BufRead) -> io::Result<String> {
    let mut line = String::new();
    reader.read_line(&mut line)?;
    if line.ends_with("\r\n") { Ok(line) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

fn read_payload(reader: &mut impl BufRead, header: &str) -> io::Result<Vec<u8>> {
    let mut payload: Vec<u8> = vec![0; length(header)?];
    reader.read_exact(&mut payload)?;
    reader.read_exact(&mut [0; 2])?;
    Ok(payload)
}

fn length(header: &str) -> io::Result<usize> {
    header[1..].trim_end().parse().map_err(io::Error::other)
}

fn encode_string(kind: &str, payload: &[u8]) -> Vec<u8> {
    [format!("{kind}{}\r\n", payload.len()).as_bytes(), payload, b"\r\n"].concat()
}
