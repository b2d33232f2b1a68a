//! Kubernetes discovery: lists pods, or the endpoints of Services, through the API server.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use ureq::http::{Request, Response};
use ureq::tls::RootCerts;

use super::{LookupResult, Provider, first_env};
use quorate_cloud::http::{HttpClient, TIMEOUT, base_url};
use quorate_config::{KubernetesConfig, KubernetesSelector, Secret};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Names that identify the port for traffic between nodes, in order of preference.
const PORT_NAMES: [&str; 2] = ["cluster", "hazelcast"];

#[derive(Debug)]
pub(super) struct Kubernetes {
    config: KubernetesConfig,
    default_port: u16,
}

/// A pod's address, whichever kind of object listed it.
struct Candidate {
    ip: String,
    ready: bool,
    ports: Vec<Port>,
}

impl Provider for Kubernetes {
    fn name(&self) -> String {
        "k8s".to_owned()
    }

    fn lookup(&self) -> LookupResult {
        // Rebuilt for every lookup, because the kubelet rotates the token.
        let api = Api::new(&self.config)?;
        let (candidates, selected) = match &self.config.selector {
            KubernetesSelector::AllPods => (api.pods("")?, "pods".to_owned()),
            KubernetesSelector::PodLabels(labels) => {
                (api.pods(labels)?, format!("pods with labels {labels}"))
            }
            KubernetesSelector::ServiceName(name) => {
                let labels = format!("kubernetes.io/service-name={name}");
                let legacy = ("fieldSelector", &*format!("metadata.name={name}"));
                (api.endpoints(&labels, legacy)?, format!("endpoints of Service {name}"))
            }
            KubernetesSelector::ServiceLabels(labels) => {
                // Kubernetes copies a Service's labels to its EndpointSlices and Endpoints.
                let candidates = api.endpoints(labels, ("labelSelector", labels))?;
                (candidates, format!("endpoints of Services with labels {labels}"))
            }
        };
        let addresses: Vec<_> = candidates.iter().flat_map(|pod| self.addresses(pod)).collect();
        let namespace = api.namespace;
        if !addresses.is_empty() {
            Ok(addresses)
        } else if self.config.ready_only && !candidates.is_empty() {
            Err(format!(
                "no ready {selected} in namespace {namespace}; a node is ready only after it has \
                 joined, so set resolve-not-ready-addresses to true"
            ))
        } else {
            Err(format!("no {selected} in namespace {namespace}; check the selector and namespace"))
        }
    }
}

impl Kubernetes {
    pub(super) fn new(config: KubernetesConfig, default_port: u16) -> Self {
        Self { config, default_port }
    }

    fn addresses(&self, candidate: &Candidate) -> Vec<SocketAddr> {
        let Ok(ip) = candidate.ip.parse() else { return Vec::new() };
        if self.config.ready_only && !candidate.ready {
            return Vec::new();
        }
        let named = PORT_NAMES.iter().find_map(|name| {
            candidate.ports.iter().find(|port| port.name.as_deref() == Some(name))?.port
        });
        // Without a selector the pod may belong to any application: leave its own port alone.
        let is_selected = self.config.selector != KubernetesSelector::AllPods;
        let ports = match (self.config.port.or(named), candidate.ports.as_slice()) {
            (Some(port), _) => vec![port],
            // A single declared port may just as well be the HTTP port.
            (None, [Port { port: Some(only), .. }]) if is_selected => {
                vec![*only, self.default_port]
            }
            (None, _) => vec![self.default_port],
        };
        ports.into_iter().map(|port| SocketAddr::new(ip, port)).collect()
    }
}

/// Whether this process runs in a pod that has a service account token.
pub(super) fn is_in_pod() -> bool {
    in_cluster_host().is_some() && Path::new(SERVICE_ACCOUNT).join("token").exists()
}

fn in_cluster_host() -> Option<String> {
    let host = first_env(&["KUBERNETES_SERVICE_HOST"])?;
    let port = first_env(&["KUBERNETES_SERVICE_PORT"]).unwrap_or_else(|| "443".to_owned());
    Some(match host.parse() {
        Ok(IpAddr::V6(_)) => format!("[{host}]:{port}"),
        _ => format!("{host}:{port}"),
    })
}

/// Reads a service account file. `key` is the option that replaces it.
fn service_account_file(name: &str, key: &str) -> Result<String, String> {
    let path = format!("{SERVICE_ACCOUNT}/{name}");
    quorate_text::read(&path).map(|text| text.trim().to_owned()).map_err(|error| {
        format!("cannot read {path} ({error}); enable automountServiceAccountToken, or set {key}")
    })
}

