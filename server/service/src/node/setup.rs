//! Builds a node's startup configuration from flags, environment variables and files.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_backup_store::BackupStore;
use quorate_config::{
    ConfigError, DatabaseConfig, Hazelcast, Level, Secret, Settings as FileSettings, Variables,
};
use quorate_discovery::Sources;
use quorate_net as net;
use quorate_net::{Credentials, MulticastConfig, NetConfig};
use quorate_node::configuration::{Configuration, DatabaseRules, check_server_name};
use quorate_node::shard::ShardLimits;
use quorate_node::stats::Certificate;
use quorate_node::{ClusterLimits, ClusterOptions};
use quorate_node::{Limits, NodeConfig};
use quorate_runtime::{LocalGrant, RuntimeConfig};
use quorate_system::memory;
use tracing::{info, warn};

use super::advertise::Advertise;
use super::password::Passwords;
use super::{Settings, discovery, loopback};
use crate::Error;
use crate::listener::Listen;
use crate::own_defaults::OwnDefaults;
use crate::plaintext;

/// The longest group name, as in the configuration file. An error message repeats the number.
const GROUP_NAME_BYTES_MAX: usize = 255;

/// Everything that a node needs except its directory. Reused when the node changes identity.
#[derive(Debug)]
pub(super) struct StartupConfig {
    pub(super) node: NodeConfig,
    pub(super) net: NetConfig,
    discovery: Sources,
    backup: Option<BackupStore>,
    pub(super) backup_location: Option<String>,
    local_reads: Vec<LocalGrant>,
    pub(super) advertise: Advertise,
    /// Whether the node stays on loopback because no password was given.
    pub(super) loopback_default: bool,
    /// Warnings for the operator, shown in the log and in the status.
    pub(super) warnings: Vec<String>,
    pub(super) own_defaults: OwnDefaults,
    /// Default rules for databases created through this node.
    pub(super) rules: DatabaseRules,
    /// The default database for libSQL drivers.
    pub(super) default_database: Option<String>,
    /// Requests that take at least this long are logged.
    pub(super) slow_query: Option<Duration>,
    pub(super) timeouts: crate::timeouts::ClientTimeouts,
    result_bytes_max: u64,
}

