//! Reads a JSON object in which no key may repeat. `serde_json` would keep only the last value.

use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

/// The fields of an object as they were sent.
pub struct Fields(Vec<(String, Field)>);

#[derive(Deserialize)]
#[serde(untagged)]
enum Field {
    Object(Fields),
    Other(Value),
}

impl Fields {
    /// # Errors
    /// Names a key that occurs twice, here or in a nested object.
    pub fn unique(self) -> Result<Map<String, Value>, String> {
        let mut map = Map::new();
        for (key, field) in self.0 {
            if map.contains_key(&key) {
                return Err(format!("duplicate key `{key}`; remove one of them"));
            }
            let value = match field {
                Field::Object(fields) => fields.unique()?.into(),
                Field::Other(value) => value,
            };
            map.insert(key, value);
        }
        Ok(map)
    }
}

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Fields {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<M: MapAccess<'de>>(mut self, mut map: M) -> Result<Self, M::Error> {
        while let Some(field) = map.next_entry()? {
            self.0.push(field);
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use crate::api::settings::SettingsJson;

    #[test]
    fn settings_with_a_repeated_key_are_refused() {
        let parse = |text| serde_json::from_str::<SettingsJson>(text).map_err(|it| it.to_string());
        assert!(parse(r#"{"roles": {"n1": "master", "n2": "replica"}, "copies": 2}"#).is_ok());
        for (text, key) in [
            (r#"{"writeQuorum": "all", "writeQuorum": 1}"#, "`writeQuorum`"),
            (r#"{"roles": {"n1": "master", "n1": "replica"}}"#, "`n1`"),
        ] {
            assert!(parse(text).unwrap_err().contains(key), "{text}");
        }
    }
}
