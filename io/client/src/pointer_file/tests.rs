use std::os::unix::fs::PermissionsExt as _;

use super::*;

const TEXT: &str = "url = quorate://a/b";

fn named(name: &str) -> Option<PointerFile> {
    PointerFile::named(name.as_bytes())
}

fn open(path: &Path) -> Result<Target, String> {
    named(path.to_str().unwrap()).unwrap().read().map_err(|error| error.problem)
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
fn names_and_uris_are_recognized_by_their_extension() {
    let found = |name| named(name).map(|it| (it.path, it.is_read_only));
    let file = |is_read_only| Some(("/a b.quorate".into(), is_read_only));
    assert_eq!(found("/a b.quorate"), file(false));
    assert_eq!(found("file://localhost/a%20b.quorate#x"), file(false));
    assert_eq!(found("file:///a%20b.quorate?cache=shared&mode=ro"), file(true));
    for other in ["", ":memory:", "a.quorate/b", "file:a?b=c.quorate", "file:a.quorate?mode=memory"]
    {
        assert_eq!(named(other), None, "{other}");
    }
}

#[test]
fn url_is_recognized_also_as_a_driver_has_made_it_a_path() {
    for name in ["quorate://a,b:1/shop", "/srv/app/quorate:/a,b:1/shop"] {
        let mut file = named(&format!("{name}?token=secret&deterministic=F,g&mode=ro")).unwrap();
        let target = file.read().unwrap();
        assert_eq!((file.path.to_str(), file.is_read_only), (Some("quorate://a,b:1/shop"), true));
        assert_eq!((target.database.as_str(), target.options.servers.len()), ("shop", 2));
        assert_eq!(target.options.token.as_deref(), Some("secret"));
        assert_eq!(target.deterministic, ["f", "g"]);
    }
    assert_eq!(named("/srv/quorate:/shop").unwrap().path.to_str(), Some("quorate:///shop"));
    assert_eq!(named("/srv/inquorate:/shop"), None);
    let error = named("quorate://a/b?token=secret&typo").unwrap().read().unwrap_err().to_string();
    assert!(error.contains("typo") && !error.contains("secret"), "{error}");
}

#[test]
fn token_is_accepted_only_from_a_private_or_separate_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.quorate");
    fs::write(directory.path().join("token"), "secret\n").unwrap();
    let token = |text, mode| {
        fs::write(&path, text).unwrap();
        set_mode(&path, mode);
        open(&path).map(|target| target.options.token.unwrap())
    };
    assert_eq!(token("# Shop\nurl=quorate://a/b\ntoken-file = token", 0o644).unwrap(), "secret");
    assert_eq!(token("url = quorate://a/b?token=secret", 0o600).unwrap(), "secret");
    assert!(token("url = quorate://a/b?token=secret", 0o640).unwrap_err().contains("chmod 600"));
    assert!(!token("token = secret", 0o600).unwrap_err().contains("secret"));
}

#[test]
fn copy_is_refused_and_whatever_a_person_has_written_is_not() {
    let directory = tempfile::tempdir().unwrap();
    let [original, other, moved] =
        ["a", "b", "c"].map(|it| directory.path().join(format!("{it}.quorate")));
    fs::write(&original, TEXT).unwrap();
    open(&original).unwrap();
    let stamped = fs::read_to_string(&original).unwrap();
    fs::copy(&original, &other).unwrap();
    (0..2).for_each(|_| assert!(open(&other).unwrap_err().contains("is a copy")));
    for text in [TEXT, &stamped.replace("a/b", "a/c"), &format!("{stamped}prefer-server = *")] {
        fs::write(&other, text).unwrap();
        (0..2).for_each(|_| _ = open(&other).unwrap());
    }
    set_mode(&original, 0o600);
    fs::rename(&original, &moved).unwrap();
    open(&moved).unwrap();
    assert_eq!(fs::read_to_string(&moved).unwrap(), stamped);
}

