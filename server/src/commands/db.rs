//! `quorate db`: creates, drops, configures and lists databases.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use quorate_node::configuration::{MAIN, Rejection};
use quorate_service::api::admin::Change;
use quorate_service::api::confirmation::Hazard;
use quorate_service::api::databases::{CreateRequest, DatabaseView};
use quorate_service::api::settings::SettingsJson;
use quorate_service::api::sql::{SqlBody, SqlResponse, StatementBody};
use ureq::http::Method;

use super::database_file::DatabaseSource;
use super::db_config::{ConfigArgs, Placement, SettingArgs};
use super::input::TextEncoding;
use super::usage::UsageArgs;
use super::{clone, commit_change, db_config, new_database};
use crate::api_client::{Client, segment};
use crate::args::{Target, parse_database_name};
use crate::exit::Failure;
use crate::output::terminal::confirm;
use crate::output::{print, print_json, table};

/// The value of a flag that turns a setting on or off.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum Switch {
    On,
    Off,
}

/// Subcommands of `quorate db`.
#[derive(Subcommand, Debug)]
pub(crate) enum Db {
    /// Create a database
    #[command(after_help = "\
Examples:
  quorate db create demo
  quorate db create tenant_a --copies 3
  quorate db create shop --from shop.sqlite
  sqlite3 shop.sqlite .dump | quorate db create shop --from -
  quorate db create shop_test --from-db shop
  quorate db create world --db-config sharded-db-config.json")]
    Create {
        /// Database name: 1 to 64 letters, digits, '-' and '_'
        name: String,
        /// Settings as JSON, in the form that `quorate db config` prints
        #[arg(long, value_name = "FILE")]
        db_config: Option<PathBuf>,
        /// Fill the shard main from an SQLite database or SQL dump; - for standard input
        #[arg(long, value_name = "FILE")]
        from: Option<PathBuf>,
        /// Encoding of a dump without a byte order mark, such as windows-1252 [default: utf-8]
        #[arg(long, value_name = "NAME", value_parser = TextEncoding::parse, requires = "from")]
        encoding: Option<TextEncoding>,
        /// Copy the content and settings of this database, which stays in use
        #[arg(long, value_name = "DB", conflicts_with = "from")]
        from_db: Option<String>,
        /// With --from-db: take the node's copy even if it may lack acknowledged writes
        #[arg(long, requires = "from_db", conflicts_with = "from")]
        allow_stale: bool,
        /// Whether foreign keys are enforced; turn off for migration tools that rebuild tables
        /// [default: on, or the setting of a backup or of the source of a clone]
        #[arg(long, value_enum, value_name = "on|off", ignore_case = true)]
        foreign_keys: Option<Switch>,
        #[command(flatten)]
        placement: Placement,
        #[command(flatten)]
        settings: SettingArgs,
        #[command(flatten)]
        target: Target,
    },
    /// Drop a database on all servers and archive its files
    #[command(after_help = "\
Example:
  quorate db drop demo

Each server moves the database's files to backup/databases in its data directory. They are kept
until the disk space is needed for another copy; delete them to free the space sooner. To undo a
drop, run `quorate db create demo --from FILE` with the archived copy.sqlite.

The grants that name the database end with it, and so do its signed tokens.")]
    Drop {
        /// Database name
        name: String,
        /// Do not prompt for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Show or change a database's configuration and shard placement
    #[command(after_help = "\
Examples:
  quorate db config demo > demo.json            save the configuration as JSON
  quorate db config demo --file demo.json       preview the changes, confirm, and apply
  quorate db config demo --file demo.json --dry-run
  quorate db config demo --concurrent-transactions on
  quorate db config demo --max-size 500 --statement-timeout 30
  quorate db config demo --change-feed on
  quorate db config demo --copies 3 --zone rome
  quorate db config demo --drop notes --yes     drop a shard and archive its files

Shards that are new in the file are created. Existing shards that the file omits are kept and use
the \"*\" entry; only --drop removes a shard. Each server moves a dropped shard's files to
backup/databases in its data directory and keeps them until another copy needs the disk space.")]
    Config(ConfigArgs),
    /// Continue shards that have lost their quorum for good, each from its best copy
    #[command(after_help = "\
Examples:
  quorate db recover                              show what is kept and lost
  quorate db recover --unsafe --stopped db2,db3   recover all shards that have no quorum
  quorate db recover shop world/client_usa --unsafe --stopped db2,db3

The rest of the cluster keeps running. Each shard continues from the copy whose log ends last, or
from the continuous backup if that ends later. Writes that only the missing servers held are lost.
First make sure that those are stopped: if they are only cut off, they keep acknowledging writes
that are then lost. All other copies are archived under backup/databases. If the whole cluster has
lost its quorum, see `quorate recover --help`.")]
    Recover {
        /// DB or DB/SHARD [default: all]
        shards: Vec<String>,
        #[command(flatten)]
        common: super::recover::RecoveryArgs,
    },
    /// Revoke all signed tokens that have been issued for a database
    #[command(after_help = "\
Example:
  quorate db revoke-tokens tenant_a

From then on, a signed token opens the database only if its \"iat\" claim is later than this command.
The tokens of users are not affected.")]
    RevokeTokens {
        /// Database name
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// Show a database's shards, copies and settings
    #[command(after_help = "Example:\n  quorate db show demo")]
    Show {
        /// Database name
        name: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Show the size, quota, requests, errors and time of databases
    Usage(UsageArgs),
    /// List databases, their shards and the status of each copy
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
}

pub(crate) fn run(args: &Db) -> Result<(), Failure> {
    match args {
        Db::Create {
            name,
            db_config,
            from,
            encoding,
            from_db,
            allow_stale,
            foreign_keys,
            placement,
            settings,
            target,
        } => {
            settings.check()?;
            let initial = placement.added_to(db_config::read_settings(db_config.as_deref())?);
            let initial = settings.added_to(initial);
            let details = match (from, from_db) {
                (Some(file), _) => create_from(
                    target,
                    name,
                    initial,
                    DatabaseSource::open(file)?.with_encoding(*encoding),
                )?,
                (_, Some(source)) => {
                    clone::create(&Client::find(target)?, name, initial, source, *allow_stale)?
                }
                (None, None) => {
                    let request = CreateRequest { settings: initial, ..CreateRequest::default() };
                    let version = create(&Client::find(target)?, name, &request)?;
                    format!("(configuration version {version})")
                }
            };
            if let Some(switch) = foreign_keys {
                let value = if *switch == Switch::Off { "OFF" } else { "ON" };
                set_foreign_keys(&Client::find(target)?, name, value).inspect_err(|_| {
                    eprintln!(
                        "database {name} was created, but foreign keys may not be {value}; for each \
                         shard, run: quorate sql {name}/SHARD \"PRAGMA default_foreign_keys = {value}\""
                    );
                })?;
            }
            if !settings.is_empty() {
                settings.apply(&Client::find(target)?, name).inspect_err(|_| {
                    eprintln!(
                        "database {name} was created, but its settings may not be in effect; pass \
                         them to `quorate db config {name}`"
                    );
                })?;
            }
            println!("created database {name} {details}");
            Ok(())
        }
        Db::Drop { name, yes, target } => {
            if !yes {
                let question = format!("drop database {name} with all its data, on all servers?");
                confirm(&question, &format!("pass --yes to drop {name} with all its data"))?;
            }
            let version = remove(&Client::find(target)?, name)?;
            println!("dropped database {name} (configuration version {version})");
            Ok(())
        }
        Db::Recover { shards, common } => super::recover::run_for_shards(common, shards),
        Db::RevokeTokens { name, target } => {
            let path = format!("/db/{}/signed-tokens", segment(name));
            let version = commit_change(&Client::find(target)?, Method::DELETE, &path, &())?;
            println!("revoked the signed tokens for {name} (configuration version {version})");
            Ok(())
        }
        Db::Show { name, json, target } => {
            let view: DatabaseView = Client::find(target)?.get(&database_path(name)?)?;
            if *json {
                return print_json(&view);
            }
            let mut settings = table(&["SETTING", "VALUE"]);
            for (key, value) in view.settings.iter().flat_map(SettingsJson::iter) {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                settings.add_row([key, if value.is_null() { "-" } else { &text }]);
            }
            print(&format!("{}\n{settings}\n", format_databases(&[view])))
        }
        Db::Usage(args) => super::usage::run(args),
        Db::Config(args) => db_config::run(args),
        Db::List { json, target } => {
            let databases: Vec<DatabaseView> = Client::find(target)?.get("/db")?;
            if *json { print_json(&databases) } else { print(&format_databases(&databases)) }
        }
    }
}

pub(super) fn create(client: &Client, name: &str, request: &CreateRequest) -> Result<u64, Failure> {
    commit_change(client, Method::PUT, &database_path(name)?, request)
}

/// Fails if the cluster would refuse to create this database.
pub(super) fn check_creation(
    client: &Client,
    name: &str,
    request: CreateRequest,
) -> Result<(), Failure> {
    let request = CreateRequest { dry_run: true, ..request };
    client.change::<Change>(Method::PUT, &database_path(name)?, &request).map(drop)
}

/// Drops a database, which the operator must have confirmed.
pub(super) fn remove(client: &Client, name: &str) -> Result<u64, Failure> {
    let client = client.with_own_connections().confirming([Hazard::DropsData]);
    commit_change(&client, Method::DELETE, &database_path(name)?, &())
}

fn database_path(name: &str) -> Result<String, Failure> {
    match name {
        "" => Err(Failure::refused(Rejection::BadDatabaseName { name: String::new() })),
        _ => Ok(format!("/db/{}", segment(name))),
    }
}

/// The path of a `resource` of the shard `DB` or `DB/SHARD`.
pub(super) fn shard_path(full_name: &str, resource: &str) -> Result<String, Failure> {
    let (name, shard) = parse_database_name(full_name)?;
    Ok(format!("/db/{name}/{resource}?shard={}", shard.unwrap_or(MAIN)))
}

/// Creates a database from a file, or nothing if that fails. Returns a description of the content.
fn create_from(
    target: &Target,
    name: &str,
    settings: SettingsJson,
    source: DatabaseSource,
) -> Result<String, Failure> {
    let client = Client::find(target)?;
    let request = CreateRequest { settings, ..CreateRequest::default() };
    // Catch an invalid request before reading a large dump.
    check_creation(&client, name, request.clone())?;
    let source_name = source.input.name.clone();
    let files = [(MAIN.to_owned(), source.into_database()?)].into();
    let response = new_database::create(&client, name, request, files)?;
    Ok(format!("from {source_name} ({} bytes)", response.bytes))
}

/// Turns foreign keys `ON` or `OFF` in every shard. The setting is part of a shard's replicated content.
fn set_foreign_keys(client: &Client, database: &str, value: &str) -> Result<(), Failure> {
    const TIMEOUT_SECONDS: u64 = 30;

    // An owner of release 0.3.0 ignores the first statement, and stores the second.
    let statement =
        |pragma| StatementBody { sql: format!("PRAGMA {pragma} = {value}"), args: None };
    let body = SqlBody {
        statements: ["default_foreign_keys", "foreign_keys"].map(statement).into(),
        timeout_ms: Some(TIMEOUT_SECONDS * 1000),
        ..SqlBody::default()
    };
    for shard in shard_names(client, database)? {
        let path = format!("/db/{database}/execute?shard={shard}");
        client.sql::<SqlResponse>(&path, &body, TIMEOUT_SECONDS)?;
    }
    Ok(())
}

/// Reads a file named on the command line.
///
/// # Errors
/// [`Failure::Usage`] if it cannot be read.
pub(crate) fn read_text_file(file: &Path) -> Result<String, Failure> {
    quorate_text::read(file).map_err(|error| Failure::Usage(format!("{}: {error}", file.display())))
}

pub(crate) fn format_databases(databases: &[DatabaseView]) -> String {
    if databases.is_empty() {
        return "no databases; create one with `quorate db create NAME`\n".to_owned();
    }
    let mut table = table(&["DATABASE", "SHARD", "OWNER", "COPIES"]);
    for database in databases {
        if let Some(server) = &database.awaited_from {
            let row = format!("waiting for {server} to import it from its previous cluster");
            table.add_row([database.name.as_str(), "-", "-", &row]);
        }
        if database.loading {
            table.add_row([database.name.as_str(), "-", "-", "being imported"]);
            continue;
        }
        for (name, shard) in &database.shards {
            let copies = shard.copies.iter().map(|(server, status)| format!("{server} {status}"));
            let owner = match (&shard.owner, &shard.caretaker, &shard.static_owner) {
                (Some(owner), _, Some(_)) => format!("{owner} (static)"),
                (Some(owner), _, None) => owner.clone(),
                (None, Some(caretaker), Some(owner)) => {
                    format!("{owner} (static, down: no inserts; acting owner {caretaker})")
                }
                (None, ..) => "none".to_owned(),
            };
            let awaited = shard.awaited.iter().map(|server| format!("{server} awaited"));
            let copies: Vec<String> = copies.chain(awaited).collect();
            table.add_row([database.name.as_str(), name, &owner, &copies.join(", ")]);
        }
    }
    format!("{table}\n")
}

pub(super) fn shard_names(client: &Client, database: &str) -> Result<Vec<String>, Failure> {
    Ok(client.get::<DatabaseView>(&format!("/db/{database}"))?.shards.into_keys().collect())
}
