//! The exact bytes of markers that each release stored on real servers.

use super::*;

const V0_1_0: &str = "\
38f511828ec194871b5cc07bed9ec5ab
state: admitted
run_id: 5e1d6370c61d565df60e7e8a58686095d09e4557
node: a
members: a,b,c
max_ttl_ms: 60000
floor: 0";

const V0_1_1_SENTINEL: &str = "\
e9c05ccb73174e83902426ad0283c586
state: admitted
run_id: 65b8c647bd20e70deb7d5b9f644d006319138beb
node: locks
members: locks
max_ttl_ms: 60000
floor: 5000000000000000
longest_ttl_ms: 60000
replid2: 0000000000000000000000000000000000000000
failover: 0";

const V0_1_1_WAITING: &str = "\
dbf6a61f09614dbcbf10305255b57d9e
state: waiting
run_id: 2a8507b4b7c6df89585d3717d709bea2c78bf1b0
node: 127.0.0.1:24739
members: 127.0.0.1:24739
max_ttl_ms: 60000
floor: 0
longest_ttl_ms: 10000
released_max_ttl_ms: 60000";

const V0_1_2_ADMITTED: &str = "\
102a1ba6b645412989706c5cc1b972b2
state: admitted
run_id: 22a4888d052dfc8d48df31969363abcdde0a33f7
node: a
members: a,b,c
max_ttl_ms: 60000
floor: 5000000000000000
longest_ttl_ms: 60000";

const V0_1_2_RETIRED: &str = "\
0e3504d86ef946e8babae1b7071ecaa5
state: waiting
run_id: 4d22660a7a3dda1ea6a4c4c2dea01b6cbc92f1f1
node: 127.0.0.1:23934
members: none, retired by a fleet reset
max_ttl_ms: 3000
floor: 5000000000000065
longest_ttl_ms: 1000";

const V0_1_3_MIRRORED: &str = "\
e2da4d3e51e54b78b01a476ae8d71496
state: admitted
run_id: 8350a259a4190713f19d85d292c5e7586084c5a4
node: 127.0.0.1:29874
members: 127.0.0.1:29874
max_ttl_ms: 60000
floor: 5000000000000000
longest_ttl_ms: 60000
evicted_keys: 18446744073709551615
mirror: ee235eed67134a159231ef8338fa5954
initial: e2da4d3e51e54b78b01a476ae8d71496";

const V0_1_3_FLUSHED: &str = "\
b8e0542d40af4a15a96fcff0bed83346
state: waiting
run_id: 8350a259a4190713f19d85d292c5e7586084c5a4
node: 127.0.0.1:29874
members: 127.0.0.1:29874
max_ttl_ms: 600000
floor: 0
longest_ttl_ms: 600000
released_max_ttl_ms: 600000
evicted_keys: 18446744073709551615
mirror: 21d5f74fecc04c509a0bb02c00524edd
cause: b8e0542d40af4a15a96fcff0bed83346 data loss";

const V0_1_3_RESTARTED: &str = "\
a9c6d51684504f99ba53afcb663540a4
state: admitted
run_id: b8717f1a9357ac33993fb20b2f289b9420f3aa0e
node: 127.0.0.1:29434
members: 127.0.0.1:29434
max_ttl_ms: 60000
floor: 406147329802240
longest_ttl_ms: 60000
initial: f00c4e1dc70d4f36a754afc712442bda
continues: a9c6d51684504f99ba53afcb663540a4 f00c4e1dc70d4f36";

const V0_1_3_RETIRED: &str = "\
5cbaae6e9a7b4aa590f76945640bf202
state: waiting
run_id: b8717f1a9357ac33993fb20b2f289b9420f3aa0e
node: 127.0.0.1:29434
members: none, retired by a fleet reset in favour of a,b,c
max_ttl_ms: 3000
floor: 5000000000000065
longest_ttl_ms: 1000
resets: 5000000000000065";

const V0_1_3_CLEARED: &str = "\
a82e91470e964765b56c02635728e5cc
state: admitted
run_id: 7d6fbbfb68b89f93c5062571cc68e212a37efd29
node: a
members: a,b,c
max_ttl_ms: 60000
floor: 5000000000000129
longest_ttl_ms: 60000
resets: 5000000000000065
initial: aff361aebcee499796bb532cb95dea14
ttls_cleared: 406147281586176";

