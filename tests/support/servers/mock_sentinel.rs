//! Mock sentinels whose replies the test controls.

use std::{
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use super::resp::{Conn, Reply};

/// Three mock sentinels. Each reports a master port and failover epoch, and lists its peers.
pub struct MockSentinels {
    ports: Vec<u16>,
    all: Vec<Arc<MockSentinel>>,
}

#[derive(Default)]
struct MockSentinel {
    named: AtomicU64,
    /// The number of `SENTINEL MASTER` requests received.
    asked: AtomicU64,
    /// The reply delay in milliseconds.
    delay: AtomicU64,
    connections: AtomicU64,
    stalls_handshakes: AtomicBool,
}

impl MockSentinels {
    /// Starts sentinels that report the master at `port`.
    pub fn start(port: u16) -> Self {
        let all: Vec<Arc<MockSentinel>> = (0..3).map(|_| Arc::default()).collect();
        let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").expect("a port"));
        let port_of = |listener: &TcpListener| listener.local_addr().expect("an address").port();
        let ports: Vec<u16> = listeners.iter().map(port_of).collect();
        for (index, (listener, sentinel)) in listeners.into_iter().zip(&all).enumerate() {
            let others = others(&ports, index);
            let sentinel = Arc::clone(sentinel);
            // These threads run until the test process exits.
            thread::spawn(move || {
                for stream in listener.incoming().flatten() {
                    let (sentinel, others) = (Arc::clone(&sentinel), others.clone());
                    thread::spawn(move || {
                        let open = sentinel.connections.fetch_add(1, Ordering::SeqCst);
                        if open > 0 && sentinel.stalls_handshakes.load(Ordering::SeqCst) {
                            io::copy(&mut &stream, &mut io::sink()).ok();
                        } else {
                            serve(stream, index, &sentinel, &others);
                        }
                        sentinel.connections.fetch_sub(1, Ordering::SeqCst);
                    });
                }
            });
        }
        let this = Self { ports, all };
        this.name(0..3, port, 0);
        this
    }

    pub fn url(&self) -> String {
        self.url_of(3)
    }

    /// Returns a URL with the first `count` sentinels as seeds.
    pub fn url_of(&self, count: usize) -> String {
        let others = self.ports[1..count].iter().map(|port| format!("&node=127.0.0.1:{port}"));
        let first = format!("redis-sentinel://127.0.0.1:{}", self.ports[0]);
        format!("{first}?sentinelServiceName=mymaster{}", others.collect::<String>())
    }

    /// Makes one sentinel stop replying.
    pub fn silence(&self, index: usize) {
        self.all[index].named.store(SILENT, Ordering::SeqCst);
    }

    /// Sets the master and failover epoch that the given sentinels report.
    pub fn name(&self, indices: impl IntoIterator<Item = usize>, port: u16, failover: u64) {
        for index in indices {
            self.all[index].named.store(failover << 16 | u64::from(port), Ordering::SeqCst);
        }
    }

    /// Delays replies. Each reply reflects the state at the time its request arrived.
    pub fn delay(&self, delay: Duration) {
        let ms = u64::try_from(delay.as_millis()).expect("a short time");
        self.all.iter().for_each(|sentinel| sentinel.delay.store(ms, Ordering::SeqCst));
    }

    /// Leaves a handshake unanswered if the sentinel already has a connection.
    pub fn stall_further_handshakes(&self) {
        for sentinel in &self.all {
            sentinel.stalls_handshakes.store(true, Ordering::SeqCst);
        }
    }

    /// Counts the sentinels whose request count exceeds their entry in `times`.
    pub fn asked_more_than(&self, times: &[u64]) -> usize {
        self.asked().iter().zip(times).filter(|(now, before)| now > before).count()
    }

    /// Returns the total number of open connections.
    pub fn connections(&self) -> u64 {
        self.all.iter().map(|sentinel| sentinel.connections.load(Ordering::SeqCst)).sum()
    }

    /// Returns each sentinel's count of `SENTINEL MASTER` requests.
    pub fn asked(&self) -> Vec<u64> {
        self.all.iter().map(|sentinel| sentinel.asked.load(Ordering::SeqCst)).collect()
    }
}

const SILENT: u64 = u64::MAX;

/// Encodes one sentinel's peer list.
fn others(ports: &[u16], index: usize) -> String {
    let others = ports.iter().enumerate().filter(|(other, _)| *other != index);
    let said = others.map(|(_, port)| array(&["ip", "127.0.0.1", "port", &port.to_string()]));
    format!("*2\r\n{}", said.collect::<String>())
}

fn serve(
    mut stream: TcpStream,
    index: usize,
    sentinel: &MockSentinel,
    others: &str,
) -> Option<io::Error> {
    // The client begins with an inline command, which `Conn` cannot parse.
    stream.read_exact(&mut [0; b"HELLO 3\r\n".len()]).ok()?;
    stream.write_all(b"%0\r\n").ok()?;
    let mut conn = Conn::over(stream);
    loop {
        let command = match conn.receive() {
            Ok(command) => command.into_array(),
            Err(ended) => return Some(ended),
        };
        let words: Vec<String> = command.into_iter().filter_map(Reply::into_text).collect();
        let named = sentinel.named.load(Ordering::SeqCst);
        if named == SILENT {
            continue;
        }
        let (port, failover) = ((named & 0xffff).to_string(), (named >> 16).to_string());
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let reply = match *words {
            ["INFO", ..] => bulk(&format!("run_id:{index}\r\n")),
            ["SENTINEL", "MASTER", _] => array(
                &[
                    ["ip", "127.0.0.1", "port", &port, "flags", "master"].as_slice(),
                    &["config-epoch", &failover, "num-other-sentinels", "2"],
                ]
                .concat(),
            ),
            ["SENTINEL", ..] => others.to_owned(),
            _ => "+OK\r\n".to_owned(),
        };
        if let ["SENTINEL", "MASTER", _] = *words {
            sentinel.asked.fetch_add(1, Ordering::SeqCst);
        }
        thread::sleep(Duration::from_millis(sentinel.delay.load(Ordering::SeqCst)));
        if let Err(ended) = conn.stream().write_all(reply.as_bytes()) {
            return Some(ended);
        }
    }
}

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

fn array(words: &[&str]) -> String {
    let (count, words) = (words.len(), words.iter().map(|word| bulk(word)).collect::<String>());
    format!("*{count}\r\n{words}")
}