/// Reads and validates the configuration. Starts nothing, and writes only a generated password.
///
/// # Errors
/// [`Error::Settings`] naming the invalid setting.
pub(super) fn prepare(args: &Settings) -> Result<StartupConfig, Error> {
    let settings = settings(args)?;
    if let Some(name) = &args.name {
        check_server_name(name)
            .map_err(|rejection| Error::Settings(format!("--name: {rejection}")))?;
    }
    let mut warnings = check_plaintext(args)?;
    let password = args.password.clone().or(settings.password.clone());
    let passwords = Passwords::find(args.password_file.as_deref(), password)?;
    let mut net = net(args, &settings, &passwords)?;
    let loopback_default = loopback::applies(args);
    if loopback_default && let Some(file) = &passwords.generated_in {
        loopback::check_discovery(&settings, file)?;
        loopback::confine(&mut net);
    }
    warnings.extend(cluster_warnings(&passwords, &net));
    for warning in &warnings {
        warn!("{warning}");
    }
    let advertise = Advertise::new(args, settings.public_address.as_ref(), net.bind)?;
    let copy_rate_max = args.copy_rate.map(|megabytes| megabytes * 1_000_000);
    let transaction_bytes_max = args
        .max_transaction_size
        .map_or(ShardLimits::default().transaction_bytes_max, |megabytes| megabytes * 1_000_000);
    let (backup_settings, backup) = args.backup.prepare()?.unzip();
    let cluster = ClusterOptions {
        release: quorate_node::Release::CURRENT,
        name: args.name.clone(),
        group: settings.group.clone(),
        generated_password: passwords.generated_in.is_some(),
        // A placeholder until the port is bound.
        addresses: NodeConfig::loopback("", 0).addresses.clone(),
        use_announce_source_ip: false,
        seeds: Vec::new(),
        seed_sources: Vec::new(),
        listed_servers: Vec::new(),
        multicast: settings.multicast.is_some(),
        defaults: settings.defaults.clone(),
        timings: quorate_node::Timings {
            replace_after: args.membership.replace_after,
            ..settings.timings.clone()
        },
        limits: raft_limits(),

        join: args.membership.join_options(),
        cluster_limits: ClusterLimits::default(),
    };
    let local_reads = args.local_reads.grants()?;
    let node = NodeConfig {
        cluster,
        node_limits: quorate_node::NodeLimits::default(),
        shards: Some(fit_to_memory(ShardLimits {
            copy_rate_max,
            transaction_bytes_max,
            ..args.timeouts.shard_limits()
        })),
        // A placeholder until the limits of the process are set.
        request_memory: Default::default(),
        sqlite_version: quorate_sqlite::sqlite_version(),
        backup: backup_settings,
        backup_recipients: args.backup.recipients()?,
        local_access: None,
        local_reads: local_reads.iter().map(|grant| grant.database.clone()).collect(),
    };
    let discovery = discovery::sources(args, &settings)?;
    if settings.multicast.is_none() && discovery.is_empty() && !args.standalone {
        warn!("no discovery method is enabled: this node does not look for other nodes");
    }
    let default_database = args.default_database.clone();
    let has_file = args.db_config.is_some();
    let rules = if has_file { settings.database.rules() } else { DatabaseRules::default() };
    let own_defaults = OwnDefaults {
        values: node.defaults.clone(),
        has_file,
        has_registration: node.join.registration.is_some(),
    };
    Ok(StartupConfig {
        own_defaults,
        node,
        net,
        discovery,
        backup,
        backup_location: args.backup.backup_to.clone(),
        local_reads,
        advertise,
        loopback_default,
        warnings,
        rules,
        default_database,
        slow_query: (args.slow_query_ms > 0).then(|| Duration::from_millis(args.slow_query_ms)),
        timeouts: args.timeouts.client,
        result_bytes_max: args.max_result_size * 1_000_000,
    })
}

impl StartupConfig {
    /// Builds the runtime setup for the next identity. `http` and `client` are the listen
    /// addresses. Loopback addresses are advertised only if the node itself is on loopback.
    pub(super) fn setup(
        &self,
        http: Option<SocketAddr>,
        client: Option<SocketAddr>,
        certificate: Option<Certificate>,
    ) -> RuntimeConfig {
        RuntimeConfig {
            node: self.node.clone(),
            net: NetConfig { public_address: self.advertise.node(), ..self.net.clone() },
            discovery: self.discovery.clone(),
            http: self.advertise.http(http),
            client: self.advertise.client(client),
            certificate,
            result_bytes_max: self.result_bytes_max,
            backup: self.backup.clone(),
            local_reads: self.local_reads.clone(),
        }
    }

    /// Prepares the next identity after a dissolution: it keeps the name and uses `addresses` as
    /// seeds.
    pub(super) fn prepare_rejoin(&mut self, name: String, addresses: Vec<SocketAddr>) {
        self.node.name.get_or_insert(name);
        self.node.seeds = addresses;
    }
}

fn raft_limits() -> Limits {
    let mut limits = Limits::default();
    limits.window.bytes_max = memory::fit(limits.window.bytes_max);
    limits
}

fn fit_to_memory(limits: ShardLimits) -> ShardLimits {
    ShardLimits {
        all_sessions_bytes_max: memory::fit(limits.all_sessions_bytes_max),
        all_journals_bytes_max: memory::fit(limits.all_journals_bytes_max),
        ..limits
    }
}

