//! Slows a Redis server down, so that it limits the throughput before the client's cores do.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{
        TcpListener, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    task::JoinSet,
    time::{Instant, sleep_until},
};

/// The time that each argument of a command takes. A batch is therefore cheaper than single
/// requests, and a long script costs little.
const PER_ARGUMENT: Duration = Duration::from_micros(150);
/// tokio's timers fire up to this late, which must not leave the server idle.
const TIMER_SLACK: Duration = Duration::from_millis(2);
/// The connections take turns with chunks of this size.
const CHUNK: usize = 2048;

/// When the server has finished the work that it has accepted.
#[derive(Clone)]
pub struct Schedule(Arc<Mutex<Instant>>);

impl Schedule {
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    /// Adds `work`, and returns when it ends.
    pub fn add(&self, work: Duration) -> Instant {
        let mut free_at = self.0.lock().expect("no panic");
        *free_at = (*free_at).max(Instant::now() - TIMER_SLACK) + work;
        *free_at
    }
}

/// Forwards connections to the server at `port`, until the future is dropped.
pub async fn serve(listener: TcpListener, port: u16, schedule: Schedule) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        connections.spawn(forward(client, port, schedule.clone()));
    }
}

async fn forward(mut client: TcpStream, port: u16, schedule: Schedule) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;

    let (from_client, mut to_client) = client.split();
    let (mut from_server, to_server) = server.split();
    tokio::select! {
        result = delay_requests(from_client, to_server, schedule) => result,
        result = copy(&mut from_server, &mut to_client) => result.map(drop),
    }
}

#[expect(clippy::naive_bytecount, reason = "the chunks are small")]
async fn delay_requests(
    mut client: ReadHalf<'_>,
    mut server: WriteHalf<'_>,
    schedule: Schedule,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK];
    loop {
        let length = client.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }

        // In RESP, each argument starts with this byte.
        let arguments = buffer[..length].iter().filter(|byte| **byte == b'$').count();
        let ends = schedule.add(PER_ARGUMENT * arguments as u32);
        if ends > Instant::now() {
            sleep_until(ends).await;
        }
        server.write_all(&buffer[..length]).await?;
    }
}
