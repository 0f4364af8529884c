//! Gives Redis servers calibrated round-trip times.
//!
//! One thread serves all connections, so that the proxy takes little CPU time from the clients and
//! servers. It does not use tokio, whose timers round up to a millisecond. Each reply is timed from
//! its own arrival, so the delays of pipelined replies overlap as they do on a network.

use std::{
    collections::VecDeque,
    io::{self, ErrorKind, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    num::NonZero,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    thread::set_current_timer_slack,
};

use crate::support::{Fleet, Server};

/// The largest error of a calibration, as a fraction of the round-trip time.
const TOLERANCE: f64 = 0.02;
const CALIBRATIONS: usize = 10;
/// Within this time, an idle proxy notices that its network was dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Servers behind a delay proxy.
pub struct Network {
    routes: Arc<[Route]>,
    pub fleet: Fleet,
}

struct Route {
    listener: TcpListener,
    server_port: u16,
    /// The round-trip time that clients should observe.
    nominal: Duration,
    delay_ns: AtomicU64,
}

impl Network {
    /// Starts a server for each round-trip time in milliseconds.
    pub fn start(round_trips: &[u64]) -> Self {
        let fleet = Fleet::start(round_trips.len());
        let route = |(server, ms): (&Server, &u64)| Route {
            listener: TcpListener::bind("127.0.0.1:0").expect("a port"),
            server_port: server.port(),
            nominal: Duration::from_millis(*ms),
            delay_ns: AtomicU64::new(ms * 1_000_000),
        };
        let routes: Arc<[Route]> = fleet.iter().zip(round_trips).map(route).collect();
        let served = Arc::downgrade(&routes);
        thread::spawn(move || serve(&served).expect("a working proxy"));
        Self { routes, fleet }
    }

    pub fn urls(&self) -> Vec<String> {
        self.routes.iter().map(|route| format!("redis://{}", route.address())).collect()
    }

    /// Subtracts the time spent in loopback and in wakeups from the delays. Returns the largest
    /// remaining error, as a fraction of the round-trip time.
    pub fn calibrate(&self) -> f64 {
        self.routes.iter().map(|route| route.calibrate().expect("a reply")).fold(0.0, f64::max)
    }
}

impl Route {
    fn address(&self) -> SocketAddr {
        self.listener.local_addr().expect("a bound listener")
    }

    fn delay(&self) -> Duration {
        Duration::from_nanos(self.delay_ns.load(Relaxed))
    }

    /// Repeats until a measurement confirms the delay.
    fn calibrate(&self) -> io::Result<f64> {
        let mut error = f64::INFINITY;
        for _ in 0..CALIBRATIONS {
            let measured = self.round_trip()?;
            error = measured.abs_diff(self.nominal).div_duration_f64(self.nominal);
            if error <= TOLERANCE {
                break;
            }
            let delay = (self.delay() + self.nominal).saturating_sub(measured);
            self.delay_ns.store(delay.as_nanos() as u64, Relaxed);
        }
        Ok(error)
    }

    /// Measures the median round-trip time of a `PING`.
    fn round_trip(&self) -> io::Result<Duration> {
        let mut stream = TcpStream::connect(self.address())?;
        stream.set_nodelay(true)?;
        let mut times = [Duration::ZERO; 31];
        for time in &mut times {
            let started = Instant::now();
            stream.write_all(b"PING\r\n")?;
            stream.read_exact(&mut [0; b"+PONG\r\n".len()])?;
            *time = started.elapsed();
        }
        times.sort_unstable();
        Ok(times[times.len() / 2])
    }
}

/// Writes block, which is safe because no workload fills a socket's buffers.
struct Connection {
    route: usize,
    client: TcpStream,
    server: TcpStream,
    /// Replies, and the times at which they are due.
    replies: VecDeque<(Instant, Vec<u8>)>,
}

impl Connection {
    fn accept(routes: &[Route], route: usize) -> io::Result<Self> {
        let (client, _) = routes[route].listener.accept()?;
        let server = TcpStream::connect(("127.0.0.1", routes[route].server_port))?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        Ok(Self { route, client, server, replies: VecDeque::new() })
    }

    fn forward(
        &mut self,
        [has_request, has_reply]: [bool; 2],
        delay: Duration,
        buffer: &mut [u8],
    ) -> io::Result<()> {
        if has_request {
            self.server.write_all(read(&self.client, buffer)?)?;
        }
        if has_reply {
            let reply = read(&self.server, buffer)?;
            self.replies.push_back((Instant::now() + delay, reply.to_vec()));
        }
        while let Some((due, reply)) = self.replies.front()
            && *due <= Instant::now()
        {
            self.client.write_all(reply)?;
            self.replies.pop_front();
        }
        Ok(())
    }
}

fn read<'a>(mut stream: &TcpStream, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
    match stream.read(buffer)? {
        0 => Err(ErrorKind::UnexpectedEof.into()),
        length => Ok(&buffer[..length]),
    }
}

fn serve(routes: &Weak<[Route]>) -> io::Result<()> {
    set_current_timer_slack(NonZero::new(1))?;
    let mut connections: Vec<Connection> = Vec::new();
    let mut buffer = vec![0; 1 << 18];

    while let Some(routes) = routes.upgrade() {
        let readable = wait(&routes, &connections)?;
        let (listeners, streams) = readable.split_at(routes.len());

        let mut streams = streams.as_chunks().0.iter();
        connections.retain_mut(|connection| {
            let readable = *streams.next().expect("two streams per connection");
            connection.forward(readable, routes[connection.route].delay(), &mut buffer).is_ok()
        });
        for route in (0..routes.len()).filter(|route| listeners[*route]) {
            // If the server is down, the client's connection is closed.
            connections.extend(Connection::accept(&routes, route).ok());
        }
    }
    Ok(())
}

/// Waits until a reply is due or a socket is readable. Returns whether each listener is readable,
/// followed by the two streams of each connection.
fn wait(routes: &[Route], connections: &[Connection]) -> io::Result<Vec<bool>> {
    let listeners = routes.iter().map(|route| PollFd::new(&route.listener, PollFlags::IN));
    let streams = connections.iter().flat_map(|each| [&each.client, &each.server]);
    let mut sockets: Vec<_> =
        listeners.chain(streams.map(|stream| PollFd::new(stream, PollFlags::IN))).collect();

    let due = connections.iter().filter_map(|each| Some(each.replies.front()?.0)).min();
    let timeout = due.map_or(IDLE_TIMEOUT, |due| due.saturating_duration_since(Instant::now()));
    match poll(&mut sockets, Timespec::try_from(timeout).ok().as_ref()) {
        Ok(_) | Err(Errno::INTR) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(sockets.iter().map(|socket| !socket.revents().is_empty()).collect())
}
