//! A TCP proxy in front of one server, which counts requests and injects faults.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::sleep,
};

pub(crate) const EXISTS: i32 = 3;
pub(crate) const GET_DATA: i32 = 4;
pub(crate) const SET_DATA: i32 = 5;
pub(crate) const MULTI: i32 = 14;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Mode {
    Forward,
    /// Delays transactions until the mode changes.
    HoldTransactions,
    /// Closes the connection instead of forwarding a reply to a transaction.
    DropTransactionReplies,
    /// Delays each reply by 1.2 s.
    Slow,
    /// Closes all connections.
    Cut,
}

pub(crate) struct Proxy {
    pub(crate) address: String,
    mode: watch::Sender<Mode>,
    seen: Arc<Mutex<Seen>>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct Seen {
    requests: BTreeMap<i32, usize>,
    session: i64,
    /// The request ID of the latest transaction.
    transaction: Option<i32>,
}

impl Proxy {
    pub(crate) async fn start(server: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let ((mode, modes), seen) = (watch::channel(Mode::Forward), Arc::default());
        let (mut task, shared) = (JoinSet::new(), Arc::clone(&seen));
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(relay(
                    client,
                    server.clone(),
                    modes.clone(),
                    Arc::clone(&shared),
                ));
            }
        });
        Self { address, mode, seen, _task: task }
    }

    pub(crate) fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }

    pub(crate) fn count(&self, opcode: i32) -> usize {
        self.seen.lock().unwrap().requests.get(&opcode).copied().unwrap_or(0)
    }

    pub(crate) fn writes(&self) -> usize {
        self.count(SET_DATA) + self.count(MULTI)
    }

    /// The ID of the latest session.
    pub(crate) fn session(&self) -> i64 {
        self.seen.lock().unwrap().session
    }
}

async fn relay(
    mut client: TcpStream,
    server: String,
    mode: watch::Receiver<Mode>,
    seen: Arc<Mutex<Seen>>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) =
        (client.split(), server.split());
    let (mut held, mut cut) = (mode.clone(), mode.clone());
    // The first frame in each direction is the handshake, which has no header.
    let requests = async {
        to_server.write_all(&frame(&mut from_client).await?).await?;
        loop {
            let request = frame(&mut from_client).await?;
            let opcode = int(&request, 8);
            *seen.lock().unwrap().requests.entry(opcode).or_default() += 1;
            if opcode == MULTI {
                seen.lock().unwrap().transaction = Some(int(&request, 4));
                held.wait_for(|mode| *mode != Mode::HoldTransactions).await.ok();
            }
            to_server.write_all(&request).await?;
        }
    };
    let replies = async {
        let handshake = frame(&mut from_server).await?;
        seen.lock().unwrap().session = i64::from_be_bytes(handshake[12..20].try_into().unwrap());
        to_client.write_all(&handshake).await?;
        loop {
            let reply = frame(&mut from_server).await?;
            let is_transaction = seen.lock().unwrap().transaction == Some(int(&reply, 4));
            if is_transaction && *mode.borrow() == Mode::DropTransactionReplies {
                return Ok(());
            }
            if *mode.borrow() == Mode::Slow {
                sleep(Duration::from_millis(1_200)).await;
            }
            to_client.write_all(&reply).await?;
        }
    };
    tokio::select! {
        biased;
        _ = async { cut.wait_for(|mode| *mode == Mode::Cut).await.is_ok() } => Ok(()),
        result = requests => result,
        result = replies => result,
    }
}

async fn frame(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    let mut frame = length.to_be_bytes().to_vec();
    frame.resize(4 + usize::try_from(length).unwrap(), 0);
    stream.read_exact(&mut frame[4..]).await?;
    Ok(frame)
}

fn int(frame: &[u8], offset: usize) -> i32 {
    i32::from_be_bytes(frame[offset..offset + 4].try_into().unwrap())
}
