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

#[test]
fn stored_markers_are_understood_and_rewritten_whole() {
    for text in STORED {
        // This line is no longer read, so it is copied to the end like any unknown one.
        let (unknown, known): (Vec<_>, Vec<_>) =
            text.lines().partition(|line| line.starts_with("released_max_ttl_ms: "));
        assert_eq!(parse(text).unknown_lines, unknown, "{text}");
        let mut expected = [known, unknown].concat().join("\n");
        if text == V0_1_0 {
            expected.push_str("\nlongest_ttl_ms: 60000");
        }
        assert_eq!(parse(text).to_string(), expected);
    }
}

#[test]
fn order_of_optional_lines_does_not_matter() {
    let lines = [
        "mirror: 0a".to_owned(),
        format!("cause: {ID} evicted keys"),
        "unmirrored_for_ms: 5000".to_owned(),
        format!("since_ms: {ID} 7"),
        "resets: 9 8".to_owned(),
        format!("initial: {ID}"),
        format!("continues: {ID} f00c"),
        "held_ttl_ms: 9000".to_owned(),
        format!("held_ttl_ms: announced by {ID}"),
        "ttls_cleared: 4".to_owned(),
        "watched: by a fleet reset".to_owned(),
        "of a later version: x".to_owned(),
    ];
    let in_order = format!("{V0_1_2_ADMITTED}\n{}", lines.join("\n"));
    let reversed: Vec<_> = lines.into_iter().rev().collect();
    let marker = parse(&format!("{V0_1_2_ADMITTED}\n{}", reversed.join("\n")));

    assert_eq!(marker.to_string(), in_order);
    assert_eq!(marker.unknown_lines, ["of a later version: x"]);
    assert_eq!((marker.held_ttl_ms, marker.announced_by.as_deref()), (Some(9_000), Some(ID)));
    assert_eq!((marker.unmirrored_for_ms, marker.ttls_cleared), (Some(5_000), Some(4)));
    assert_eq!((marker.resets, marker.is_watched), (vec![9, 8], true));
}

#[test]
fn marker_of_format_1_records_its_longest_ttl_in_max_ttl() {
    let marker = Marker {
        id: "38f511828ec194871b5cc07bed9ec5ab".to_owned(),
        state: MarkState::Admitted,
        run_id: "5e1d6370c61d565df60e7e8a58686095d09e4557".to_owned(),
        node: NodeName::new("a"),
        members: "a,b,c".to_owned(),
        max_ttl_ms: 60_000,
        longest_ttl_ms: 60_000,
        ..Marker::blank()
    };
    assert_eq!(parse(V0_1_0), marker);
    assert_eq!(marker.lineage(), Some(0x38f5_1182_8ec1_9487));
}

#[test]
fn quarantine_and_failover_lines_match_those_of_0_1_1() {
    let failover = FailoverEpoch { failover: 0, replid2: "0".repeat(40) };
    assert_eq!(parse(V0_1_1_SENTINEL).failover_epoch, Some(failover));

    let waiting = parse(V0_1_1_WAITING);
    assert_eq!(waiting.state, MarkState::Waiting);
    assert_eq!((waiting.max_ttl_ms, waiting.longest_ttl_ms), (60_000, 10_000));
}

#[test]
fn eviction_lines_match_those_of_0_1_3() {
    let mirrored = parse(V0_1_3_MIRRORED);
    assert_eq!(mirrored.evicted, Some(u64::MAX));
    assert_eq!(mirrored.mirror_id.as_deref(), Some("ee235eed67134a159231ef8338fa5954"));

    for (cause, words) in [
        (Cause::DataLoss, "data loss"),
        (Cause::StateEvicted, "evicted state"),
        (Cause::KeysEvicted, "evicted keys"),
    ] {
        let read = parse(&V0_1_3_FLUSHED.replace("data loss", words));
        assert_eq!(read.cause(), Some(cause));
        assert_eq!(parse(V0_1_3_FLUSHED).with_cause(cause), read);
    }
}

#[test]
fn lineage_and_initial_lines_match_those_of_0_1_3() {
    assert!(parse(V0_1_3_MIRRORED).is_initial());
    let restarted = parse(V0_1_3_RESTARTED);
    assert_eq!((restarted.lineage(), restarted.is_initial()), (Some(0xf00c_4e1d_c70d_4f36), false));

    let id = "f00c4e1dc70d4f36a754afc712442bda".to_owned();
    let first =
        Marker { id, initial_id: None, continues: None, ..restarted.clone() }.into_initial();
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
