//! Runs one replica of a leader election in the namespace of the current kubeconfig context.
//!
//! Start `cargo run --example leader_election` in two terminals, and stop or kill the leader.
//! `kubectl get lease quorumlock-example` shows the holder.
use std::{error::Error, time::Duration};

use quorumlock::Locker;
use quorumlock_kubernetes::KubernetesStore;
use tokio::{
    signal::{
        ctrl_c,
        unix::{SignalKind, signal},
    },
    time::sleep,
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = kube::Client::try_default().await?;
    let namespace = client.default_namespace().to_owned();
    let store = KubernetesStore::new(client, namespace).share("leader", "quorumlock-example");
    // Without a prefix, all applications with a lock named "leader" would share one wait queue.
    let locker = Locker::builder().store(store).key_prefix("example:").connect().await?;
    // Kubernetes stops a pod with SIGTERM.
    let mut terminate = signal(SignalKind::terminate())?;

    println!("waiting for leadership");
    let lead = locker.lead_with("leader", async |term| {
        loop {
            println!("leading with fencing token {}", term.token());
            sleep(Duration::from_secs(1)).await;
        }
    });
    tokio::select! {
        result = lead => result?,
        result = ctrl_c() => result?,
        _ = terminate.recv() => {}
    }
    // Releases the Lease, so that a standby does not have to wait for it to expire.
    locker.shutdown().await;
    Ok(())
}
