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
fn even_a_brief_overlap_is_drawn() {
    for (second_grant, overlaps) in [(SECOND, false), (SECOND - 1, true)] {
        let grants =
            [grant("hot", (1, 0), 0, SECOND), grant("hot", (2, 0), second_grant, 100 * SECOND)];
        let svg = timeline(&history(grants), &[]);
        assert_eq!(svg.contains(r#"class="overlap""#), overlaps);
        assert_eq!(svg.contains(">never<"), !overlaps);
    }
}

#[test]
fn outage_is_labelled_with_its_length() {
    let failed = |since| {
        let call = Call::Acquire(Recipe::Probe);
        (
            since + 5 * SECOND,
            1,
            Event::Returned { call, since, outcome: Outcome::Unavailable(String::new()) },
        )
    };
    let svg = timeline(&history([failed(SECOND), failed(7 * SECOND)]), &[]);
    assert!(svg.contains(r#"class="outage""#) && svg.contains(">11 s<"), "{svg}");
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
