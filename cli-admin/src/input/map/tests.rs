use super::*;
use crate::input::{slots, table};

const TABLE: &str = "ring old  epoch 2  checksum ab\nhash xxh3-64  seed 7  tags off\n\nNODE  ZONE\na  z1\n\n\
    (ffffffffffffffff,7fffffffffffffff]  a b\n(7fffffffffffffff,ffffffffffffffff]  b a\n";
const JSON: &str = r#"{"hash": "xxh3-64", "seed": "7", "slot_bits": 1, "ranges": [
    {"slot": 0, "replicas": ["a", "b"]},
    {"slot": 1, "replicas": ["b", "a"]}]}"#;

fn parse(bytes: impl AsRef<[u8]>) -> Result<Map, String> {
    Map::parse(&table::decode(bytes.as_ref()).unwrap())
}

fn assignment(bytes: impl AsRef<[u8]>) -> Result<String, String> {
    let rows = parse(bytes)?.rows.into_iter();
    let rows = rows.map(|row| format!("{}={}", slots::to_text(&row.slots), row.nodes.join("+")));
    Ok(Vec::from_iter(rows).join(" "))
}

#[test]
fn a_map_reads_the_same_however_it_was_saved() {
    for text in [
        "0-6,a,b\n7,b,a",
        "slots,nodes\r\n0-6,a b\r\n7,\"b,a\"\r\n",
        "sep=;\nShards, 2026;;\n;;\nSlots;Owner;Replica\n'0-6;a;b\n7.0;b;a\nTotal;2;\n",
        "replica 2\tnote\treplica 1\tslot_id\nb\tbig, old\ta\t0 - 6\na\t\tb\t7",
        "replicas,primary,first,last\n\"{b,a}\",a,0,6\n\"{a,b}\",b,7,7",
        "0,6,a,b\r7,7,b,a",
        "# by hand\n0-6   a  b\n\n  7   b  a\n",
        " slot | nodes\n------+------\n 0-6  | {a,b}\n 7    | {b,a}\n(2 rows)\n",
        "Bereich;Knoten\n0-6;a,b\n7;b,a",
        ",slots,nodes\n0,0-6,a b\nnodes,slots\nb a,7",
    ] {
        let marked = format!("\u{feff}{text}");
        let wide = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
        for bytes in [text.as_bytes(), marked.as_bytes(), &wide] {
            assert_eq!(assignment(bytes).as_deref(), Ok("0-6=a+b 7=b+a"), "{text}");
        }
    }
}

#[test]
fn rows_keep_the_lines_of_their_file() {
    let csv = "# map\r\nslot,node,note\r\n\r\n0,a,\"two\r\nlines\"\r\n\r\n1,b";
    for (text, lines) in [(csv, [4, 7]), (TABLE, [7, 8]), (JSON, [2, 3])] {
        let rows = parse(text).unwrap().rows;
        assert_eq!(Vec::from_iter(rows.iter().map(|row| row.line)), lines);
    }
}

#[test]
fn an_unreadable_or_ambiguous_map_is_refused_with_its_line() {
    for (text, start) in [
        ("slot,node\n", "no line assigns"),
        (
            "0,a\n5-Jan,b",
            "line 2: expected slots such as 7 or 0-63, found \"5-Jan\"",
        ),
        ("0,a\n1.000,b", "line 2: expected slots"),
        ("0,a\n-1,b", "line 2: expected slots"),
        ("=\"0-1\",a\n2,b", "line 1: expected slots"),
        ("0,a,\"b\n1,b,a\n2,a,b", "line 1: unterminated quote"),
        ("0,a\n1,", "line 2: slots \"1\" have no node"),
        (
            "slot,owner,replica\n0,,b c",
            "line 2: slots \"0\" have no owner",
        ),
        ("0,\u{1b}c", "line 1: \"\\u{1b}c\" is not"),
        (
            &TABLE.replace("b a\n", "b a  ->  b c\n"),
            "line 8: slot 1 was moving",
        ),
        (
            &TABLE.replace("(7f", "(bf"),
            "line 8: the range is not one slot",
        ),
        (
            &JSON.replace("0,", "0, \"target\": [\"c\"],"),
            "line 2: slot 0 was moving",
        ),
        (&JSON[..70], "not the JSON"),
    ] {
        let error = parse(text).unwrap_err();
        assert!(error.starts_with(start), "{text}: {error}");
    }
}

#[test]
fn a_refusal_names_a_cause_only_if_the_cell_shows_it() {
    let nodetool = "Address  Rack  Status  Token\n10.0.0.1  r1  Up  -9223372036854775808\n10.0.0.2  r1  Up  3074457345618258602";
    for (text, blames_spreadsheet, blames_tokens) in [
        ("0,a\n5.12E+02,b", true, false),
        ("0,a\n5-Jan,b", true, false),
        ("0,a\n1/5/2026,b", true, false),
        ("0,a\n1x,b", false, false),
        ("0,a\n-1,b", false, false),
        ("-1,a\n0,b", false, false),
        ("-9223372036854775808,a\n0,b", false, true),
        (
            "token,node\n-9223372036854775808,a\n-3074457345618258603,b",
            false,
            true,
        ),
        ("start,end,node\n0,3074457345618258602,a", false, true),
        (nodetool, false, true),
        ("a,0-6,1767225600000\nb,7,1767225600000", false, false),
    ] {
        let error = parse(text).unwrap_err();
        let blames = (error.contains("spreadsheet"), error.contains("hash token"));
        assert_eq!(blames, (blames_spreadsheet, blames_tokens), "{error}");
    }
    for id in ["0", "e"].map(|digit| digit.repeat(40)) {
        let nodes =
            format!("{id} 10.0.0.1:6379@16379 master - 0 1767225600000 1 connected 0-16383");
        let error = parse(nodes).unwrap_err();
        assert!(error.contains("Redis Cluster's node list"), "{error}");
    }
}

#[test]
fn a_dump_fits_only_a_ring_that_puts_keys_into_the_same_slots() {
    let ring = RingStatus {
        slot_bits: 1,
        hash: "xxh3-64".to_owned(),
        seed: 7,
        ..RingStatus::default()
    };
    let edits: [fn(&mut RingStatus); 4] = [
        |ring| ring.slot_bits = 2,
        |ring| ring.hash = "md5-64".to_owned(),
        |ring| ring.seed = 0,
        |ring| ring.hash_tags = true,
    ];
    for text in [TABLE, JSON] {
        assert_eq!(assignment(text).unwrap(), "0=a+b 1=b+a");
        let map = parse(text).unwrap();
        assert_eq!(map.check(&ring), Ok(None));
        for edit in edits {
            let mut other = ring.clone();
            edit(&mut other);
            assert!(map.check(&other).is_err(), "{other:?}");
        }
    }
    let older = parse(TABLE.replace("hash xxh3-64  seed 7  tags off\n", "")).unwrap();
    assert!(older.check(&ring).unwrap().is_some());
}
