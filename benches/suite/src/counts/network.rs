//! Delivers the requests of several clients to several nodes in a reproducible order.
//!
//! The clients share one runtime whose time is paused, so a slow node triggers no timeout. Each
//! round trip has these steps:
//!
//! 1. Each node's [`Proxy`] collects the clients' requests.
//! 2. One node runs them, in its own pseudorandom order of clients. Nodes can therefore propose
//!    different tokens, as they do on a real network.
//! 3. The clients process that node's replies, and step 2 repeats for the next node.

use std::{cell::Cell, io, time::Duration};

use rand::{SeedableRng, rngs::StdRng, seq::SliceRandom};
use tokio::time::sleep;

use super::proxy::Proxy;

const SEED: u64 = 0;
const TICK: Duration = Duration::from_millis(1);

pub struct Network {
    proxies: Vec<Proxy>,
}

impl Network {
    pub fn new(node_urls: &[&str]) -> io::Result<Self> {
        let proxies = node_urls.iter().copied().map(Proxy::new).collect::<io::Result<_>>()?;
        Ok(Self { proxies })
    }

    /// Returns the URLs at which the clients reach the nodes.
    pub fn urls(&self) -> Vec<String> {
        self.proxies.iter().map(Proxy::url).collect()
    }

    /// Delivers messages until `work` completes. Every call uses the same sequence of orders.
    pub async fn run<T>(&mut self, work: impl Future<Output = T>) -> T {
        let is_finished = Cell::new(false);
        let working = async {
            let output = work.await;
            is_finished.set(true);
            output
        };

        // The last round trip completes too, so that every node receives its requests.
        let delivering = async {
            let mut rng = StdRng::seed_from_u64(SEED);
            until_idle().await;
            while !is_finished.get() {
                self.round_trip(&mut rng).await.expect("the nodes should reply");
            }
        };
        let (output, ()) = tokio::join!(working, delivering);
        output
    }

    async fn round_trip(&mut self, rng: &mut StdRng) -> io::Result<()> {
        for proxy in &mut self.proxies {
            proxy.collect_proxied_requests()?;
        }

        let mut order: Vec<_> = self.proxies.iter_mut().collect();
        order.shuffle(rng);
        for proxy in order {
            proxy.deliver_proxied_requests(rng)?;
            until_idle().await;
        }
        Ok(())
    }
}

/// Waits until the clients have processed all replies.
async fn until_idle() {
    // Paused time advances only when no task is runnable. The runtime polls its sockets at that
    // moment too, so the tasks that they wake need a second tick.
    sleep(TICK).await;
    sleep(TICK).await;
}
