//! The settings that lead to a database, as the lines of a pointer file or the parts of a URL.

use std::path::{Path, PathBuf};

use percent_encoding::percent_decode_str;
use quorate_text::Invisible;

use super::{EXPECTED, URL_VARIABLE};
use crate::Options;

/// The names of the settings. All but the first two are also options of a URL.
const KEYS: [&str; 7] = [
    "url",
    "database",
    "token-file",
    "local-reads",
    "prefer-server",
    "deterministic",
    "batch-inserts",
];

/// The database to which a name leads.
#[derive(Clone, PartialEq, Debug)]
pub struct Target {
    /// The name of the database.
    pub database: String,
    /// The name of the shard; `None` means `main`.
    pub shard: Option<String>,
    /// The servers and the credentials.
    pub options: Options,
    /// The directory in which a node on this machine offers its copy.
    pub local_reads: Option<PathBuf>,
    /// The functions, collations and modules for which the server's version wins over the program's, in
    /// lower case.
    pub prefer_server: Vec<String>,
    /// The functions of the program that count as deterministic, in lower case.
    pub deterministic: Vec<String>,
    /// Whether the inserts of a transaction are sent in batches.
    pub batch_inserts: bool,
}

/// The value of each of [`KEYS`].
#[derive(Default)]
pub(super) struct Settings([Option<String>; KEYS.len()]);

impl Settings {
    pub(super) fn of_text(text: &str) -> Result<Self, String> {
        let mut settings = Self::default();
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            check_line(line).map_err(|problem| format!("line {number} has {problem}"))?;
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let setting = line.split_once('=').and_then(|(key, value)| {
                Some((KEYS.iter().position(|it| *it == key.trim())?, value.trim().to_owned()))
            });
            // The line may hold a token, so it is not quoted.
            let unknown = || format!("line {number} must set one of: {}", KEYS.join(", "));
            let (at, value) = setting.ok_or_else(unknown)?;
            if settings.0[at].replace(value).is_some() {
                return Err(format!("line {number} repeats a setting"));
            }
        }
        Ok(settings)
    }

    /// `place` is the URL up to its `query`. It names no servers if it has three slashes.
    pub(super) fn of_url(place: &str, query: &str) -> Result<Self, String> {
        let (mut settings, mut rest) = (Self::default(), Vec::new());
        for pair in
            query.split('&').filter(|it| !["", "mode=ro", "mode=rw", "mode=rwc"].contains(it))
        {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            let value = percent_decode_str(value).decode_utf8_lossy().into_owned();
            match KEYS.iter().position(|it| *it == key).filter(|at| *at >= 2) {
                Some(at) if settings.0[at].is_some() => return Err(format!("it repeats {key}")),
                Some(at) => settings.0[at] = Some(value),
                None => rest.push(pair),
            }
        }
        match place.strip_prefix("quorate:///") {
            Some(name) if rest.is_empty() => settings.0[1] = Some(name.to_owned()),
            Some(_) => {
                return Err("a URL without servers takes its options from `quorate run`".to_owned());
            }
            None => settings.0[0] = Some(format!("{place}?{}", rest.join("&"))),
        }
        Ok(settings)
    }

    /// Reads the token. Paths are relative to `directory`. A token in the URL needs settings that are private.
    pub(super) fn resolve(self, directory: &Path, is_private: bool) -> Result<Target, String> {
        let [url, name, token_file, local_reads, prefer_server, deterministic, batch_inserts] =
            self.0;
        let batch_inserts = match batch_inserts.as_deref() {
            None | Some("off") => false,
            Some("" | "on") => true,
            Some(_) => return Err("`batch-inserts` must be `on` or `off`".to_owned()),
        };
        let (mut options, database, shard) = match (&url, name) {
            (Some(url), None) => Options::parse(url).map_err(|error| error.to_string())?,
            (None, Some(name)) => in_inherited_cluster(&name)?,
            (None, None) => return Err(EXPECTED.to_owned()),
            (Some(_), Some(_)) => return Err("it has both `url` and `database`".to_owned()),
        };
        if url.is_some() && options.token.is_some() && !is_private {
            let problem = "it holds a token, but other users have access to it; run `chmod 600` on it, \
                           or use `token-file`";
            return Err(problem.to_owned());
        }
        if let Some(path) = token_file.map(|name| directory.join(name)) {
            options.token = Some(read_token(&path)?);
        }
        options.token = options.token.or_else(|| std::env::var("QUORATE_TOKEN").ok());
        options.keeps_alive = true;
        options.tls_ca = options.tls_ca.map(|name| directory.join(name));
        let is_main_shard = shard.as_deref().is_none_or(|name| name == "main");
        let local_reads = match local_reads {
            Some(root) if is_main_shard => Some(directory.join(root).join(&database)),
            _ => None,
        };
        let [prefer_server, deterministic] = [prefer_server, deterministic].map(|list| {
            let names = list.iter().flat_map(|list| list.split(','));
            names.map(|name| name.trim().to_ascii_lowercase()).collect()
        });
        Ok(Target {
            database,
            shard,
            options,
            local_reads,
            prefer_server,
            deterministic,
            batch_inserts,
        })
    }
}

/// Refuses a line that would not mean what it appears to.
fn check_line(line: &str) -> Result<(), String> {
    if line.contains('\r') {
        return Err("a carriage return; save the file with LF or CRLF line ends".to_owned());
    }
    if line.starts_with('#') {
        return Ok(());
    }
    let (key, value) = line.split_once('=').unwrap_or((line, ""));
    // A path can have any character, and so can a URL's options.
    let names = match key.trim() {
        "token-file" if value.trim().is_empty() => return Err("no file name".to_owned()),
        "token-file" | "local-reads" => "",
        _ => value.split('?').next().unwrap_or_default(),
    };
    if let Some(found) = [key, names].map(str::trim).into_iter().find_map(Invisible::find) {
        return Err(format!("{found}; remove it"));
    }
    if names.contains(['"', '\'', '#']) {
        return Err("quotes or a comment after its value; remove them".to_owned());
    }
    Ok(())
}

fn read_token(path: &Path) -> Result<String, String> {
    let file = path.display();
    let text = quorate_text::read(path).map_err(|error| format!("cannot read {file}: {error}"))?;
    match (text.trim(), Invisible::find(text.trim())) {
        ("", _) => Err(format!("{file} must have a token, but is empty")),
        (_, Some(found)) => Err(format!("{file} must have only a token, but has {found}")),
        (token, None) => Ok(token.to_owned()),
    }
}

/// Finds `DB` or `DB/SHARD` in the cluster that `quorate run` has selected.
fn in_inherited_cluster(name: &str) -> Result<(Options, String, Option<String>), String> {
    let url = std::env::var(URL_VARIABLE)
        .map_err(|_| "it names no cluster; start the program with `quorate run --url URL`")?;
    let (options, ..) = Options::parse_cluster(&url).map_err(|error| error.to_string())?;
    Ok(match name.split_once('/') {
        Some((database, shard)) => (options, database.to_owned(), Some(shard.to_owned())),
        None => (options, name.to_owned(), None),
    })
}