#[test]
fn copy_in_place_of_its_original_is_reported_once() {
    let directory = tempfile::tempdir().unwrap();
    let [original, backup] = ["a.quorate", "a.bak"].map(|it| directory.path().join(it));
    fs::write(&original, TEXT).unwrap();
    open(&original).unwrap();
    fs::copy(&original, &backup).unwrap();
    fs::rename(&backup, &original).unwrap();
    assert!(open(&original).unwrap_err().contains("put in its place"));
    open(&original).unwrap();
}

#[test]
fn read_only_file_stays_as_it_is_and_is_told_from_a_later_copy() {
    let directory = tempfile::tempdir().unwrap();
    let [original, copy] = ["a.quorate", "b.quorate"].map(|it| directory.path().join(it));
    let text = "url = quorate://a/deployed";
    fs::write(&original, text).unwrap();
    set_mode(&original, 0o444);
    (0..2).for_each(|_| _ = open(&original).unwrap());
    assert_eq!(fs::read_to_string(&original).unwrap(), text);
    fs::copy(&original, &copy).unwrap();
    assert!(open(&copy).unwrap_err().contains("is a copy"));
}

fn utf16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[test]
fn byte_order_mark_changes_neither_a_pointer_file_nor_its_token() {
    let directory = tempfile::tempdir().unwrap();
    let [path, copy, token] =
        ["a.quorate", "b.quorate", "token"].map(|it| directory.path().join(it));
    let text = format!("\u{feff}{TEXT}\r\ntoken-file = token\r\n");
    fs::write(&path, &text).unwrap();
    for bytes in ["\u{feff}secret\r\n".into(), utf16("secret\r\n")] {
        fs::write(&token, bytes).unwrap();
        let target = open(&path).unwrap();
        assert_eq!((&*target.database, target.options.token.as_deref()), ("b", Some("secret")));
    }
    assert!(fs::read_to_string(&path).unwrap().starts_with(&text));
    fs::copy(&path, &copy).unwrap();
    assert!(open(&copy).unwrap_err().contains("is a copy"));
}

#[test]
fn pointer_file_in_utf16_is_refused_and_stays_as_it_is() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.quorate");
    fs::write(&path, utf16(TEXT)).unwrap();
    assert!(open(&path).unwrap_err().contains("save the file in UTF-8"));
    assert_eq!(fs::read(&path).unwrap(), utf16(TEXT));
}

#[test]
fn invisible_character_in_a_setting_or_a_token_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("a.quorate");
    fs::write(&path, format!("# Shop\n{TEXT}\u{200b}\n")).unwrap();
    assert!(open(&path).unwrap_err().contains("line 2 has the invisible character U+200B"));
    fs::write(&path, format!("{TEXT}\ntoken-file = token")).unwrap();
    fs::write(directory.path().join("token"), "secret\u{200b}").unwrap();
    let error = open(&path).unwrap_err();
    assert!(error.contains("U+200B") && !error.contains("secret"), "{error}");
}

#[test]
fn line_that_would_be_misread_is_refused_with_its_cause() {
    for (text, problem) in [
        ("# Shop\rurl = quorate://a/b\r", "line 1 has a carriage return"),
        ("# Ada's\nprefer-server = \"regexp\"", "line 2 has quotes or a comment"),
        ("token-file =", "line 1 has no file name"),
        ("deterministic = f # pure", "line 1 has quotes or a comment"),
    ] {
        assert!(Settings::of_text(text).is_err_and(|it| it.starts_with(problem)), "{text}");
    }
    assert!(
        Settings::of_text("token-file = Ada's\u{3000}#1\nurl = quorate://a/b?tls-ca=it's").is_ok()
    );
    let empty = tempfile::NamedTempFile::new().unwrap();
    let settings = Settings::of_text(&format!("{TEXT}\ntoken-file = {}", empty.path().display()));
    assert!(settings.unwrap().resolve(Path::new("/"), true).unwrap_err().contains("is empty"));
}
