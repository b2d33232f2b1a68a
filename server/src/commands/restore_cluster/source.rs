//! Chooses the cluster to restore among those that share a backup location.
//!
//! Times never decide, because a rehearsal can look newer than the cluster that it has copied.

use std::collections::{BTreeMap, BTreeSet};

use quorate_backup_store::{BackupError, BackupReader, History, format_time};
use quorate_node::backup::{Manifest, ManifestName};
use quorate_node::{ClusterId, WallTime};
use quorate_service::api::view::StatusView;

use crate::exit::Failure;

/// A description names this many databases at most.
const NAMES_MAX: usize = 5;

/// The cluster to restore.
pub(super) struct Source {
    pub(super) names: BTreeSet<ManifestName>,
    pub(super) newest: Manifest,
    /// Why the operator may have meant another cluster.
    pub(super) warning: Option<String>,
}

/// A cluster that has a backup at the location.
struct Candidate {
    names: BTreeSet<ManifestName>,
    newest: Result<Manifest, BackupError>,
}

/// Chooses the cluster whose group name or ID the operator has given as `choice`. Without one,
/// chooses the only cluster, or else the only one of the group of the cluster in `status`.
pub(super) fn select(
    reader: &BackupReader,
    choice: Option<&str>,
    status: &StatusView,
) -> Result<Source, Failure> {
    let mut all = BTreeMap::new();
    for (id, names) in reader.manifests()? {
        if Some(id.to_string()) != status.cluster
            && let Some(name) = names.last()
        {
            all.insert(id, Candidate { newest: reader.manifest(id, *name), names });
        }
    }
    // The group of a cluster is encrypted too, so without the key no choice would help.
    let is_locked = |it: &Candidate| matches!(it.newest, Err(BackupError::Key(_)));
    if all.values().all(is_locked)
        && let Some(Candidate { newest: Err(error), .. }) = all.values().next()
    {
        return Err(Failure::Refused(format!("{error}; nothing was changed")));
    }
    let groups = all.iter().map(|(id, it)| (*id, it.newest.as_ref().ok().map(|it| &*it.group)));
    let chosen = choose(&groups.collect(), choice, &status.group);
    let Some((id, candidate)) = chosen.and_then(|id| all.get_key_value(&id)) else {
        return Err(match all.is_empty() {
            true => Failure::refused(
                "this location has no backup of another cluster; nothing was changed",
            ),
            false => refusal(reader, &all, "it is not clear which cluster to restore")?,
        });
    };
    let newest = candidate.newest.clone()?;
    let mut warning = None;
    if let Some((original, other)) = newest.restored_from.and_then(|id| all.get_key_value(&id))
        && let Some(until) = backed_up_until(&other.histories(reader)?)
        && candidate.names.first().is_some_and(|first| first.time < until)
    {
        let doubt = format!(
            "{id} is a copy of {original}, which kept running until {}",
            format_time(until)
        );
        if choice.is_none() {
            return Err(refusal(reader, &all, &doubt)?);
        }
        warning = Some(doubt);
    }
    Ok(Source { names: candidate.names.clone(), newest, warning })
}

/// The one cluster that can be meant. A cluster whose group is unknown may be of any group.
fn choose(
    groups: &BTreeMap<ClusterId, Option<&str>>,
    choice: Option<&str>,
    own_group: &str,
) -> Option<ClusterId> {
    let wanted = choice.unwrap_or(own_group);
    let is_group = groups.values().any(|group| *group == Some(wanted));
    let mut matching = groups.iter().filter(|(id, group)| match choice {
        None if groups.len() == 1 => true,
        Some(prefix) if !is_group => id.to_string().starts_with(prefix),
        _ => group.is_none_or(|group| group == wanted),
    });
    let (first, _) = matching.next()?;
    matching.next().is_none().then_some(*first)
}

fn refusal(
    reader: &BackupReader,
    all: &BTreeMap<ClusterId, Candidate>,
    reason: &str,
) -> Result<Failure, BackupError> {
    let mut text =
        format!("{reason}; nothing was changed. Choose one with --cluster GROUP or --cluster ID:");
    for (id, candidate) in all {
        text.extend([format!("\n  {id}"), candidate.describe(reader)?]);
    }
    Ok(Failure::Usage(text))
}

impl Candidate {
    /// The histories of the shards in the newest manifest; none if that cannot be read.
    fn histories(&self, reader: &BackupReader) -> Result<Vec<History>, BackupError> {
        reader.histories(self.newest.iter().flat_map(Manifest::timelines).collect())
    }

    fn describe(&self, reader: &BackupReader) -> Result<String, BackupError> {
        let manifest = match &self.newest {
            Ok(manifest) => manifest,
            Err(error) => return Ok(format!("  cannot be read: {error}")),
        };
        let (histories, count) = (self.histories(reader)?, manifest.databases.len());
        let mut names = Vec::from_iter(manifest.databases.keys().map(|it| &**it).take(NAMES_MAX));
        names.extend((count > NAMES_MAX).then_some("..."));
        let segments = histories.iter().flat_map(|history| &history.catalog.segments);
        let last_write = segments.filter(|it| it.first_committed.is_some()).map(|it| it.committed);
        let time = |time: Option<WallTime>| time.map(format_time);
        let lines = [
            ("restored from:", manifest.restored_from.map(|id| id.to_string())),
            ("databases:", Some(format!("{count} ({})", names.join(", ")))),
            ("backup from:", time(self.names.first().map(|first| first.time))),
            ("backup until:", time(backed_up_until(&histories))),
            ("last write:", time(last_write.max()).or(Some("none in that time".to_owned()))),
        ];
        let lines = lines.map(|(label, value)| value.map(|it| format!("\n    {label:15}{it}")));
        Ok(format!("  group {}{}", manifest.group, String::from_iter(lines.into_iter().flatten())))
    }
}

/// The latest time that the backup of any of the shards covers.
fn backed_up_until(histories: &[History]) -> Option<WallTime> {
    let end = |history: &History| history.catalog.ranges().last().map(|it| history.end_time(it));
    histories.iter().filter_map(end).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_is_chosen_only_if_no_other_can_be_meant() {
        let id = |number: usize| ClusterId((number as u128) << 124);
        let chosen = |groups: &[Option<&str>], choice| {
            let groups = groups.iter().enumerate().map(|(number, group)| (id(number), *group));
            choose(&groups.collect(), choice, "prod")
        };
        let (prod, test) = (Some("prod"), Some("test"));
        assert_eq!(chosen(&[test], None), Some(id(0)));
        assert_eq!(chosen(&[test], prod), None);
        assert_eq!(chosen(&[test, prod], None), Some(id(1)));
        assert_eq!(chosen(&[test, prod], test), Some(id(0)));
        assert_eq!(chosen(&[test, test], None), None);
        assert_eq!(chosen(&[prod, prod], None), None);
        assert_eq!(chosen(&[None, prod], None), None);
        assert_eq!(chosen(&[None, prod], Some("1")), Some(id(1)));
        assert_eq!(chosen(&[Some("1"), prod], Some("1")), Some(id(0)));
    }
}
