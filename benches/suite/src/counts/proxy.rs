//! A proxy in front of one node, which moves messages only when it is called.

use std::{
    io::{self, BufRead, BufReader, ErrorKind, Read, Write},
    net::{TcpListener, TcpStream},
    time::Duration,
};

use rand::{rngs::StdRng, seq::SliceRandom};

/// Matches the functions that a client's count must exclude.
pub const FUNCTIONS: &str = "*Proxy*_proxied_requests";
const TIMEOUT: Duration = Duration::from_mins(1);

pub struct Proxy {
    listener: TcpListener,
    node_address: String,
    connections: Vec<Connection>,
}

struct Connection {
    client: TcpStream,
    node: BufReader<TcpStream>,
    /// The bytes that were collected but not yet delivered.
    requests: Vec<u8>,
}

impl Proxy {
    pub fn new(node_url: &str) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        listener.set_nonblocking(true)?;
        let node_address = node_url.trim_start_matches("redis://").to_owned();
        Ok(Self { listener, node_address, connections: Vec::new() })
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.listener.local_addr().expect("a bound listener"))
    }

    /// Accepts new connections, and reads everything that the clients have sent.
    #[inline(never)]
    pub fn collect_proxied_requests(&mut self) -> io::Result<()> {
        while let Ok((client, _)) = self.listener.accept() {
            self.connections.push(Connection::open(client, &self.node_address)?);
        }
        self.connections.retain_mut(Connection::collect);
        Ok(())
    }

    /// Runs each client's collected requests, in a random order of clients, and forwards the replies.
    #[inline(never)]
    pub fn deliver_proxied_requests(&mut self, rng: &mut StdRng) -> io::Result<()> {
        let mut order: Vec<_> = self.connections.iter_mut().collect();
        order.shuffle(rng);
        order.into_iter().try_for_each(Connection::deliver)
    }
}

impl Connection {
    fn open(client: TcpStream, node_address: &str) -> io::Result<Self> {
        client.set_nonblocking(true)?;
        client.set_nodelay(true)?;

        let node = TcpStream::connect(node_address)?;
        node.set_nodelay(true)?;
        node.set_read_timeout(Some(TIMEOUT))?;
        Ok(Self { client, node: BufReader::new(node), requests: Vec::new() })
    }

    /// Returns `false` if the client has closed the connection.
    fn collect(&mut self) -> bool {
        let read = self.client.read_to_end(&mut self.requests);
        read.is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }

    fn deliver(&mut self) -> io::Result<()> {
        // An incomplete command waits for the next call.
        let mut unread = self.requests.as_slice();
        let mut commands = Vec::new();
        while let Ok(command) = read_frame(&mut unread) {
            commands.push(command);
        }
        let pipeline = commands.concat();
        self.requests.drain(..pipeline.len());
        self.node.get_mut().write_all(&pipeline)?;

        // No lock is contended, so the node sends no notifications between the replies.
        let mut replies = Vec::new();
        for _ in &commands {
            replies.extend(read_frame(&mut self.node)?);
        }
        self.client.write_all(&replies)
    }
}

/// Returns the bytes of one RESP2 or RESP3 value.
fn read_frame(input: &mut impl BufRead) -> io::Result<Vec<u8>> {
    let mut frame = Vec::new();
    input.read_until(b'\n', &mut frame)?;
    let [kind, ref header @ .., b'\r', b'\n'] = frame[..] else {
        return Err(ErrorKind::UnexpectedEof.into());
    };
    // Nulls, simple strings and errors have no length.
    let Ok(length) = String::from_utf8_lossy(header).parse::<usize>() else { return Ok(frame) };

    match kind {
        b'$' | b'=' | b'!' => {
            let start = frame.len();
            frame.resize(start + length + b"\r\n".len(), 0);
            input.read_exact(&mut frame[start..])?;
        }
        b'*' | b'~' | b'>' | b'%' => {
            let elements = if kind == b'%' { 2 * length } else { length };
            for _ in 0..elements {
                frame.extend(read_frame(input)?);
            }
        }
        _ => {}
    }
    Ok(frame)
}
