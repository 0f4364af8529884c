use super::{
    super::{Effect, Entry, Plan, Profile, check},
    *,
};

fn history(events: impl IntoIterator<Item = (Micros, ClientId, Event)>) -> History {
    let plan = Plan { prefix: "p:".to_owned(), recipes: Vec::new(), ..Plan::with_all_recipes(1) };
    let entries = events.into_iter().map(|(at, client, event)| Entry { at, client, event });
    let mut entries: Vec<_> = entries.collect();
    entries.sort_by_key(|entry| entry.at);
    let profile = Profile::new("<&>\0", 1, plan.ttl);
    History::new(plan, profile, entries)
}

fn grant(lock: &str, hold: (ClientId, u32), since: Micros, until: Micros) -> (u64, u32, Event) {
    let lock = format!("p:{lock}");
    let mode = Mode::Exclusive;
    (since, hold.0, Event::Granted { hold, lock, mode, token: None, since, until })
}

fn fault(name: &str) -> (Micros, ClientId, Event) {
    let name = name.to_owned();
    let effects = vec![Effect::Stall];
    let fault = Fault { name, effects, nodes: vec![0], client: None, lock: None };
    (0, 0, Event::FaultBegan { id: (0, 0), fault })
}

fn draw(history: &History) -> String {
    timeline(history, &check(history))
}

#[test]
fn only_contended_and_violated_locks_have_rows() {
    let locks = ["set-b", "settled", "new-1", "new-2", "new-2"];
    let grants = locks.into_iter().zip(1..).map(|(lock, id)| grant(lock, (id, 0), 1, SECOND));
    let svg = draw(&history(grants));
    let rows = ["set-b", "settled", "new-1", "new-2", "Exclusion"];
    assert_eq!(rows.map(|row| svg.contains(&format!(">{row}<"))), [true, false, false, true, true]);
}

#[test]
fn text_is_escaped() {
    let svg = draw(&history([fault("a<b")]));
    assert!(svg.contains("<title>&lt;&amp;&gt;�,") && svg.contains(">a&lt;b<"), "{svg}");
}

#[test]
fn ticket_ends_with_the_next_grant_or_its_expiry() {
    let detach = |at, hold| (at, 1, Event::Detached { hold, ticket: String::new(), until: at + 9 });
    let grants = [grant("ticket", (1, 0), 0, 1), grant("ticket", (1, 1), 5, 6)];
    let history = history(grants.into_iter().chain([detach(1, (1, 0)), detach(6, (1, 1))]));
    assert_eq!(tickets(&history), [("p:ticket", 1, 5), ("p:ticket", 6, 15)]);
}

#[test]
fn size_does_not_grow_with_the_history() {
    let hold = |id: u32| {
        let at = u64::from(id) * SECOND;
        let hold = (id % 7 + 1, id);
        [grant("hot", hold, at, at + 9), (at + 5, hold.0, Event::Ended { hold, is_lost: true })]
    };
    let size = timeline(&history((0..50_000).flat_map(hold)), &[]).len();
    assert!(size < 20_000, "{size}");
}