fn settings(args: &Settings) -> Result<FileSettings, Error> {
    let variables = Variables::environment();
    let invalid = |flag| move |error: ConfigError| Error::Settings(format!("{flag}: {error}"));
    let hazelcast = args.config.as_deref().map(|path| Hazelcast::load(path, &variables));
    let (hazelcast, file_notes) = hazelcast.transpose().map_err(invalid("--config"))?.unzip();
    let database = args.db_config.as_deref().map(DatabaseConfig::load);
    let (database, db_notes) = database.transpose().map_err(invalid("--db-config"))?.unzip();
    let (mut settings, notes) =
        FileSettings::new(hazelcast, database).map_err(invalid("--config"))?;
    for note in [file_notes, db_notes, Some(notes)].iter().flatten().flatten() {
        match note.level {
            Level::Info => info!("{note}"),
            Level::Warning => warn!("{note}"),
        }
    }
    if let Some(group) = &args.group {
        if group.is_empty() || group.len() > GROUP_NAME_BYTES_MAX {
            return Err(Error::settings("--group must be 1 to 255 bytes long"));
        }
        settings.group.clone_from(group);
    }
    discovery::configure(args, &mut settings)?;
    if args.standalone {
        settings.multicast = None;
        settings.timings.bootstrap_wait = Duration::ZERO;
    }
    // Nodes are usually started with the same flags, so assume `--port` for members listed without
    // one. Port 0 says nothing about the other nodes.
    if let (Some(port @ 1..), Some(members)) = (args.port, &mut settings.members) {
        members.port.first = port;
    }
    if let Some(expect) = args.expect {
        let max = u32::try_from(Configuration::SERVERS_MAX).unwrap_or(u32::MAX);
        if expect > max {
            return Err(Error::Settings(format!(
                "--expect {expect}: a cluster has at most {max} servers"
            )));
        }
        // Zero stands for the default, which depends on the listed servers.
        settings.defaults.expect = expect.max(1);
    }
    if let Some(strategy) = args.membership.join_options().registration {
        settings.defaults.new_node_strategy = strategy;
    }
    Ok(settings)
}

fn cluster_warnings(passwords: &Passwords, net: &NetConfig) -> Vec<String> {
    let mut warnings = Vec::new();
    if net.multicast.is_some() && net::has_only_ipv6(net.bind, &net.interfaces) {
        warnings.push(
            "DISCOVERY: multicast needs IPv4 to find other hosts, but this host had only IPv6 when \
             the node started. Start every node with --join HOST,HOST,HOST."
                .to_owned(),
        );
    }
    if let Some(found) = passwords.invisible() {
        warnings.push(format!(
            "PASSWORD: the cluster password has {found}, so nodes whose password lacks that refuse \
             this one. If they do, remove it. Otherwise see \"Changing the password\" in \
             docs/operations/security.md."
        ));
    }
    if passwords.has_well_known() {
        warnings.push(
            "PASSWORD: this node accepts a cluster password that everyone knows: anyone who can \
             reach the node port can read and change all data. See \"Changing the password\" in \
             docs/operations/security.md."
                .to_owned(),
        );
    }
    warnings
}

/// Returns a warning for each port that the operator has opened to a network without TLS.
///
/// # Errors
/// [`Error::Settings`] if the operator has not asked for that.
fn check_plaintext(args: &Settings) -> Result<Vec<String>, Error> {
    let mut warnings = Vec::new();
    for (port, flag, listen) in [
        ("HTTP", "--http", &args.http),
        ("CLIENTS", "--client", &args.client),
        ("POSTGRES", "--postgres", &args.postgres),
    ] {
        if let Some(Listen::Addr(address)) = listen
            && args.tls_cert.is_none()
            && plaintext::check_listener(flag, address.first, args.allow_plaintext)?
        {
            warnings.push(format!(
                "{port}: {address} is reachable from other hosts without TLS, so data, tokens and \
                 passwords are sent unencrypted. Set --tls-cert and --tls-key."
            ));
        }
    }
    Ok(warnings)
}