const STORED: [&str; 10] = [
    V0_1_0,
    V0_1_1_SENTINEL,
    V0_1_1_WAITING,
    V0_1_2_ADMITTED,
    V0_1_2_RETIRED,
    V0_1_3_MIRRORED,
    V0_1_3_FLUSHED,
    V0_1_3_RESTARTED,
    V0_1_3_RETIRED,
    V0_1_3_CLEARED,
];

fn parse(text: &str) -> Marker {
    Marker::parse(text).unwrap()
}

/// Returns the marker in `text` without the lines that have no field.
fn fields(text: &str) -> Marker {
    Marker { others: Vec::new(), ..parse(text) }
}

#[test]
fn stored_markers_are_rewritten_byte_for_byte() {
    for text in STORED {
        assert_eq!(parse(text).to_string(), text);
        for line in text.lines().skip(1) {
            let mut kinds = Line::ALL.iter().filter(|kind| **kind != Line::Id);
            assert!(kinds.any(|kind| kind.value(line).is_some()), "{line} is not in the table");
        }
    }
}

#[test]
fn markers_of_0_1_0_have_only_the_required_lines() {
    let marker = Marker {
        id: "38f511828ec194871b5cc07bed9ec5ab".to_owned(),
        state: MarkState::Admitted,
        run_id: "5e1d6370c61d565df60e7e8a58686095d09e4557".to_owned(),
        node: NodeName::new("a"),
        members: "a,b,c".to_owned(),
        max_ttl_ms: 60_000,
        floor: 0,
        ..Marker::blank()
    };
    assert_eq!(parse(V0_1_0), marker);
    assert_eq!(marker.to_string(), V0_1_0);
    assert_eq!((marker.longest(), marker.lineage()), (60_000, Some(0x38f5_1182_8ec1_9487)));
    assert_eq!((marker.mirror_id(), marker.cause(), marker.is_initial()), (None, None, false));
}

#[test]
fn markers_of_0_1_1_and_0_1_2_have_a_field_for_every_line() {
    for text in [V0_1_1_SENTINEL, V0_1_1_WAITING, V0_1_2_ADMITTED, V0_1_2_RETIRED] {
        assert_eq!(fields(text).to_string(), text);
    }
    let failover = FailoverEpoch { failover: 0, replid2: "0".repeat(40) };
    assert_eq!(parse(V0_1_1_SENTINEL).reign, Some(failover));

    let waiting = parse(V0_1_1_WAITING);
    assert_eq!((waiting.state, waiting.max_ttl_ms), (MarkState::Waiting, 60_000));
    assert_eq!((waiting.longest_ttl_ms, waiting.released_max_ttl_ms), (Some(10_000), Some(60_000)));

    let retired = parse(V0_1_2_RETIRED);
    assert_eq!((retired.floor, retired.recorded_resets().count()), (5_000_000_000_000_065, 0));
    assert_eq!(retired.members, "none, retired by a fleet reset");
}

#[test]
fn eviction_lines_match_those_of_0_1_3() {
    let (mirrored, id) = (parse(V0_1_3_MIRRORED), Some("ee235eed67134a159231ef8338fa5954"));
    assert_eq!((mirrored.evicted, mirrored.mirror_id()), (Some(u64::MAX), id));
    assert!(mirrored.is_initial());
    let written = fields(V0_1_3_MIRRORED).with_mirror_id(id).into_initial();
    assert_eq!(written.to_string(), V0_1_3_MIRRORED);

    let (flushed, id) = (parse(V0_1_3_FLUSHED), Some("21d5f74fecc04c509a0bb02c00524edd"));
    assert_eq!((flushed.mirror_id(), flushed.cause()), (id, Some(Cause::DataLoss)));
    let written = fields(V0_1_3_FLUSHED).with_mirror_id(id).with_cause(Cause::DataLoss);
    assert_eq!(written.to_string(), V0_1_3_FLUSHED);

    for (cause, words) in
        [(Cause::StateEvicted, "evicted state"), (Cause::KeysEvicted, "evicted keys")]
    {
        let text = V0_1_3_FLUSHED.replace("data loss", words) + "\nunmirrored_for_ms: 5000";
        let written = flushed.clone().with_cause(cause).with_unmirrored_for_ms(Some(5_000));
        assert_eq!(written.to_string(), text);
        let read = parse(&text);
        assert_eq!((read.cause(), read.unmirrored_for_ms()), (Some(cause), Some(5_000)));
        assert_eq!(read.without_quarantine_lines(), fields(&text).with_mirror_id(id));
    }
}

