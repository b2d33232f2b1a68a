//! Chooses the discovery sources from `--join`, `--discover` and the configuration file.

use quorate_config::{
    Interfaces, Member, Members, ProviderConfig, Settings as FileSettings, Variables,
};
use quorate_discovery::{Sources, detect_provider};
use quorate_node::SeedSourceKind;
use tracing::info;

use super::Settings;
use crate::Error;

/// The non-empty values of a list flag. Deployment templates often set a variable to "".
fn values(flag: &[String]) -> impl Iterator<Item = &str> {
    flag.iter().map(|value| value.trim()).filter(|value| !value.is_empty())
}

/// Whether `--join` names at least one node.
fn has_join_list(args: &Settings) -> bool {
    values(&args.join).next().is_some()
}

/// Applies the flags, which replace both multicast and the file's `<join>`, or else
/// `<auto-detection>`.
pub(super) fn configure(args: &Settings, settings: &mut FileSettings) -> Result<(), Error> {
    let list = values(&args.join).map(|text| {
        Member::parse(text).ok_or_else(|| {
            Error::Settings(format!(
                "--join: invalid address '{text}'; expected HOST[:PORT] with the port for nodes \
                 (2434 by default)"
            ))
        })
    });
    let list = list.collect::<Result<Vec<_>, _>>()?;
    let providers: Result<Vec<_>, _> = values(&args.discover).map(str::parse).collect();
    let mut providers =
        providers.map_err(|error| Error::Settings(format!("--discover: {error}")))?;
    if list.is_empty() && providers.is_empty() {
        let Some(detected) = settings.auto_detect.then(detect_provider).flatten() else {
            return Ok(());
        };
        info!("<auto-detection> found a cloud environment; multicast is not used");
        providers.push(match detected {
            ProviderConfig::Kubernetes(_) => {
                ProviderConfig::detected_kubernetes(&Variables::environment())
                    .map_err(Error::Settings)?
            }
            other => other,
        });
    }
    settings.multicast = None;
    settings.providers = providers;
    settings.members = (!list.is_empty()).then(|| Members {
        list,
        port: settings.port,
        port_tries: Members::PORT_TRIES,
        interfaces: Interfaces::default(),
    });
    Ok(())
}

/// Builds the sources that the node will poll.
pub(super) fn sources(args: &Settings, settings: &FileSettings) -> Result<Sources, Error> {
    let mut sources = Sources::default();
    if let Some(members) = &settings.members {
        let kind =
            if has_join_list(args) { SeedSourceKind::Join } else { SeedSourceKind::MemberList };
        sources.add_members(members, kind).map_err(Error::settings)?;
    }
    let port = args.port.filter(|port| *port != 0).unwrap_or(settings.port.first);
    for provider in &settings.providers {
        sources.add_provider(provider.clone(), port);
    }
    Ok(sources)
}