fn net(
    args: &Settings,
    settings: &FileSettings,
    passwords: &Passwords,
) -> Result<NetConfig, Error> {
    let encryption = settings.encryption.as_ref().map(|e| net::EncryptionSettings {
        passphrase: e.password.expose().to_owned(),
        salt: e.salt.clone(),
        iteration_count: e.iteration_count,
    });
    if let Some(encryption) = &settings.encryption {
        info!(
            algorithm = encryption.algorithm,
            "symmetric encryption enabled: passphrase, salt and iteration count are used for key \
             derivation; the configured algorithm is replaced by an authenticated cipher"
        );
    }
    let derive =
        |it: &Secret| Credentials::derive(&settings.group, it.expose(), encryption.as_ref());
    let mut credentials = match args.standalone {
        true => Credentials::random().map_err(Error::refused)?,
        false => derive(&passwords.own),
    };
    if let Some(second) = &passwords.second {
        info!("the password file has a second password, which is accepted until it is removed");
        credentials = credentials.also_accepting(derive(second));
    }
    let mut net = NetConfig::new(credentials);
    net.bind = args.bind.unwrap_or(net.bind);
    if settings.interfaces.enabled {
        net.interfaces = settings.interfaces.patterns.clone();
        if net.bind.is_unspecified()
            && let Some(address) = net::loopback_only(&net.interfaces)
        {
            info!(%address, "<interfaces> matches only loopback; other hosts cannot connect");
            net.bind = address;
        }
    }
    net.port = args.port.unwrap_or(settings.port.first);
    net.port_auto_increment = args.port.is_none() && settings.port.auto_increment;
    net.port_count = settings.port.count;
    net.reuse_address = settings.reuse_address;
    net.outbound_ports = settings.outbound_ports.iter().map(|(low, high)| *low..=*high).collect();
    net.multicast = settings.multicast.as_ref().map(|multicast| MulticastConfig {
        group: multicast.group,
        port: multicast.port,
        ttl: multicast.time_to_live,
        trusted: multicast.trusted.clone(),
        ..MulticastConfig::default()
    });
    net.limits.connect_timeout = settings.connect_timeout;
    Ok(net)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    const LIST: &str = r#"<hazelcast xmlns="http://www.hazelcast.com/schema/config"><network>
        <join><multicast enabled="false"/><tcp-ip enabled="true">
          <member>10.0.0.1</member><member>10.0.0.2:99</member>
        </tcp-ip></join></network></hazelcast>"#;

    /// Parses `quorate start` with these flags.
    fn parse_start(flags: &[&str]) -> Settings {
        #[derive(clap::Parser)]
        struct Start {
            #[command(flatten)]
            settings: Settings,
        }
        Start::try_parse_from(["start"].iter().chain(flags)).unwrap().settings
    }

    #[test]
    fn port_flag_applies_to_members_without_port() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("hazelcast.xml");
        std::fs::write(&file, LIST).unwrap();
        let file = file.to_str().unwrap();
        let addresses = |flags: &[&str]| {
            let args = parse_start(&[&["--config", file], flags].concat());
            let members = settings(&args).unwrap().members.unwrap();
            let expanded = members.expand().unwrap().addresses;
            expanded.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(addresses(&["--port", "7000"])[0], "10.0.0.1:7000");
        assert_eq!(addresses(&["--port", "7000"]).last().unwrap(), "10.0.0.2:99");
        assert_eq!(addresses(&[])[0], "10.0.0.1:2434");
        assert_eq!(addresses(&["--port", "0"])[0], "10.0.0.1:2434");
    }

    #[test]
    fn bind_flag_takes_a_name() {
        assert!(parse_start(&["--bind", "localhost"]).bind.is_some_and(|ip| ip.is_loopback()));
        assert_eq!(parse_start(&["--bind", "::"]).bind, "::".parse().ok());
    }

    #[test]
    fn copy_rate_flag_sets_transfer_limit() {
        let password = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&password, "secret").unwrap();
        let rate = |flags: &[&str]| {
            let flags = [&["--password-file", password.path().to_str().unwrap()], flags].concat();
            prepare(&parse_start(&flags)).unwrap().node.shards.unwrap().copy_rate_max
        };
        assert_eq!(rate(&["--copy-rate", "5"]), Some(5_000_000));
        assert_eq!(rate(&[]), None);
    }
}
