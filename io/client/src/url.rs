//! Parses connection URLs of the form `quorate://host,host:port/database?key=value`.

use std::path::PathBuf;
use std::time::Duration;

use quorate_sql::client::Strategy;

use super::wire::PORT;
use super::{ConnectError, Options, ReadConsistency};

/// A parsed connection URL.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct ConnectionUrl {
    pub(super) options: Options,
    pub(super) database: String,
    pub(super) shard: Option<String>,
}

/// A database name and an optional shard name.
type Target = (String, Option<String>);

/// The valid query parameters, for error messages.
const OPTION_NAMES: &str = "token, strategy, data-center, reading, timeout-ms, tls, tls-ca";

impl ConnectionUrl {
    pub(super) fn parse(url: &str) -> Result<Self, ConnectError> {
        let (options, target) = Self::parse_cluster(url)?;
        let (database, shard) = target.ok_or_else(|| ConnectError::InvalidUrl {
            problem: "missing database name; expected quorate://host/database".to_owned(),
        })?;
        Ok(Self { options, database, shard })
    }

    /// Like [`ConnectionUrl::parse`], but the database is optional.
    pub(super) fn parse_cluster(url: &str) -> Result<(Options, Option<Target>), ConnectError> {
        let invalid = |problem: String| ConnectError::InvalidUrl { problem };
        let no_scheme =
            "the URL must start with quorate://, as in quorate://host1,host2:2424/database";
        let rest = url.strip_prefix("quorate://").ok_or_else(|| invalid(no_scheme.to_owned()))?;
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (hosts, path) =
            rest.split_once('/').map_or((rest, None), |(hosts, path)| (hosts, Some(path)));
        let target = path.map(parse_target).transpose().map_err(invalid)?;
        let seeds =
            hosts.split(',').map(parse_server).collect::<Result<Vec<_>, _>>().map_err(invalid)?;
        let mut options = Options::new(seeds);
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            set_option(&mut options, key, percent_decode(value).map_err(invalid)?)
                .map_err(invalid)?;
        }
        if options.tls_ca.is_some() && !options.tls {
            return Err(invalid("tls=off conflicts with tls-ca; remove one of them".to_owned()));
        }
        Ok((options, target))
    }
}

/// Parses `database` or `database/shard`.
fn parse_target(path: &str) -> Result<Target, String> {
    let path = percent_decode(path)?;
    let (database, shard) = match path.split_once('/') {
        Some((database, shard)) => (database, Some(shard.to_owned())),
        None => (path.as_str(), None),
    };
    if database.is_empty() || shard.as_deref() == Some("") {
        return Err("expected /database or /database/shard after the server list".to_owned());
    }
    Ok((database.to_owned(), shard))
}

fn set_option(options: &mut Options, key: &str, value: String) -> Result<(), String> {
    let invalid = |expected: &str| Err(format!("invalid option {key}={value}: {expected}"));
    match key {
        "token" => options.token = Some(value),
        "data-center" => options.data_center = Some(value),
        "tls-ca" => (options.tls, options.tls_ca) = (true, Some(PathBuf::from(value))),
        "tls" => match value.as_str() {
            "" | "1" | "true" | "on" => options.tls = true,
            "0" | "false" | "off" => (options.tls, options.allows_plaintext) = (false, true),
            _ => return invalid("expected on or off"),
        },
        "timeout-ms" => match value.parse() {
            Ok(ms) => options.timeout = Duration::from_millis(ms),
            Err(_) => return invalid("expected a number of milliseconds"),
        },
        "strategy" => match value.as_str() {
            "owner" => options.strategy = Strategy::Owner,
            "sticky" | "round-robin-connect" => options.strategy = Strategy::Sticky,
            "round-robin-request" => options.strategy = Strategy::RoundRobinRequest,
            _ => return invalid("expected owner, sticky or round-robin-request"),
        },
        "reading" => match value.as_str() {
            "session" => options.read_consistency = ReadConsistency::Session,
            "local" => options.read_consistency = ReadConsistency::Local,
            "linearizable" => options.read_consistency = ReadConsistency::Linearizable,
            _ => return invalid("expected session, local or linearizable"),
        },
        _ => return Err(format!("unknown option '{key}'; valid options are {OPTION_NAMES}")),
    }
    Ok(())
}

