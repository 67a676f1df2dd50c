//! Rewrites a client's script, so that the keys and cursors of its commands are checked.

use std::sync::LazyLock;

use bytes::Bytes;

/// The parts of `lua/wrapper.lua` around its layers and the script's digest.
static WRAPPER: LazyLock<[String; 3]> = LazyLock::new(|| {
    let code = one_line(include_str!("../../lua/wrapper.lua"));
    let (start, rest) = code.split_once("<layers>").expect("the wrapper has them");
    let (middle, end) = rest.split_once("<digest>").expect("the wrapper has one");
    [start, middle, end].map(str::to_owned)
});
static STRICT: LazyLock<String> = LazyLock::new(|| one_line(include_str!("../../lua/strict.lua")));
static CURSOR: LazyLock<String> = LazyLock::new(|| one_line(include_str!("../../lua/cursor.lua")));

fn one_line(source: &str) -> String {
    let lines = source.lines().map(str::trim);
    let code = lines.filter(|line| !line.is_empty() && !line.starts_with("--"));
    String::from_iter(code.flat_map(|line| [line, " "]))
}

/// Puts the wrapper on the first line of code. `None` if a call with `args` needs no checks.
/// `has_tags` is whether the ring hashes only a key's tag.
pub(crate) fn wrap(
    body: &[u8],
    args: &[Bytes],
    digest: &[u8],
    is_strict: bool,
    has_tags: bool,
) -> Option<Bytes> {
    let has_scan = |text: &[u8]| {
        text.windows(4)
            .any(|window| window.eq_ignore_ascii_case(b"scan"))
    };
    let scans = has_scan(body)
        || args
            .iter()
            .any(|arg| arg.len() == "sscan".len() && has_scan(arg));
    if !scans && !is_strict {
        return None;
    }
    let cursor = if scans { CURSOR.as_bytes() } else { b"" };
    let strict = if is_strict { STRICT.as_bytes() } else { b"" };
    let is_shebang = |line: &&[u8]| line.starts_with(b"#!");
    let first = body.split_inclusive(|byte| *byte == b'\n').next();
    let (shebang, code) = body.split_at(first.filter(is_shebang).map_or(0, <[u8]>::len));
    let [start, middle, end] = WRAPPER.each_ref().map(String::as_bytes);
    let tags = format!("local has_tags = {has_tags} ");
    let parts = [
        shebang,
        start,
        tags.as_bytes(),
        cursor,
        strict,
        middle,
        digest,
        end,
        code,
    ];
    Some(parts.concat().into())
}
