//! Settings of the discovery providers. `--discover` and hazelcast.xml use the same keys.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use super::members::{is_host_name, split_port};
use super::secret::Secret;
use super::variables::Variables;

/// The longest timeout in a provider's options: one day. An error message repeats the number.
const SECONDS_MAX: u64 = 86_400;

/// A service that lists the nodes of a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ProviderConfig {
    /// The A and AAAA records of a name.
    Dns {
        /// The DNS name to look up.
        name: String,
        /// The port of the nodes; `None`: this node's configured port.
        port: Option<u16>,
    },
    /// The SRV records of a name.
    Srv(String),
    /// The running EC2 instances that match the configured filters.
    Ec2(Ec2Config),
    /// Pods or Service endpoints, from the Kubernetes API.
    Kubernetes(KubernetesConfig),
}

/// Settings of EC2 discovery.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ec2Config {
    /// How requests are authenticated.
    pub credentials: AwsCredentials,
    /// The region; `None`: taken from the environment or the instance metadata.
    pub region: Option<String>,
    /// A URL or host name that replaces the regional endpoint.
    pub endpoint: Option<String>,
    /// Names and values of `DescribeInstances` filters, all of which must match.
    pub filters: Vec<(String, String)>,
    /// The ports of the nodes; `None`: this node's configured port.
    pub ports: Option<RangeInclusive<u16>>,
    /// The timeout for connecting to the EC2 API; `None`: the default of all HTTP providers.
    pub connect_timeout: Option<Duration>,
    /// The timeout for a response of the EC2 API; `None`: the default of all HTTP providers.
    pub read_timeout: Option<Duration>,
}

/// The source of AWS credentials.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum AwsCredentials {
    /// Environment variables, then the shared profile, then the role.
    #[default]
    DefaultChain,
    /// Only the role of the pod, task or instance.
    Role,
    /// A configured key pair.
    Keys {
        /// The access key id.
        access_key: Secret,
        /// The secret access key.
        secret_key: Secret,
    },
}

/// Settings of Kubernetes API discovery. Absent values come from the pod's environment.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KubernetesConfig {
    /// The objects to list.
    pub selector: KubernetesSelector,
    /// The namespace of those objects.
    pub namespace: Option<String>,
    /// The port of the nodes; `None`: chosen from the ports that the objects declare.
    pub port: Option<u16>,
    /// Whether to skip pods that are not ready.
    pub ready_only: bool,
    /// The URL of the API server.
    pub api_server: Option<String>,
    /// The bearer token for the API server; `None`: that of the pod's service account.
    pub token: Option<Secret>,
    /// The API server's certificate authority: PEM text, or the path of a PEM file.
    pub ca_certificate: Option<String>,
}

/// The Kubernetes objects whose addresses are used.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum KubernetesSelector {
    /// Every pod of the namespace.
    #[default]
    AllPods,
    /// The pods that match a label selector.
    PodLabels(String),
    /// The endpoints of one Service.
    ServiceName(String),
    /// The endpoints of the Services that match a label selector.
    ServiceLabels(String),
}

/// The largest `hz-port` range: every port is dialled on every instance.
const PORT_RANGE_MAX: usize = 100;

const SYNTAX: &str = "expected dns:NAME[:PORT], srv:NAME, aws:KEY=VALUE,... or k8s:KEY=VALUE,...";

/// Key-value options of one provider. Reading an option removes it, which leaves the unknown ones.
#[derive(Default)]
pub(super) struct ProviderOptions {
    values: BTreeMap<String, String>,
    known: Vec<&'static str>,
}

impl ProviderOptions {
    /// Parses `KEY=VALUE,...`. A piece without `=` continues the previous value, which is a list.
    fn parse(text: &str) -> Result<Self, String> {
        let mut options = Self::default();
        let mut previous = "";
        for piece in text.split(',').filter(|piece| !piece.trim().is_empty()) {
            if let Some((key, value)) = piece.split_once('=') {
                previous = key.trim();
                if options.contains(previous) {
                    return Err(format!("{previous:?} is given twice; write a list as KEY=A,B"));
                }
                options.insert(previous, value);
            } else {
                // Elsewhere it could be a mistyped `secret-key:...`, which must not be echoed.
                let is_list = previous.starts_with("tag-") || previous.contains("-label-");
                if !is_list {
                    return Err(SYNTAX.into());
                }
                let list = options.values.get_mut(previous).ok_or(SYNTAX)?;
                list.extend([",", piece]);
            }
        }
        Ok(options)
    }

    pub(super) fn insert(&mut self, key: &str, value: &str) {
        self.values.insert(key.to_owned(), value.trim().to_owned());
    }

