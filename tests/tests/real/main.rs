//! Real processes, real multicast, real cuts in the wire.
//!
//! Every test makes the network that its nodes live in and takes it away; see `quorate_tests`.

mod addresses;
mod backups;
mod bad_input;
mod bringing;
mod clients;
mod commands;
mod configuring;
mod copies;
mod crashes;
mod databases;
mod defaults;
mod delta;
mod deploying;
mod disks;
mod expecting;
mod files;
mod forming;
mod hrana;
mod http;
mod interrupted;
mod leaving;
mod local_failover;
mod merging;
mod owning;
mod packaging;
mod partitions;
mod playground;
mod proxy;
mod readiness;
mod readme;
mod refusing;
mod restoring;
mod returning;
mod scenarios;
mod sessions;
mod shell;
mod splits;
mod status;
mod strategies;
mod tls;
mod transactions;
mod users;
mod verifying;
