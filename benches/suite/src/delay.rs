//! A proxy that gives a Redis server a calibrated round-trip time.
//!
//! It uses threads because tokio's timers round up to a millisecond. Each reply is timed from its
//! own arrival, so the delays of pipelined replies overlap as they do on a network.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{Arc, Mutex, mpsc},
    thread,
    time::{Duration, Instant},
};

pub struct DelayProxy {
    address: SocketAddr,
    /// The round-trip time that clients should observe.
    nominal: Duration,
    /// The delay for new connections. The listener exits once this is dropped.
    delay: Arc<Mutex<Duration>>,
}

impl DelayProxy {
    pub fn start(port: u16, nominal: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let proxy =
            Self { address: listener.local_addr()?, nominal, delay: Arc::new(Mutex::new(nominal)) };
        let delay = Arc::downgrade(&proxy.delay);
        thread::spawn(move || {
            while let (Ok((client, _)), Some(delay)) = (listener.accept(), delay.upgrade()) {
                forward(client, port, *delay.lock().expect("no panic")).ok();
            }
        });
        Ok(proxy)
    }

    /// Subtracts the time spent in loopback, thread wakeups and timer slack from the delay of new
    /// connections. Returns the remaining error as a fraction of the nominal round-trip time.
    pub fn calibrate(&self) -> io::Result<f64> {
        for _ in 0..3 {
            let measured = self.round_trip()?;
            let mut delay = self.delay.lock().expect("no panic");
            *delay = (*delay + self.nominal).saturating_sub(measured);
        }
        Ok(self.round_trip()?.abs_diff(self.nominal).div_duration_f64(self.nominal))
    }

    pub fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    /// Measures the median round-trip time of a `PING`.
    fn round_trip(&self) -> io::Result<Duration> {
        let mut stream = TcpStream::connect(self.address)?;
        stream.set_nodelay(true)?;
        let mut times = [Duration::ZERO; 51];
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

impl Drop for DelayProxy {
    fn drop(&mut self) {
        drop(std::mem::take(&mut self.delay));
        // Wake the listener.
        TcpStream::connect(self.address).ok();
    }
}

fn forward(mut client: TcpStream, port: u16, delay: Duration) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port))?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (requests, replies) = (client.try_clone()?, server.try_clone()?);
    let (sender, queue) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        chunks(requests).try_for_each(|chunk| server.write_all(&chunk)).ok();
        server.shutdown(Shutdown::Both)
    });
    thread::spawn(move || {
        chunks(replies).try_for_each(|chunk| sender.send((Instant::now(), chunk)))
    });
    thread::spawn(move || {
        for (arrived, chunk) in queue {
            thread::sleep(delay.saturating_sub(arrived.elapsed()));
            client.write_all(&chunk)?;
        }
        client.shutdown(Shutdown::Both)
    });
    Ok(())
}

fn chunks(mut stream: TcpStream) -> impl Iterator<Item = Vec<u8>> {
    let mut buffer = vec![0; 65_536];
    std::iter::from_fn(move || {
        let length = stream.read(&mut buffer).ok()?;
        (length > 0).then(|| buffer[..length].to_vec())
    })
}