#[test]
fn lineage_line_matches_that_of_0_1_3() {
    let restarted = parse(V0_1_3_RESTARTED);
    assert_eq!((restarted.lineage(), restarted.is_initial()), (Some(0xf00c_4e1d_c70d_4f36), false));
    let id = "f00c4e1dc70d4f36a754afc712442bda".to_owned();
    let first = Marker { id, ..fields(V0_1_3_RESTARTED) }.into_initial();
    let written = Marker { id: restarted.id, ..first.clone() }.continuing(&first);
    assert_eq!(written.to_string(), V0_1_3_RESTARTED);
}

#[test]
fn bound_lines_do_not_apply_under_another_marker_id() {
    let copied = |text| Marker { id: ID.to_owned(), ..parse(text) };
    assert!(!copied(V0_1_3_MIRRORED).is_initial());
    assert_eq!(copied(V0_1_3_FLUSHED).cause(), None);
    assert_eq!(copied(V0_1_3_RESTARTED).lineage(), Some(0x0123_4567_89ab_cdef));
}

#[test]
fn setting_a_line_moves_it_behind_unknown_lines() {
    let marker = parse(&format!("{V0_1_0}\nmirror: 0a\nof a later version: x"));
    let expected = format!("{V0_1_0}\nof a later version: x\nmirror: 0b");
    assert_eq!(marker.with_mirror_id(Some("0b")).to_string(), expected);
}

#[cfg(feature = "cli")]
#[test]
fn reset_lines_match_those_of_0_1_3() {
    let resets = [5_000_000_000_000_065];
    assert!(parse(V0_1_3_RETIRED).recorded_resets().eq(resets));
    assert_eq!(fields(V0_1_3_RETIRED).with_resets(&resets).to_string(), V0_1_3_RETIRED);

    let marker = parse(V0_1_2_ADMITTED).with_resets(&[9, 8]);
    let text = format!("{V0_1_2_ADMITTED}\nresets: 9 8\nwatched: by a fleet reset");
    assert_eq!(marker.clone().watched().to_string(), text);
    assert!(parse(&text).recorded_resets().eq([9, 8]));
    assert_eq!(parse(&text).unwatched(), Some(marker.clone()));
    assert_eq!(marker.unwatched(), None);
}

#[cfg(feature = "cli")]
#[test]
fn admit_lines_extend_those_of_0_1_3() {
    use crate::types::OwnerId;

    let cleared = parse(V0_1_3_CLEARED);
    assert_eq!((cleared.ttls_cleared(), cleared.is_initial()), (Some(406_147_281_586_176), false));
    let id = "aff361aebcee499796bb532cb95dea14".to_owned();
    let reset = Marker { id, ..fields(V0_1_3_CLEARED) };
    let reset = reset.with_resets(&[5_000_000_000_000_065]).into_initial();

    let command = OwnerId::parse(ID).unwrap();
    let text = format!("{reset}\nheld_ttl_ms: 9000\nheld_ttl_ms: announced by {ID}");
    assert_eq!(reset.clone().with_announcement(9_000, command).to_string(), text);
    let announced = parse(&text);
    assert_eq!(announced.held_ttl_ms(), Some(9_000));
    assert!(announced.is_announced_by(command) && !announced.is_announced_by(OwnerId::random()));
    let objection = announced.clone().with_held_ttl_ms(Some(70_000));
    assert_eq!(objection.to_string(), format!("{reset}\nheld_ttl_ms: 70000"));

    let admitted = Marker { id: cleared.id, ..announced }.with_held_ttl_ms(None);
    assert_eq!(admitted.with_admit_number(406_147_281_586_176).to_string(), V0_1_3_CLEARED);
}
