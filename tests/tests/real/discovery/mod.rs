//! Discovery against real servers: dnsmasq, moto and Kubernetes.
//!
//! `tests/install-cloud-tools.sh` installs them. They run in namespaces without a route outside.

mod dns;
mod ec2;
mod files;
mod kubernetes;
mod support;
