//! Maps the servers in a backup to those of the new cluster.

use std::collections::BTreeMap;
use std::fmt;

use quorate_node::configuration::{DatabaseRules, PlacementRule, Role, Settings, WILDCARD};
use quorate_service::api::view::ServerView;

use crate::exit::Failure;

pub(super) fn parse_pair(text: &str) -> Result<(String, String), &'static str> {
    let (old, new) = text.split_once('=').ok_or("expected two server names, OLD=NEW")?;
    Ok((old.to_owned(), new.to_owned()))
}

/// The new server for each old one, if there is any.
#[derive(Debug)]
pub(super) struct ServerMap(BTreeMap<String, Option<(String, Role)>>);

impl ServerMap {
    pub(super) fn new(
        old: &BTreeMap<String, Role>,
        new: &[ServerView],
        chosen: &[(String, String)],
    ) -> Result<Self, Failure> {
        let new = new.iter().map(|server| (server.name.clone(), server.role)).collect();
        Self::between(old, &new, chosen).map_err(Failure::Usage)
    }

    /// Takes the `chosen` pairs, then equal names, then the remaining servers in order of their
    /// names. A master is never paired with a replica that way.
    fn between(
        old: &BTreeMap<String, Role>,
        new: &BTreeMap<String, Role>,
        chosen: &[(String, String)],
    ) -> Result<Self, String> {
        let (mut map, mut unused) = (BTreeMap::new(), new.clone());
        for (from, to) in chosen {
            let role = new.get(to).ok_or(format!("--map: this cluster has no server '{to}'"))?;
            if !old.contains_key(from) {
                return Err(format!("--map: the backup has no server '{from}'"));
            }
            map.insert(from.clone(), Some((to.clone(), *role)));
            unused.remove(to);
        }
        for name in old.keys() {
            if !map.contains_key(name)
                && let Some(same) = unused.remove_entry(name)
            {
                map.insert(name.clone(), Some(same));
            }
        }
        for (was, is) in [
            (Role::Master, Role::Master),
            (Role::Replica, Role::Replica),
            (Role::Replica, Role::Master),
        ] {
            for (name, _) in old.iter().filter(|(_, role)| **role == was) {
                let entry = map.entry(name.clone()).or_default();
                if entry.is_none() {
                    *entry = unused.extract_if(.., |_, role| *role == is).next();
                }
            }
        }
        Ok(Self(map))
    }

    /// The rules of `database` with the new names. A name that was not a member stays.
    pub(super) fn place(
        &self,
        database: &str,
        mut rules: DatabaseRules,
    ) -> Result<DatabaseRules, Failure> {
        let mut missing = None;
        rename_servers(&mut rules, |name| match self.0.get(name) {
            Some(Some((new, _))) => new.clone(),
            Some(None) => missing.insert(name.to_owned()).clone(),
            None => name.to_owned(),
        });
        missing.map_or(Ok(rules), |name| {
            Err(Failure::Refused(format!(
                "the configuration of {database} names the server {name}, for which this cluster \
                 has none left; nothing was changed. Start another server, or pass --map {name}=SERVER"
            )))
        })
    }

    /// The masters that replace these servers.
    pub(super) fn masters_for(&self, old: &[String]) -> Vec<String> {
        let new = old.iter().filter_map(|name| self.0.get(name)?.clone());
        new.filter(|(_, role)| *role == Role::Master).map(|(name, _)| name).collect()
    }
}

impl fmt::Display for ServerMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.iter().map(|(old, new)| {
            format!("{old} -> {}", new.as_ref().map_or("(none)", |(name, _)| name))
        });
        f.write_str(&pairs.collect::<Vec<_>>().join(", "))
    }
}

/// Replaces every server name by its result of `rename`. Several may get the same name.
fn rename_servers(rules: &mut DatabaseRules, mut rename: impl FnMut(&str) -> String) {
    fn rename_all<T: PartialEq>(list: &mut Vec<T>, mut rename: impl FnMut(&T) -> T) {
        for renamed in std::mem::take(list).iter().map(&mut rename) {
            if !list.contains(&renamed) {
                list.push(renamed);
            }
        }
    }
    let Settings { roles, placements, owner, data_centers, .. } = &mut rules.settings;
    for (name, role) in std::mem::take(roles) {
        let name = if name == WILDCARD { name } else { rename(&name) };
        let known = roles.entry(name).or_insert(role);
        *known = if role == Role::Master { role } else { *known };
    }
    data_centers.values_mut().for_each(|names| rename_all(names, |name| rename(name)));
    let shards = rules.shards.values_mut().map(|it| (it.placements.as_mut(), &mut it.owner));
    for (placements, owner) in shards.chain([(Some(placements), owner)]) {
        *owner = owner.as_deref().map(&mut rename);
        let Some(placements) = placements else { continue };
        rename_all(placements, |place| match place {
            PlacementRule::Server(name) => PlacementRule::Server(rename(name)),
            PlacementRule::NewNode => PlacementRule::NewNode,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Servers whose names start with `r` are replicas.
    fn mapped(old: &str, new: &str, chosen: &[&str]) -> String {
        let role = |name: &str| if name.starts_with('r') { Role::Replica } else { Role::Master };
        let servers = |names: &str| names.split(' ').map(|it| (it.to_owned(), role(it))).collect();
        let chosen: Vec<_> = chosen.iter().map(|pair| parse_pair(pair).unwrap()).collect();
        let map = ServerMap::between(&servers(old), &servers(new), &chosen);
        map.map_or_else(|problem| problem, |map| map.to_string())
    }

    #[test]
    fn choices_come_before_names_and_names_before_order() {
        assert_eq!(mapped("a b c", "b x y", &[]), "a -> x, b -> b, c -> y");
        assert_eq!(mapped("a b c", "b x y", &["a=b"]), "a -> b, b -> x, c -> y");
        assert_eq!(mapped("a b r1", "r2 x", &[]), "a -> x, b -> (none), r1 -> r2");
        assert_eq!(mapped("a b", "x", &["a=x", "b=x"]), "a -> x, b -> x");
        assert!(mapped("a", "x", &["a=y"]).contains("no server 'y'"));
        assert!(mapped("a", "x", &["b=x"]).contains("no server 'b'"));
    }

    #[test]
    fn servers_that_are_renamed_to_one_name_are_listed_once() {
        let on = |names: &[&str]| {
            let mut rules = DatabaseRules::default();
            rules.settings.placements =
                names.iter().map(|it| PlacementRule::Server((*it).to_owned())).collect();
            let placements = Some(rules.settings.placements.clone());
            rules.shards.entry("usa".to_owned()).or_default().placements = placements;
            rules
        };
        let mut renamed = on(&["a", "b", "c"]);
        rename_servers(&mut renamed, |name| if name == "b" { "a" } else { "x" }.to_owned());
        assert_eq!(renamed, on(&["x", "a"]));
    }
}
