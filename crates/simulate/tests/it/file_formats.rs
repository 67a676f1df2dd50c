//! Files saved by editors and spreadsheets give the clean file's records, or a precise error.

use std::cell::RefCell;

use annulus_simulate::{
    InputError,
    lines::Lines,
    progress::{Progress, Silent},
    scenario::Options,
};

const CLEAN: &str = "key,bytes,requests\nx,1000,12\nz,5,6\nw,7,8\n";

fn read(content: impl AsRef<[u8]>, raw: bool) -> Result<Vec<(Vec<u8>, u64, u64)>, InputError> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, content).expect("written");
    let options = Options {
        trace: Some(file.path().into()),
        raw_keys: Some(raw),
        ..Options::default()
    };
    let mut rows = Vec::new();
    options.source()?.visit(&Silent, |row| {
        rows.push((row.key.to_vec(), row.bytes, row.requests))
    })?;
    Ok(rows)
}

#[test]
fn spreadsheet_and_editor_variants_of_a_trace_parse_to_the_same_records() {
    let expected = [
        (b"x".to_vec(), 1000, 12),
        (b"z".to_vec(), 5, 6),
        (b"w".to_vec(), 7, 8),
    ];
    for (from, to) in [
        (",", ";"),
        (",", "\t"),
        (",", "|"),
        (",", " , "),
        ("\n", "\r"),
        ("\n", "\r\n"),
        ("\n", ",\n"),
        ("\n", "\n  \n,,\n"),
        ("1000", "1e3"),
        ("12", "12.0"),
        ("x", " \"x\" "),
        ("key", "Requests,,\n# \"May\n,,\nkey"),
        ("key", "sep=,\nKEY"),
        ("8\n", "8\nTotal,1012,26\n,,\n"),
    ] {
        for clean in [CLEAN, CLEAN.split_once('\n').expect("a header").1] {
            let form = clean.replace(from, to);
            assert_eq!(read(&form, false).expect(&form), expected, "{form:?}");
            let wide: Vec<_> = format!("\u{feff}{form}")
                .encode_utf16()
                .flat_map(u16::to_le_bytes)
                .collect();
            assert_eq!(read(wide, false).expect(&form), expected, "{form:?}");
        }
    }
}

#[test]
fn ambiguous_trace_rows_are_rejected_with_the_line_number_and_reason() {
    for (form, cause) in [
        (
            CLEAN.replace("1000", "1.000"),
            "line 2: bytes is \"1.000\", which could",
        ),
        (
            format!("{CLEAN}Total,1,1"),
            "line 5: \"Total\" could be a totals row",
        ),
        (
            format!("{CLEAN}Gesamt,1012,26"),
            "line 5: \"Gesamt\" could be a totals row",
        ),
        ("a;one;1\nb;1;1".into(), "line 1: bytes is \"one\""),
        ("\"a,1,1".into(), "line 1: unterminated quote"),
        (
            "Title\nkey,requests\na,1".into(),
            "line 2: the header has no",
        ),
        (
            "key,bytes,bytes,requests".into(),
            "line 1: the header has two",
        ),
    ] {
        let error = read(form.replace('\n', "\r\n"), false)
            .expect_err(&form)
            .to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn raw_and_quoted_trace_keys_are_preserved_byte_for_byte() {
    let keys = |text, raw| {
        read(text, raw)
            .expect("a trace")
            .into_iter()
            .map(|row| row.0)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        keys(" a ,1,1\r\nTotal,1,1\r\n", true),
        [" a ", "Total"].map(str::as_bytes)
    );
    assert_eq!(
        keys("\" a;b \",1,1\ntotal,5,5\né,1,1\ne\u{301},1,1", false),
        [" a;b ", "total", "é", "e\u{301}"].map(str::as_bytes)
    );
}

#[test]
fn crlf_split_across_reads_is_one_line_end() {
    let input = std::io::BufReader::with_capacity(1, &b"first\r\nb"[..]);
    let mut lines = Lines::new(input, "keys", false, &Silent).expect("text");
    for expected in [Some((1, &b"first"[..])), Some((2, b"b")), None] {
        assert_eq!(lines.next_key().expect("text"), expected);
    }
}

#[test]
fn the_marks_of_concatenated_files_are_no_part_of_a_key() {
    let text = "\u{feff}\u{feff}a\r\n\u{feff}\u{feff}b";
    let mut lines = Lines::new(text.as_bytes(), "keys", false, &Silent).expect("text");
    for expected in [Some((1, &b"a"[..])), Some((2, b"b")), None] {
        assert_eq!(lines.next_key().expect("text"), expected);
    }
}

#[test]
fn each_line_of_a_request_log_is_one_request() {
    let requests = |bytes| {
        // Only one of a key's records has its size.
        [("x", bytes), ("z", bytes), ("x", 0)]
            .map(|(key, bytes)| (key.as_bytes().to_vec(), bytes, 1))
    };
    for (log, bytes) in [
        ("x\nz\nx", 0),
        ("\"x\"\r\n\r\n z \r\nx\r\n", 0),
        ("May\nKey\nx\n\"z\"\nx\n", 0),
        ("time;key\n1;x\n2;z\n3;x\n", 0),
        ("key,bytes,op\nx,5,get\nz,5,get\nx,5,set\n", 5),
        ("key,bytes\nx,5\nz,5\nx,5\nTotal,15\n", 5),
    ] {
        assert_eq!(read(log, false).expect(log), requests(bytes), "{log:?}");
    }
    let long = read("a\nb\n".repeat(150), false).expect("a log");
    assert_eq!(long.len(), 300);
    assert_eq!(read("a\nb\na\nb\nkey\na\n", false).unwrap().len(), 6);
}

#[test]
fn a_file_that_may_not_be_a_request_log_is_refused() {
    for (text, cause) in [
        ("a\nb\n", "line 1: there is no column"),
        (
            "key,bytes,hits\na,1,7\nb,1,9\n",
            "line 1: there is no column",
        ),
        ("1 a 512\n1 a 512\n", "line 1: 1 columns"),
        ("a,7\na,7\n", "line 1: 2 columns"),
    ] {
        let error = read(text, false).expect_err(text).to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn a_key_list_with_repeats_points_to_the_trace_flag_once() {
    struct Notes(RefCell<Vec<(u64, bool)>>);

    impl Progress for Notes {
        fn start(&self, _: &str, _: Option<u64>) {}
        fn at(&self, _: u64) {}
        fn note(&self, _: &str, line: u64, message: &str) {
            self.0
                .borrow_mut()
                .push((line, message.contains("--trace")));
        }
    }

    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, "a\nb\na\nc\nb\n").expect("written");
    let options = Options {
        keys: Some(file.path().into()),
        ..Options::default()
    };
    let notes = Notes(RefCell::default());
    let source = options.source().expect("valid");
    source.visit(&notes, |_| {}).expect("a list");
    assert_eq!(notes.0.into_inner(), [(3, true)]);
}
