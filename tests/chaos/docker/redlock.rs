//! The same ledger under rslock, which runs in each client process and uses the same links.
//!
//! It follows rslock's README: acquire with a TTL, work, release. rslock has no fencing tokens.

use quorumlock::{
    FencingToken,
    conformance::chaos::{
        Audit, Stored,
        workload::{Bank, Dice, transfer},
    },
};
use rslock::LockManager;
use tokio::time::sleep;

use crate::{
    bank::RedisBank,
    worker::{Nodes, Start},
};

pub(crate) const LEDGER: &str = "rslock";
/// The list of the transfers whose write the bank has acknowledged.
const ACKNOWLEDGED: &str = "rslock:acknowledged";
/// A fence accepts every write if they all have the same token.
const NO_TOKEN: FencingToken = FencingToken::new(1);

pub(crate) async fn run(Start { role, nodes, bank, .. }: Start) {
    let Nodes::Named(nodes) = nodes else { panic!("the containers have names") };
    let manager = LockManager::new(nodes.into_iter().map(|(_, url)| url).collect());
    let bank = RedisBank::new(&bank, LEDGER, role.id);
    let dice = Dice::new(role.plan.seed ^ u64::from(role.id));
    let pause = role.plan.transfer_pause;

    for number in 0..u32::MAX {
        sleep(dice.up_to(pause * 2)).await;
        let Ok(guard) = manager.acquire(LEDGER, role.plan.ttl).await else { continue };

        let id = (role.id, number);
        if transfer(&bank, NO_TOKEN, id, &dice, sleep(dice.up_to(pause))).await == Some(Stored::Yes)
        {
            let entry = vec![ACKNOWLEDGED.to_owned(), serde_json::to_string(&id).unwrap()];
            bank.command::<i64>("RPUSH", entry).await;
        }
        guard.release().await;
    }
}

pub(crate) async fn audit(url: &str) -> Audit {
    let bank = RedisBank::new(url, LEDGER, 0);
    let range = [ACKNOWLEDGED, "0", "-1"].map(str::to_owned);
    let ids: Vec<String> = bank.command("LRANGE", range.into()).await.unwrap();
    let replies = ids.iter().map(|id| (serde_json::from_str(id).unwrap(), Stored::Yes));
    Audit::new(replies, &bank.read().await.unwrap())
}
