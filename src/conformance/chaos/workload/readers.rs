//! Readers, and the writers that contend with them for the same names.

use super::{
    super::{
        current,
        history::{Call, Mode},
        plan::Recipe,
    },
    client::Client,
    hold::{Hold, keep_and_end},
};
use crate::{FencedGuard, FencingToken, LockGuard, RunError};

/// The recipes whose locks get readers too, if the plan has them.
const VISITED: [Recipe; 2] = [Recipe::Run, Recipe::AcquireAll];

/// The step of [`Recipe::ReadWrite`].
pub(super) async fn read_or_write(client: &Client) {
    let plan = client.plan();
    let recipe = Recipe::ReadWrite;
    let visited = client.dice.pick(&VISITED);
    if client.dice.chance(20) && plan.recipes.contains(&visited) {
        read(client, recipe, &plan.lock(visited)).await;
    } else if client.dice.chance(65) {
        read(client, recipe, &plan.lock(recipe)).await;
    } else if client.dice.chance(25) {
        downgrade(client, recipe).await;
    } else {
        write(client, recipe).await;
    }
}

/// The step of [`Recipe::Downgrade`].
pub(super) async fn read_or_downgrade(client: &Client) {
    let recipe = Recipe::Downgrade;
    if client.dice.chance(50) {
        read(client, recipe, &client.plan().lock(recipe)).await;
    } else {
        downgrade(client, recipe).await;
    }
}

/// Holds `name` as a reader, with any of the calls that do so.
async fn read(client: &Client, recipe: Recipe, name: &str) {
    let call = Call::Acquire(recipe);
    let since = client.now();
    let locker = client.waiter();

    if client.dice.chance(50) {
        let work = async |guard: &LockGuard, token: FencingToken| {
            Hold::shared(client, guard, token, since).keep_with_work(client.hold_time()).await;
        };
        client.call(call, current::run_shared(&locker, name, work)).await.ok();
        return;
    }

    let acquire = async {
        if client.dice.chance(40) {
            current::try_acquire_shared(&locker, name).await
        } else {
            current::acquire_shared(&locker, name).await
        }
    };
    if let Ok(guard) = client.call(call, acquire).await {
        let lock = (name, current::READER);
        keep_and_end(client, guard, lock, (None, since), client.hold_time()).await;
    }
}

/// Holds the recipe's lock as a plain lock, with or without a token.
async fn write(client: &Client, recipe: Recipe) {
    let name = client.plan().lock(recipe);
    let call = Call::Acquire(recipe);
    let since = client.now();
    let locker = client.waiter();

    if client.dice.chance(50) {
        let work = async |guard: &FencedGuard| {
            Hold::fenced(client, guard, since).keep_with_work(client.hold_time()).await;
            Ok::<(), RunError>(())
        };
        client.call(call, locker.run(&name, work)).await.ok();
        return;
    }

    let acquire = async {
        if client.dice.chance(40) {
            locker.try_acquire(&name).await
        } else {
            locker.acquire(&name).await
        }
    };
    if let Ok(guard) = client.call(call, acquire).await {
        let lock = (&*name, Mode::Exclusive);
        keep_and_end(client, guard, lock, (None, since), client.hold_time()).await;
    }
}

async fn downgrade(client: &Client, recipe: Recipe) {
    let name = client.plan().lock(recipe);
    let call = Call::Acquire(recipe);
    let since = client.now();
    let Ok(writer) = client.call(call, client.waiter().acquire_fenced(&name)).await else { return };
    Hold::fenced(client, &writer, since).keep(client.hold_time()).await;

    // The reader's hold starts with the call, so that a writer in between is an overlap.
    let called = Some(client.now());
    if let Ok(reader) = client.call(call, current::downgrade(&client.locker, writer)).await {
        let lock = (&*name, current::READER);
        let mut hold = Hold::starting_at(called, client, &reader, lock, None, since);
        hold.keep(client.hold_time()).await;
    }
}
