use super::*;

#[test]
fn an_uneven_map_is_imported_as_it_is_and_nothing_moves() {
    let mut world = declared(1);
    let notes = import(&mut world, "3-15=a 0-2=b", 0).unwrap();
    assert_eq!(owners(&world), "bbbaaaaaaaaaaaaa");
    assert!(notes[0].ends_with("5 of 16 slots"), "{notes:?}");
    assert_eq!(world.next_step(), None);
}

#[test]
fn unused_slots_go_to_the_members_below_their_share() {
    let mut world = declared(1);
    import(&mut world, "0-9=a 10-11=b", 12).unwrap();
    assert_eq!(owners(&world), "aaaaaaaaaabbbbbb");

    let mut world = declared(2);
    import(&mut world, "0-9=ba 10-11=dc", 12).unwrap();
    assert_eq!([9, 10].map(|slot| replicas(&world, slot)), ["ba", "dc"]);
    assert_eq!(world.next_step(), None);
}

#[test]
fn a_wrong_map_is_refused_with_its_line() {
    for (rows, used, expected) in [
        ("", 0, "assigns no slot"),
        (
            "0-6=ab 9-15=ba",
            0,
            "7-8 have no node; the first gap follows the slots of line 1",
        ),
        ("0-7=ab 9-15=ba", 0, "slot 8 has no node"),
        ("1-15=ab", 0, "precedes the slots of line 1"),
        ("0-11=ab", 0, "only 12 slots are used"),
        (
            "0-8=ab 8-15=ba",
            0,
            "line 2: slot 8 is already assigned in line 1",
        ),
        ("0-4294967295=ab", 0, "line 1: slot 16 is out of range"),
        ("0-12=ab", 12, "line 1: slot 12 is out of range"),
        ("0-15=ab", 17, "the ring has only 16"),
        ("0-15=ab 9-8=ab", 0, "line 2: a range"),
        ("0-7=ab 8-15=ax", 0, "line 2: node x is not declared"),
        ("0-7=ab 8-15=aw", 0, "line 2: node w has weight 0"),
        ("0-7=ab 8-15=aa", 0, "line 2: node a is listed twice"),
        ("0-7=ab 8-15=a", 0, "line 2: found 1 node(s)"),
        ("0-7=ab 8-15=abc", 0, "line 2: found 3 node(s)"),
        ("0-7=ab 8-15=ad", 0, "line 2: the replicas are in 1 zone(s)"),
    ] {
        let result = import(&mut declared(2), rows, used);
        assert!(
            matches!(&result, Err(Rejection::BadMap { reason }) if reason.contains(expected)),
            "{rows}: {result:?}"
        );
    }
}