/// Parses `host`, `host:port`, `[v6]` or `[v6]:port`.
fn parse_server(text: &str) -> Result<(String, u16), String> {
    let invalid = || {
        format!("invalid server address '{text}': expected host, host:port or [v6-address]:port")
    };
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => match rest.split_once(']').ok_or_else(invalid)? {
            (host, "") => (host, None),
            (host, rest) => (host, Some(rest.strip_prefix(':').ok_or_else(invalid)?)),
        },
        None => text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port))),
    };
    let port = port.map_or(Ok(PORT), |port| port.parse().map_err(|_| invalid()))?;
    let is_host_char = |c: char| c.is_ascii_alphanumeric() || ".-_:%".contains(c);
    let is_valid = !host.is_empty() && host.chars().all(is_host_char) && port != 0;
    is_valid.then(|| (host.to_owned(), port)).ok_or_else(invalid)
}

/// Decodes percent-escapes such as `%41`.
fn percent_decode(text: &str) -> Result<String, String> {
    let invalid =
        || format!("invalid escape in '{text}': % must be followed by two hexadecimal digits");
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        let byte = match byte {
            b'%' => {
                let mut digit = || rest.next().and_then(|d| char::from(d).to_digit(16));
                let value = digit().zip(digit()).ok_or_else(invalid)?;
                u8::try_from(value.0 * 16 + value.1).map_err(|_| invalid())?
            }
            other => other,
        };
        bytes.push(byte);
    }
    String::from_utf8(bytes).map_err(|_| format!("'{text}' does not decode to valid UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(url: &str) -> String {
        ConnectionUrl::parse(url).unwrap_err().to_string()
    }

    #[test]
    fn parses_servers_database_and_options() {
        let address =
            ConnectionUrl::parse("quorate://a,b.example:99,[::1]:7,[fe80::1]/demo").unwrap();
        let seeds = [("a", 2424), ("b.example", 99), ("::1", 7), ("fe80::1", 2424)];
        let seeds: Vec<(String, u16)> = seeds.map(|(h, p)| (h.to_owned(), p)).to_vec();
        assert_eq!(address.options, Options::new(seeds));
        assert_eq!((address.database.as_str(), address.shard), ("demo", None));

        let url = "quorate://h/d%20b/usa?token=a%2Bb&strategy=round-robin-request&timeout-ms=5\
                   &reading=linearizable&data-center=rome&tls";
        let address = ConnectionUrl::parse(url).unwrap();
        assert_eq!((address.database.as_str(), address.shard.as_deref()), ("d b", Some("usa")));
        let options = address.options;
        assert_eq!(options.token.as_deref(), Some("a+b"));
        assert_eq!(options.strategy, Strategy::RoundRobinRequest);
        assert_eq!(options.read_consistency, ReadConsistency::Linearizable);
        assert_eq!((options.timeout, options.tls), (Duration::from_millis(5), true));
        assert_eq!(options.data_center.as_deref(), Some("rome"));
    }

    #[test]
    fn cluster_url_may_omit_the_database() {
        let (options, target) = ConnectionUrl::parse_cluster("quorate://a,b:9?tls=on").unwrap();
        assert_eq!((options.servers.len(), options.tls, target), (2, true, None));
        let (_, target) = ConnectionUrl::parse_cluster("quorate://a/demo/usa").unwrap();
        assert_eq!(target, Some(("demo".to_owned(), Some("usa".to_owned()))));
        assert!(ConnectionUrl::parse_cluster("quorate://a/").is_err());
    }

    #[test]
    fn errors_name_the_invalid_part() {
        assert!(problem("http://a/demo").contains("quorate://"));
        assert!(problem("quorate://a").contains("database"));
        assert!(problem("quorate://a/").contains("/database"));
        assert!(problem("quorate:///demo").contains("invalid server address ''"));
        assert!(problem("quorate://a:x/demo").contains("'a:x'"));
        assert!(problem("quorate://a:0/demo").contains("'a:0'"));
        assert!(problem("quorate://a b/demo").contains("'a b'"));
        assert!(problem("quorate://a/demo?colour=red").contains("colour"));
        assert!(problem("quorate://a/demo?strategy=best").contains("sticky"));
        assert!(problem("quorate://a/demo?timeout-ms=soon").contains("milliseconds"));
        assert!(problem("quorate://a/demo?token=%4").contains("hexadecimal"));
        assert!(problem("quorate://a/demo?tls-ca=ca.pem&tls=off").contains("conflicts"));
    }
}
