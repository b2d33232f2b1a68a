//! Scripted and randomized tests of the client against simulated servers.

mod behaviour;
mod direct;
mod hanging;
mod layouts;
mod regressions;
mod replay;
mod serve;
mod sessions;
mod suspects;
mod transactions;
mod world;