fn root_certificates(configured: Option<&str>) -> Result<RootCerts, String> {
    let pem = match configured {
        Some(pem) if pem.contains("-----BEGIN") => pem.into(),
        Some(path) => fs::read(path)
            .map_err(|error| format!("cannot read ca-certificate {path} ({error})"))?,
        None => match service_account_file("ca.crt", "ca-certificate") {
            Ok(pem) => pem.into(),
            Err(_) => return Ok(RootCerts::PlatformVerifier),
        },
    };
    let certificates = quorate_cloud::http::certificates(&pem);
    if certificates.is_empty() {
        return Err("the Kubernetes CA certificate is not valid PEM; check ca-certificate".into());
    }
    Ok(RootCerts::new_with_certs(&certificates))
}

/// A client for one namespace of an API server.
struct Api {
    client: HttpClient,
    url: String,
    namespace: String,
    token: Secret,
}

impl Api {
    fn new(config: &KubernetesConfig) -> Result<Self, String> {
        let token = match &config.token {
            Some(token) => token.clone(),
            None => Secret::new(service_account_file("token", "api-token")?),
        };
        let namespace = config.namespace.clone();
        let namespace = namespace
            .or_else(|| first_env(&["KUBERNETES_NAMESPACE", "OPENSHIFT_BUILD_NAMESPACE"]))
            .map_or_else(|| service_account_file("namespace", "namespace"), Ok)?;
        let host = config.api_server.clone().or_else(in_cluster_host);
        let url = base_url(host.as_deref().unwrap_or("kubernetes.default.svc"));
        let roots = root_certificates(config.ca_certificate.as_deref())?;
        Ok(Self { client: HttpClient::new(roots, TIMEOUT, TIMEOUT), url, namespace, token })
    }

    fn pods(&self, labels: &str) -> Result<Vec<Candidate>, String> {
        let response = self.list("api/v1", "pods", ("labelSelector", labels))?;
        Ok(self.items("pods", &response)?.into_iter().filter_map(Pod::candidate).collect())
    }

    /// Lists EndpointSlices. Roles written for Hazelcast often allow only the older Endpoints,
    /// which are then listed with the `legacy` selector.
    fn endpoints(&self, labels: &str, legacy: (&str, &str)) -> Result<Vec<Candidate>, String> {
        let response =
            self.list("apis/discovery.k8s.io/v1", "endpointslices", ("labelSelector", labels))?;
        if matches!(response.status().as_u16(), 403 | 404) {
            let response = self.list("api/v1", "endpoints", legacy)?;
            if let Ok(items) = self.items::<Endpoints>("endpoints", &response) {
                let subsets = items.into_iter().flat_map(|item| item.subsets.unwrap_or_default());
                return Ok(subsets.flat_map(Subset::candidates).collect());
            }
        }
        let slices = self.items("endpointslices.discovery.k8s.io", &response)?;
        Ok(slices.into_iter().flat_map(EndpointSlice::candidates).collect())
    }

    fn list(
        &self,
        group: &str,
        resource: &str,
        selector: (&str, &str),
    ) -> Result<Response<Vec<u8>>, String> {
        let Self { client, url, namespace, token } = self;
        let query =
            form_urlencoded::Serializer::new(String::new()).extend_pairs([selector]).finish();
        let request =
            Request::get(format!("{url}/{group}/namespaces/{namespace}/{resource}?{query}"))
                .header("accept", "application/json")
                .header("authorization", format!("Bearer {}", token.expose()))
                .body(())
                .map_err(|error| format!("invalid Kubernetes URL, namespace or token: {error}"))?;
        client.send(request).map_err(|error| {
            format!(
                "cannot reach the Kubernetes API at {url} ({error}); check the network, \
                 kubernetes-master and ca-certificate"
            )
        })
    }

    fn items<T: DeserializeOwned>(
        &self,
        resource: &str,
        response: &Response<Vec<u8>>,
    ) -> Result<Vec<T>, String> {
        let Self { url, namespace, .. } = self;
        let status = response.status().as_u16();
        let advice = match status {
            200 => {
                let list: List<T> = serde_json::from_slice(response.body()).map_err(|_| {
                    format!(
                        "malformed response from {url}; check that it is a Kubernetes API server"
                    )
                })?;
                return Ok(list.items);
            }
            401 => "the token is invalid or has expired".to_owned(),
            403 => format!(
                "grant the service account an RBAC Role that can list {resource} in namespace \
                 {namespace}"
            ),
            429 | 500.. => "the API server is unavailable or is limiting requests".to_owned(),
            _ => "check kubernetes-master and the label names".to_owned(),
        };
        Err(format!("the Kubernetes API at {url} returned HTTP {status}; {advice}"))
    }
}