    /// Applies the variables that override the options of `<kubernetes>` in Hazelcast, such as
    /// `hazelcast.kubernetes.service-dns` or `HAZELCAST_KUBERNETES_SERVICE_DNS`. Returns their names.
    pub(super) fn override_kubernetes(&mut self, variables: &Variables<'_>) -> Vec<String> {
        // Reading no options lists all the keys.
        let mut empty = Self::default();
        let _ = ProviderConfig::kubernetes(&mut empty);
        let applied = empty.known.into_iter().filter_map(|key| {
            let dotted = format!("hazelcast.kubernetes.{key}");
            let upper = dotted.to_ascii_uppercase().replace(['.', '-'], "_");
            let mut names = [dotted, upper].into_iter();
            let (value, name) = names.find_map(|name| Some((variables.get(&name)?, name)))?;
            self.insert(key, &value);
            Some(name)
        });
        applied.collect()
    }

    /// Whether `key` was given and has not been read.
    pub(super) fn contains(&self, key: &str) -> bool {
        self.values.contains_key(key)
    }

    /// An empty value counts as absent, as in Hazelcast.
    fn take(&mut self, key: &'static str) -> Option<String> {
        self.known.push(key);
        self.values.remove(key).filter(|value| !value.is_empty())
    }

    fn take_list(&mut self, key: &'static str) -> Vec<String> {
        let list = self.take(key).unwrap_or_default();
        list.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    fn take_parsed<T>(
        &mut self,
        key: &'static str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let Some(text) = self.take(key) else { return Ok(None) };
        parse(&text).map(Some).ok_or_else(|| format!("invalid {key} {text:?}: expected {expected}"))
    }

    fn take_seconds(&mut self, key: &'static str) -> Result<Option<Duration>, String> {
        self.take_parsed(key, "1 to 86400 seconds", |text| {
            text.parse().ok().filter(|n| (1..=SECONDS_MAX).contains(n)).map(Duration::from_secs)
        })
    }

    /// Takes a URL or host. URLs appear in messages, so they must not contain a password.
    fn take_url(&mut self, key: &'static str) -> Result<Option<String>, String> {
        let Some(url) = self.take(key) else { return Ok(None) };
        let (scheme, rest) = url.split_once("://").unwrap_or(("https", &url));
        if !matches!(scheme, "http" | "https") || rest.is_empty() || rest.contains(['@', '?', ' '])
        {
            return Err(format!("invalid {key}: expected HOST[:PORT] or http(s)://HOST[:PORT]"));
        }
        Ok(Some(url.trim_end_matches('/').to_owned()))
    }

    /// Pairs label names with values by position. A missing value is `true`, as in Hazelcast.
    fn take_labels(
        &mut self,
        name_key: &'static str,
        value_key: &'static str,
    ) -> Result<Option<String>, String> {
        let (names, values) = (self.take_list(name_key), self.take_list(value_key));
        if values.len() > names.len() {
            return Err(format!("every {value_key} requires a {name_key}"));
        }
        let values = values.iter().map(String::as_str).chain(std::iter::repeat("true"));
        let pairs: Vec<_> =
            names.iter().zip(values).map(|(name, value)| format!("{name}={value}")).collect();
        Ok((!pairs.is_empty()).then(|| pairs.join(",")))
    }
}

impl ProviderConfig {
    /// Reads the options of `<aws>`.
    pub(super) fn ec2(options: &mut ProviderOptions) -> Result<Self, String> {
        for key in ["cluster", "family", "service-name"] {
            if options.values.remove(key).is_some_and(|value| !value.is_empty()) {
                return Err(format!(
                    "{key} selects ECS tasks, which is not supported; register the service in \
                     Cloud Map and use --discover dns:NAME or srv:NAME"
                ));
            }
        }
        let region = options.take("region");
        region.as_deref().map(Ec2Config::check_region).transpose()?;
        let has_role = options.take("iam-role").is_some_and(|role| role != "DEFAULT");
        let access_key = options.take("access-key").map(Secret::new);
        let credentials = match (access_key, options.take("secret-key").map(Secret::new)) {
            _ if has_role => AwsCredentials::Role,
            (Some(access_key), Some(secret_key)) => AwsCredentials::Keys { access_key, secret_key },
            (None, None) => AwsCredentials::DefaultChain,
            _ => return Err("access-key and secret-key must be given together".to_owned()),
        };
        let (keys, values) = (options.take_list("tag-key"), options.take_list("tag-value"));
        let pairs = keys.iter().zip(&values);
        let mut filters: Vec<_> =
            pairs.map(|(key, value)| (format!("tag:{key}"), value.clone())).collect();
        let paired = filters.len();
        for (filter, list) in [("tag-key", keys), ("tag-value", values)] {
            filters.extend(list.into_iter().skip(paired).map(|item| (filter.to_owned(), item)));
        }
        if let Some(group) = options.take("security-group-name") {
            filters.push(("instance.group-name".to_owned(), group));
        }
        // Lookups are retried indefinitely.
        options.values.remove("connection-retries");
        let expected = format!("a port, or a range A-B of at most {PORT_RANGE_MAX} ports");
        Ok(Self::Ec2(Ec2Config {
            credentials,
            region,
            endpoint: options.take_url("endpoint")?.or(options.take_url("host-header")?),
            filters,
            ports: options.take_parsed("hz-port", &expected, port_range)?,
            connect_timeout: options.take_seconds("connection-timeout-seconds")?,
            read_timeout: options.take_seconds("read-timeout-seconds")?,
        }))
    }

