use super::*;

const TEXT: &str = "name = café\r\n";

fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(to_bytes).collect()
}

#[test]
fn byte_order_mark_selects_the_encoding_and_is_dropped() {
    let marked = format!("\u{feff}{TEXT}").into();
    for bytes in [TEXT.into(), marked, utf16(TEXT, u16::to_le_bytes), utf16(TEXT, u16::to_be_bytes)]
    {
        assert_eq!(decode(&bytes).unwrap(), TEXT);
        assert_eq!(decode_lossy(&bytes), TEXT);
    }
}

#[test]
fn invalid_bytes_are_refused_with_their_line() {
    let error = decode(b"a\r\n\r\ncaf\xe9\r\n").unwrap_err();
    assert_eq!(error.to_string(), "line 3: invalid UTF-8; save the file in UTF-8");
    let cut_off = [utf16("a\n", u16::to_le_bytes), vec![b'b']].concat();
    assert_eq!(decode(&cut_off), Err(EncodingError { line: 2, encoding: "UTF-16LE" }));
}

#[test]
fn verbatim_text_keeps_its_mark_and_is_only_utf8() {
    assert_eq!(decode_verbatim("\u{feff}a ".as_bytes()).unwrap(), "\u{feff}a ");
    assert_eq!(decode_verbatim(&utf16("a", u16::to_le_bytes)).unwrap_err().line, 1);
}

#[test]
fn every_certificate_of_a_joined_file_begins_its_line() {
    let joined = b"\xef\xbb\xbfcaf\xe9\r\n  -----BEGIN A\r\xef\xbb\xbf-----BEGIN B \r\n";
    assert_eq!(decode_keys(joined), "caf\u{fffd}\n-----BEGIN A\n-----BEGIN B");
}

#[test]
fn invisible_characters_are_named_and_visible_ones_are_not() {
    for (value, name) in [
        ("\u{feff}a", "byte order mark"),
        ("a ", "space or tab"),
        ("\ta", "space or tab"),
        ("cafe\u{301}", "accent"),
        ("a\r", "U+000D"),
        ("a\0", "U+0000"),
        ("a\u{a0}b", "U+00A0"),
        ("a\u{200b}", "U+200B"),
    ] {
        assert!(Invisible::find(value).unwrap().to_string().contains(name), "{value:?}");
    }
    for value in ["", "correct horse", "pässwörd", "รหัสผ่าน"] {
        assert_eq!(Invisible::find(value), None, "{value}");
    }
}
