//! Substitution of `${name}` variables in `hazelcast.xml`.

use super::error::{ConfigError, ConfigLimits, Location};
use super::note::Notes;

/// The source of values for `${name}`, such as the environment or the command line.
pub struct Variables<'a> {
    lookup: &'a dyn Fn(&str) -> Option<String>,
}

impl std::fmt::Debug for Variables<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Variables")
    }
}

impl<'a> Variables<'a> {
    /// Looks up each variable with `lookup`.
    #[must_use]
    pub fn new(lookup: &'a dyn Fn(&str) -> Option<String>) -> Self {
        Self { lookup }
    }

    /// Uses the environment of this process. A variable that is not valid Unicode is treated as
    /// undefined.
    #[must_use]
    pub fn environment() -> Variables<'static> {
        Variables { lookup: &|name| std::env::var(name).ok() }
    }

    /// Returns a source in which every variable is undefined.
    #[must_use]
    pub fn none() -> Variables<'static> {
        Variables { lookup: &|_| None }
    }

    /// The value of a variable, unless it is undefined or empty.
    pub(super) fn get(&self, name: &str) -> Option<String> {
        (self.lookup)(name).filter(|value| !value.is_empty())
    }

    /// Replaces each `${name}`, without expanding the substituted text again. An unterminated
    /// reference is left unchanged with a warning.
    ///
    /// # Errors
    /// The text `is_in_effect`, and has an undefined variable or an encrypted value. Taken literally,
    /// either would make a password out of text that is no secret.
    pub(crate) fn replace(
        &self,
        text: &str,
        location: &Location,
        is_in_effect: bool,
        notes: &mut Notes,
    ) -> Result<String, ConfigError> {
        if is_in_effect && text.contains("$ENC{") {
            let problem = "encrypted values are not supported; use ${VARIABLE} or --password-file";
            return Err(ConfigError::unsupported(location.clone(), problem));
        }
        let mut out = String::with_capacity(text.len());
        let mut rest = text;
        while let Some(start) = rest.find("${") {
            out.push_str(&rest[..start]);
            let Some(length) = rest[start..].find('}') else {
                notes.warn(
                    location.clone(),
                    "unterminated variable reference: `${` has no closing `}` and is left \
                     unchanged",
                );
                rest = &rest[start..];
                break;
            };
            let name = rest[start + 2..start + length].trim();
            match (self.lookup)(name) {
                Some(value) => out.push_str(&value),
                None if is_in_effect => {
                    let problem =
                        format!("${{{name:.60}}} is undefined; set that environment variable");
                    return Err(ConfigError::unsupported(location.clone(), problem));
                }
                None => out.push_str(&rest[start..=start + length]),
            }
            rest = &rest[start + length + 1..];
            check_length(&out, location)?;
        }
        out.push_str(rest);
        check_length(&out, location)?;
        Ok(out)
    }
}

fn check_length(text: &str, location: &Location) -> Result<(), ConfigError> {
    if text.len() <= ConfigLimits::TEXT_BYTES {
        return Ok(());
    }
    let (location, max) = (location.clone(), ConfigLimits::TEXT_BYTES);
    Err(ConfigError::LimitExceeded { location, max, what: "bytes of text in one element" })
}
