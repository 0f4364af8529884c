//! Several clients on a server that they can overload.

use std::{
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{
    StreamExt,
    stream::{select_all, unfold},
};
use quorumlock::{Locker, NodeState};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
    time::{Instant, sleep, sleep_until},
};

use super::used;
use crate::support::{
    load::{Call, Load},
    mysql::MySql,
    timing::{HOUR, SECS},
};

const PER_PACKET: Duration = Duration::from_millis(20);

/// When the server has served the packets so far. `None` while it has its full speed.
type FreeAt = Arc<Mutex<Option<Instant>>>;

async fn forward(mut client: TcpStream, port: u16, free_at: FreeAt) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut requests, mut to_client) = client.split();
    let (mut replies, mut to_server) = server.split();

    let delay_requests = async {
        let mut buffer = vec![0; 65_536];
        while let length @ 1.. = requests.read(&mut buffer).await? {
            let done = free_at.lock().unwrap().as_mut().map(|free_at| {
                *free_at = Instant::now().max(*free_at) + PER_PACKET;
                *free_at
            });
            if let Some(done) = done {
                sleep_until(done).await;
            }
            to_server.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = delay_requests => result,
        result = copy(&mut replies, &mut to_client) => result.map(drop),
    }
}

/// Connects three clients that hold a lock each, and then slows the server down.
async fn slow_server(server: &MySql, give_up_after: Duration) -> Load {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("mysql://root@{}/app?ssl-mode=DISABLED", listener.local_addr().unwrap());
    let free_at = FreeAt::default();
    let (port, shared) = (server.port(), Arc::clone(&free_at));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, port, Arc::clone(&shared)));
        }
    });

    let mut clients = Vec::new();
    for _ in 0..3 {
        clients.push(Locker::open(&url).await.unwrap());
    }
    let load = Load::new(clients, Call::Run, give_up_after).await;
    *free_at.lock().unwrap() = Some(Instant::now());
    load
}

#[tokio::test]
#[ignore = "slow"]
async fn burst_is_served_and_costs_no_held_lock() {
    let server = used(MySql::start());
    let mut load = slow_server(&server, HOUR).await;
    let (outcomes, ()) = tokio::join!(load.burst(90), sleep(SECS(12)));
    assert!(outcomes.errors.is_empty(), "{:?}", outcomes.errors);
    assert_eq!(load.lost_locks(), 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn service_recovers_from_a_long_spike() {
    // The server can serve about 20 calls per second.
    let server = used(MySql::start());
    let mut load = slow_server(&server, SECS(5)).await;
    load.offer(100, 20).await;
    load.offer(5, 20).await;

    let outcomes = load.offer(5, 4).await;
    assert!(outcomes.errors.is_empty() && outcomes.successes >= 15, "{outcomes:?}");
    assert_eq!(load.lost_locks(), 0);
}

#[tokio::test]
#[ignore = "slow"]
async fn overload_leaves_the_clients_ready() {
    let server = used(MySql::start());
    let mut load = slow_server(&server, HOUR).await;
    let clients = load.clients().to_vec();
    let watch = async {
        let mut events = select_all(clients.iter().map(|client| {
            unfold(client.node_events(), async |mut events| Some((events.next().await?, events)))
                .boxed()
        }));
        while let Some(status) = events.next().await {
            assert_eq!(status.state, NodeState::Voting);
        }
    };
    tokio::select! {
        outcomes = load.offer(100, 20) => assert!(outcomes.successes > 0),
        () = watch => unreachable!(),
    }
}
