//! Scripted and randomized tests of the client against simulated servers.

mod behaviour;
mod explore;
mod found;
mod hanging;
mod layouts;
mod serve;
mod sessions;
mod transactions;
mod world;
