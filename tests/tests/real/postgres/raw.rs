//! A client that sends single messages, and shows the answers as one line.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use bytes::{Buf as _, BufMut as _};
use quorate_tests::{Lab, RESPONSE_TIMEOUT};

use super::Site;

pub(super) struct Raw {
    stream: TcpStream,
    /// The body of `BackendKeyData`.
    pub(super) key: Vec<u8>,
    /// The fields of the last error.
    pub(super) error: String,
}

pub(super) fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[kind], &u32::try_from(body.len() + 4).unwrap().to_be_bytes()[..], body].concat()
}

pub(super) fn parse(name: &str, sql: &str) -> Vec<u8> {
    message(b'P', format!("{name}\0{sql}\0\0\0").as_bytes())
}

/// Binds the unnamed portal, in the text format.
pub(super) fn bind(statement: &str, values: &[&str]) -> Vec<u8> {
    let mut body = format!("\0{statement}\0\0\0").into_bytes();
    body.put_u16(values.len().try_into().unwrap());
    for value in values {
        body.put_u32(value.len().try_into().unwrap());
        body.put_slice(value.as_bytes());
    }
    body.put_u16(0);
    message(b'B', &body)
}

pub(super) fn execute(rows: u8) -> Vec<u8> {
    message(b'E', &[0, 0, 0, 0, rows])
}

/// Parses, binds and executes.
pub(super) fn run(sql: &str) -> Vec<u8> {
    [parse("", sql), bind("", &[]), execute(0)].concat()
}

fn string(body: &mut &[u8]) -> String {
    let text = body.split_off(..=body.iter().position(|it| *it == 0).unwrap()).unwrap();
    String::from_utf8_lossy(&text[..text.len() - 1]).into_owned()
}

impl Raw {
    pub(super) fn open(lab: &Lab, port: u16) -> Self {
        let stream = lab.inside(1, || TcpStream::connect(("127.0.0.1", port))).expect("a port");
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        Self { stream, key: Vec::new(), error: String::new() }
    }

    pub(super) fn connect(site: &Site, port: u16) -> Self {
        let mut raw = Self::open(&site.lab, port);
        assert_eq!(raw.log_in("app", "demo", &site.token), "Z I", "{}", raw.error);
        raw
    }

    pub(super) fn log_in(&mut self, user: &str, database: &str, password: &str) -> String {
        self.send(
            &message(0, format!("\0\x03\0\0user\0{user}\0database\0{database}\0\0").as_bytes())
                [1..],
        );
        let answer = self.receive(b"RZ");
        if answer != "R 3" {
            return answer;
        }
        self.send(&message(b'p', format!("{password}\0").as_bytes()));
        self.receive(b"Z")
    }

    pub(super) fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("the server reads");
    }

    pub(super) fn query(&mut self, sql: &str) -> String {
        self.send(&message(b'Q', format!("{sql}\0").as_bytes()));
        self.receive(b"Z")
    }

    /// Sends `messages` and a `Sync`.
    pub(super) fn sync(&mut self, messages: &[Vec<u8>]) -> String {
        self.send(&[messages.concat(), message(b'S', &[])].concat());
        self.receive(b"Z")
    }

    /// Reads up to a message of one of the kinds in `last`, or to the end. Mere acknowledgements are left out.
    pub(super) fn receive(&mut self, last: &[u8]) -> String {
        let (mut shown, mut header) = (Vec::new(), [0; 5]);
        while self.stream.read_exact(&mut header).is_ok() {
            let mut body = vec![0; (&header[1..]).get_u32() as usize - 4];
            self.stream.read_exact(&mut body).expect("a whole message");
            let Some(text) = self.show(header[0], &body) else { continue };
            shown.push(format!("{} {text}", char::from(header[0])).trim_end().to_owned());
            if last.contains(&header[0]) {
                break;
            }
        }
        shown.join("|")
    }

    fn show(&mut self, kind: u8, mut body: &[u8]) -> Option<String> {
        let list = |mut body: &[u8], item: fn(&mut &[u8]) -> String| {
            Vec::from_iter((0..body.get_u16()).map(|_| item(&mut body))).join(",")
        };
        Some(match kind {
            b'K' => {
                self.key = body.to_vec();
                return None;
            }
            b'1' | b'2' | b'3' | b'S' => return None,
            b'R' => Some(body.get_u32()).filter(|it| *it != 0)?.to_string(),
            b'E' | b'N' => {
                self.error = String::from_utf8_lossy(body).into_owned();
                self.error.split('\0').find_map(|it| it.strip_prefix('C'))?.to_owned()
            }
            b'C' => string(&mut body),
            b'Z' => char::from(body[0]).to_string(),
            b't' => list(body, |it| it.get_u32().to_string()),
            b'T' => list(body, |it| {
                format!("{}:{}", string(it), (&it.split_off(..18).unwrap()[6..]).get_u32())
            }),
            b'D' => list(body, |it| match usize::try_from(it.get_i32()) {
                Ok(length) => String::from_utf8_lossy(it.split_off(..length).unwrap()).into_owned(),
                Err(_) => "NULL".to_owned(),
            }),
            _ => String::new(),
        })
    }
}