// The parts of the API objects that discovery reads. Empty lists may be absent or `null`.

#[derive(Deserialize)]
struct List<T> {
    items: Vec<T>,
}

#[derive(Clone, Deserialize)]
struct Port {
    name: Option<String>,
    #[serde(alias = "containerPort")]
    port: Option<u16>,
}

#[derive(Deserialize)]
struct EndpointSlice {
    endpoints: Option<Vec<Endpoint>>,
    ports: Option<Vec<Port>>,
}

#[derive(Deserialize)]
struct Endpoint {
    addresses: Vec<String>,
    conditions: Option<EndpointConditions>,
}

#[derive(Deserialize)]
struct EndpointConditions {
    ready: Option<bool>,
}

impl EndpointSlice {
    fn candidates(self) -> impl Iterator<Item = Candidate> {
        let ports = self.ports.unwrap_or_default();
        self.endpoints.into_iter().flatten().filter_map(move |endpoint| {
            Some(Candidate {
                ip: endpoint.addresses.into_iter().next()?,
                ready: endpoint.conditions.and_then(|conditions| conditions.ready).unwrap_or(true),
                ports: ports.clone(),
            })
        })
    }
}

#[derive(Deserialize)]
struct Endpoints {
    subsets: Option<Vec<Subset>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Subset {
    addresses: Option<Vec<SubsetAddress>>,
    not_ready_addresses: Option<Vec<SubsetAddress>>,
    ports: Option<Vec<Port>>,
}

#[derive(Deserialize)]
struct SubsetAddress {
    ip: String,
}

impl Subset {
    fn candidates(self) -> impl Iterator<Item = Candidate> {
        let ports = self.ports.unwrap_or_default();
        let ready = self.addresses.into_iter().flatten().map(|address| (address.ip, true));
        let not_ready =
            self.not_ready_addresses.into_iter().flatten().map(|address| (address.ip, false));
        ready.chain(not_ready).map(move |(ip, ready)| Candidate { ip, ready, ports: ports.clone() })
    }
}

#[derive(Deserialize)]
struct Pod {
    spec: PodSpec,
    status: PodStatus,
}

#[derive(Deserialize)]
struct PodSpec {
    containers: Vec<Container>,
}

#[derive(Deserialize)]
struct Container {
    ports: Option<Vec<Port>>,
}

#[derive(Deserialize)]
struct PodStatus {
    phase: Option<String>,
    #[serde(rename = "podIP")]
    ip: Option<String>,
    conditions: Option<Vec<PodCondition>>,
}

#[derive(Deserialize)]
struct PodCondition {
    r#type: String,
    status: String,
}

impl Pod {
    fn candidate(self) -> Option<Candidate> {
        // A finished pod still shows its address, which may already belong to another pod.
        if matches!(self.status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            return None;
        }
        let mut conditions = self.status.conditions.iter().flatten();
        let containers = self.spec.containers.into_iter();
        Some(Candidate {
            ip: self.status.ip?,
            ready: conditions
                .any(|condition| condition.r#type == "Ready" && condition.status == "True"),
            ports: containers.flat_map(|container| container.ports.unwrap_or_default()).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_node_port_is_chosen_by_setting_then_name_then_default() {
        let chosen = |port: Option<u16>, ports: Value| -> Vec<u16> {
            let endpoints = json!([{"addresses": ["fd00::1"], "conditions": {}}]);
            let slice = json!({"endpoints": endpoints, "ports": ports});
            let slice: EndpointSlice = serde_json::from_value(slice).unwrap();
            let selector = KubernetesSelector::ServiceName("db".to_owned());
            let config =
                KubernetesConfig { selector, port, ready_only: true, ..Default::default() };
            let provider = Kubernetes::new(config, 2434);
            slice.candidates().flat_map(|pod| provider.addresses(&pod)).map(|a| a.port()).collect()
        };
        let two = |name: &str| json!([{"name": "http", "port": 1}, {"name": name, "port": 2}]);
        assert_eq!(chosen(Some(9), two("cluster")), [9]);
        assert_eq!(chosen(None, two("cluster")), [2]);
        assert_eq!(chosen(None, two("hazelcast")), [2]);
        assert_eq!(chosen(None, two("other")), [2434]);
        assert_eq!(chosen(None, json!([{"port": 7}])), [7, 2434]);
        assert_eq!(chosen(None, Value::Null), [2434]);
    }
}