    /// The Kubernetes provider that `<auto-detection>` selects, which only variables configure.
    ///
    /// # Errors
    /// A variable has an invalid value.
    pub fn detected_kubernetes(variables: &Variables<'_>) -> Result<Self, String> {
        let mut options = ProviderOptions::default();
        let names = options.override_kubernetes(variables);
        Self::kubernetes(&mut options).map_err(|reason| format!("{}: {reason}", names.join(", ")))
    }

    /// Reads the options of `<kubernetes>`.
    pub(super) fn kubernetes(options: &mut ProviderOptions) -> Result<Self, String> {
        let name = |text: &str| is_host_name(text).then(|| text.to_owned());
        let dns = options.take_parsed("service-dns", "a DNS name", name)?;
        let service = options.take_parsed("service-name", "the name of a Service", name)?;
        let service_labels = options.take_labels("service-label-name", "service-label-value")?;
        let pod_labels = options.take_labels("pod-label-name", "pod-label-value")?;
        if [&dns, &service, &service_labels, &pod_labels].into_iter().flatten().count() > 1 {
            return Err("only one of service-dns, service-name, service-label-name and \
                        pod-label-name may be given"
                .to_owned());
        }
        let selector = service
            .map(KubernetesSelector::ServiceName)
            .or(service_labels.map(KubernetesSelector::ServiceLabels))
            .or(pod_labels.map(KubernetesSelector::PodLabels));
        // Hazelcast writes 0 for "not set".
        let port = options.take_parsed("service-port", "a port", |text| text.parse().ok())?;
        let port = port.filter(|port| *port != 0);
        let boolean = |text: &str| text.to_ascii_lowercase().parse().ok();
        let include_unready =
            options.take_parsed("resolve-not-ready-addresses", "true or false", boolean)?;
        // Lookups are retried indefinitely, and the system resolver has its own timeout.
        options.values.remove("kubernetes-api-retries");
        options.values.remove("service-dns-timeout");
        let config = KubernetesConfig {
            selector: selector.unwrap_or_default(),
            namespace: options.take_parsed("namespace", "letters, digits and -", |text| {
                text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-').then(|| text.to_owned())
            })?,
            port,
            ready_only: include_unready == Some(false),
            api_server: options.take_url("kubernetes-master")?,
            token: options.take("api-token").map(Secret::new),
            ca_certificate: options.take("ca-certificate"),
        };
        Ok(dns.map_or(Self::Kubernetes(config), |name| Self::Dns { name, port }))
    }
}

/// Parses a value of `--discover`. Errors never repeat a credential.
impl FromStr for ProviderConfig {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (scheme, rest) = text.split_once(':').unwrap_or((text, ""));
        let parse_options = match (scheme, split_port(rest).filter(|(name, _)| is_host_name(name)))
        {
            ("dns", Some((name, port))) => return Ok(Self::Dns { name: name.to_owned(), port }),
            ("srv", Some((name, None))) => return Ok(Self::Srv(name.to_owned())),
            ("aws", _) => Self::ec2,
            ("k8s", _) => Self::kubernetes,
            _ => return Err(SYNTAX.to_owned()),
        };
        let mut options = ProviderOptions::parse(rest)?;
        let config = parse_options(&mut options)?;
        match options.values.keys().next() {
            Some(key) => {
                Err(format!("unknown key {key:?}; {scheme}: accepts {}", options.known.join(", ")))
            }
            None => Ok(config),
        }
    }
}

impl Ec2Config {
    /// Checks the form of a region name. There is no list, because AWS keeps adding regions.
    pub fn check_region(region: &str) -> Result<(), String> {
        let number = region.trim_start_matches(|c: char| c.is_ascii_lowercase() || c == '-');
        let zone = number.trim_start_matches(|c: char| c.is_ascii_digit());
        let area = region.strip_suffix(number).unwrap_or_default();
        if !area.ends_with('-') || zone == number {
            return Err(format!("invalid region {region:?}: expected a name such as us-east-1"));
        }
        match region.strip_suffix(zone) {
            Some(intended) if !zone.is_empty() => {
                Err(format!("{region:?} is an availability zone, not a region; use {intended:?}"))
            }
            _ => Ok(()),
        }
    }
}

fn port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range: RangeInclusive<u16> = first.trim().parse().ok()?..=last.trim().parse().ok()?;
    (*range.start() > 0 && (1..=PORT_RANGE_MAX).contains(&range.len())).then_some(range)
}
