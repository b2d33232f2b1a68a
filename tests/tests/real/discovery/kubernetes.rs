//! The Helm chart and Kubernetes discovery against a real API server, controllers and CoreDNS.
//!
//! The test acts as scheduler and kubelet: it gives the pods addresses, and starts each node with
//! its pod's environment, Secret and service account token. It never marks a pod as ready.

use std::fs;
use std::time::Duration;

use quorate_tests::{CheckOutput as _, Lab, Node, Process, eventually, holds_for};
use serde_json::{Value, json};

use super::support::*;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/helm/quorate");
const SERVICE_ACCOUNT: &str = "run/secrets/kubernetes.io/serviceaccount";

struct ControlPlane<'a> {
    lab: &'a Lab,
    servers: Vec<Process>,
}

impl<'a> ControlPlane<'a> {
    fn start(lab: &'a Lab) -> Self {
        let pair = rcgen::KeyPair::generate().expect("a key");
        let key = lab.file("sa.key", &pair.serialize_pem());
        let public = lab.file("sa.pub", &pair.public_key_pem());
        let tokens = lab.file("tokens", "admin,admin,1,system:masters\n");
        let api_server = format!(
            "--etcd-servers=http://127.0.0.1:2379 --cert-dir=certs --bind-address={SERVER_IP} \
             --advertise-address={SERVER_IP} --endpoint-reconciler-type=none \
             --token-auth-file={tokens} --authorization-mode=RBAC --service-account-issuer=test \
             --service-account-key-file={public} --service-account-signing-key-file={key}"
        );
        let kubeconfig = json!({
            "clusters": [{"name": "test", "cluster": {
                "server": format!("https://{SERVER_IP}:6443"),
                "certificate-authority": lab.path("certs/apiserver.crt"),
            }}],
            "users": [{"name": "admin", "user": {"token": "admin"}}],
            "contexts": [
                {"name": "test", "context": {"cluster": "test", "user": "admin", "namespace": "shop"}},
            ],
            "current-context": "test",
        });
        fs::write(lab.path("kubeconfig"), kubeconfig.to_string()).expect("a file");
        let servers =
            vec![start_server(lab, "etcd", ""), start_server(lab, "kube-apiserver", &api_server)];
        let mut this = Self { lab, servers };
        this.kubectl("get --raw /readyz");
        this.servers.push(start_server(
            lab,
            "kube-controller-manager",
            "--kubeconfig=kubeconfig --secure-port=0 --leader-elect=false \
             --controllers=endpoint,endpointslice,statefulset",
        ));
        this
    }

    fn start_dns(&mut self) {
        let config = ".:53 {\nkubernetes cluster.local {\nkubeconfig kubeconfig test\n}\n}\n";
        let args = format!("-conf {}", self.lab.file("Corefile", config));
        self.servers.push(start_server(self.lab, "coredns", &args));
    }

    /// Retries until the command succeeds, because controllers create objects asynchronously.
    #[track_caller]
    fn kubectl(&self, args: &str) -> String {
        eventually(args, DEADLINE, || {
            output(tool(self.lab, "kubectl", args).env("KUBECONFIG", "kubeconfig"))
                .inspect_err(|_| std::thread::sleep(Duration::from_millis(500)))
        })
    }

    fn helm_upgrade(&self, values: &str) {
        let args = format!("upgrade --install --create-namespace --reuse-values {values} db");
        let mut helm = tool(self.lab, "helm", &args);
        output(helm.arg(CHART).env("KUBECONFIG", "kubeconfig")).expect("the chart is installed");
    }

    /// Waits until the pods that are created from now on follow the last upgrade.
    fn await_new_template(&self) {
        let generation = self.kubectl("get sts db -o jsonpath={.metadata.generation}");
        self.kubectl(&format!(
            "wait sts db --for=jsonpath={{.status.observedGeneration}}={generation}"
        ));
    }

    /// Creates a service account that may list one resource, and returns its token.
    fn token_for(&self, resource: &str) -> String {
        self.kubectl(&format!("create serviceaccount {resource}"));
        self.kubectl(&format!("create role {resource} --verb=list --resource={resource}"));
        self.kubectl(&format!(
            "create rolebinding {resource} --role={resource} --serviceaccount=shop:{resource}"
        ));
        self.kubectl(&format!("create token {resource}"))
    }

    /// Provides the service account files, or replaces the token as the kubelet does.
    fn mount_token(&self, token: &str) {
        let directory = self.lab.path(SERVICE_ACCOUNT);
        fs::create_dir_all(&directory).expect("a directory");
        fs::copy(self.lab.path("certs/apiserver.crt"), directory.join("ca.crt")).expect("a file");
        fs::write(directory.join("namespace"), "shop").expect("a file");
        fs::write(directory.join("token"), token).expect("a file");
    }

    /// Gives the pods of stopped nodes their addresses, and the nodes their pods' environment.
    fn run_pods(&self, nodes: &mut [Node], addresses: &[String]) {
        for (node, ip) in nodes.iter_mut().zip(addresses) {
            if node.is_running() {
                continue;
            }
            let patch =
                json!({"status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}]}});
            let name = &node.name;
            let binding = json!({
                "apiVersion": "v1", "kind": "Binding",
                "metadata": {"name": name}, "target": {"name": "worker"},
            });
            let binding = self.lab.file("binding.json", &binding.to_string());
            self.kubectl(&format!("create --validate=false -f {binding}"));
            let pod = self.kubectl(&format!(
                "patch pod {name} --subresource=status --type=merge -o json -p {patch}"
            ));
            let pod: Value = serde_json::from_str(&pod).expect("a pod");
            if !self.lab.path(SERVICE_ACCOUNT).exists() {
                let account = text(&pod["spec"]["serviceAccountName"]);
                self.mount_token(&self.kubectl(&format!("create token {account}")));
            }
            node.flags.clear();
            node.launcher = launcher(self.lab, &self.environment(&pod));
        }
    }

    fn environment(&self, pod: &Value) -> Vec<String> {
        let container = &pod["spec"]["containers"][0];
        assert_eq!(container["args"], json!(["start"]));
        let mut variables = in_cluster_variables();
        for variable in container["env"].as_array().expect("variables") {
            let name = text(&variable["name"]);
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                // These pods have no zone.
                Some("metadata.labels['topology.kubernetes.io/zone']") => String::new(),
                Some(path) => text(path.split('.').fold(pod, |value, key| &value[key])).to_owned(),
                None if name.ends_with("_FILE") || name.starts_with("QUORATE_TLS_") => {
                    self.secret_file(pod, text(&variable["value"]))
                }
                None => text(&variable["value"]).to_owned(),
            };
            variables.push(format!("{name}={value}"));
        }
        variables
    }

    /// Writes the Secret value that the pod has at `path` to a scratch file and returns its path.
    fn secret_file(&self, pod: &Value, path: &str) -> String {
        let (directory, key) = path.rsplit_once('/').expect("an absolute path");
        let mount = find(&pod["spec"]["containers"][0]["volumeMounts"], "mountPath", directory);
        let volume = find(&pod["spec"]["volumes"], "name", text(&mount["name"]));
        let secret = text(&volume["secret"]["secretName"]);
        self.lab.file(key, &self.secret_value(secret, key))
    }

    fn secret_value(&self, secret: &str, key: &str) -> String {
        // Arguments are split at spaces.
        let template = format!("{{{{index .data {key:?} | base64decode}}}}");
        let template = self.lab.file("template", &template);
        self.kubectl(&format!("get secret {secret} -o go-template-file={template}"))
    }
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

fn find<'a>(list: &'a Value, key: &str, value: &str) -> &'a Value {
    list.as_array().expect("a list").iter().find(|item| item[key] == value).expect(value)
}

fn in_cluster_variables() -> Vec<String> {
    vec![format!("KUBERNETES_SERVICE_HOST={SERVER_IP}"), "KUBERNETES_SERVICE_PORT=6443".to_owned()]
}

fn pod_probe(lab: &Lab, name: &str, variable: String) -> Node {
    probe(lab, name, &[in_cluster_variables(), vec![variable]].concat())
}

/// Starts the node alone on an empty volume, and deletes the volume afterwards. It must present a
/// certificate of `authority`.
fn assert_empty_node_serves_nothing(lab: &Lab, node: &mut Node, authority: &str) {
    node.start();
    // The kubelet of an IPv6 cluster probes the pod's IPv6 address.
    eventually("the ports take IPv6", DEADLINE, || {
        let connect = |port| lab.inside(1, || std::net::TcpStream::connect(("::1", port)));
        connect(2480).and(connect(2424)).map_err(|error| error.to_string())
    });
    let authority = lab.file("authority.crt", authority);
    let wait = ["status", "--wait=0", "--url", "https://localhost:2480", "--tls-ca", &authority];
    let is_waiting = || node.run(&wait).check(4, &["--expect 3"]).map(drop);
    eventually("the node has a cluster", DEADLINE, is_waiting);
    holds_for("the node is not ready", Duration::from_secs(1), is_waiting);
    let (code, text) = node.run(&["db", "create", "demo"]);
    assert!(code != 0 && text.contains("expect"), "{text}");
    node.kill();
    fs::remove_dir_all(&node.data).expect("the volume is deleted");
}

fn assert_selectors_and_failures(lab: &Lab, kubernetes: &ControlPlane<'_>) {
    let _malformed = start_malformed_server(lab);
    let [pods, endpoints] = ["pods", "endpoints"].map(|resource| kubernetes.token_for(resource));
    let k8s = |name, options: &str| pod_probe(lab, name, discover(&format!("k8s:{options}")));
    let service = |name, option: &str| k8s(name, &format!("service-name=db-peers,{option}"));

    kubernetes.kubectl("label service db-peers peers=true");
    kubernetes.kubectl("label pod db-0 db-1 rack=a");
    let rack = format!("pod-label-name=rack,pod-label-value=a,api-token={pods}");
    wait_for_addresses(&k8s("pod-labels", &rack), 2);
    wait_for_addresses(&k8s("service-labels", "service-label-name=peers"), 4);
    wait_for_addresses(&service("legacy-role", &format!("api-token={endpoints}")), 4);

    let other_ca = rcgen::generate_simple_self_signed([SERVER_IP.to_owned()]).expect("a CA");
    let other_ca = lab.file("other.crt", &other_ca.cert.pem());
    let master = |port| format!("kubernetes-master=http://{SERVER_IP}:{port}");
    let cases = [
        (service("token", "api-token=hushhush"), "the token is invalid"),
        (service("rbac", &format!("api-token={pods}")), "list endpointslices.discovery.k8s.io"),
        (k8s("empty", "service-name=typo"), "no endpoints of Service typo in namespace shop"),
        (k8s("unready", &format!("{rack},resolve-not-ready-addresses=false")), "no ready pods"),
        (service("ca", &format!("ca-certificate={other_ca}")), "invalid peer certificate"),
        (service("page", &master(8080)), "malformed response"),
        (service("outage", &master(1)), "cannot reach the Kubernetes API"),
    ];
    assert_failures(&cases, &["hushhush", &pods]);
    drop(cases);

    // Auto-detection lists pods, which only the replacement token may do.
    let file = config_file(lab, "auto", "<auto-detection enabled='true'/>");
    let detecting = pod_probe(lab, "auto", format!("QUORATE_CONFIG={file}"));
    wait_for_error(&detecting, "list pods in namespace shop");
    kubernetes.mount_token(&pods);
    wait_for_addresses(&detecting, 4);
}

#[test]
fn the_helm_chart_forms_grows_and_moves_a_cluster_and_failures_are_reported() {
    let lab = network();
    let mut kubernetes = ControlPlane::start(&lab);
    kubernetes.helm_upgrade("--set networkPolicy.enabled=true");
    let mut nodes: Vec<_> = (0..4).map(|n| lab.named(&format!("db-{n}"), n + 1)).collect();
    kubernetes.run_pods(&mut nodes[..1], &addresses(1, 0));
    let authority = kubernetes.secret_value("db-certificate", "ca.crt");
    assert_empty_node_serves_nothing(&lab, &mut nodes[0], &authority);

    // The rest of this test speaks plain HTTP.
    kubernetes.helm_upgrade("--set allowPlaintext=true");
    assert_eq!(kubernetes.secret_value("db-certificate", "ca.crt"), authority);
    kubernetes.await_new_template();

    lifecycle(&lab, &mut nodes, |nodes, addresses| {
        if nodes[0].is_running() {
            kubernetes.helm_upgrade(&format!("--set replicas={}", nodes.len()));
        } else {
            kubernetes.kubectl("delete pods --all --force --wait=false");
        }
        kubernetes.run_pods(nodes, addresses);
    });
    assert_selectors_and_failures(&lab, &kubernetes);
    // The mounted token can no longer list EndpointSlices.
    assert_cluster_survives(&lab, &nodes, "RBAC Role");

    kubernetes.start_dns();
    change_addresses(&lab, &mut nodes, 2, |nodes, addresses| {
        kubernetes.helm_upgrade("--set discovery=dns");
        kubernetes.await_new_template();
        kubernetes.kubectl("delete pods --all --force --wait=false");
        kubernetes.run_pods(nodes, addresses);
    });
    let name = "db-peers.shop.svc.cluster.local";
    let join = format!("<kubernetes enabled='true'><service-dns>{name}</service-dns></kubernetes>");
    let file = config_file(&lab, "dns", &join);
    wait_for_addresses(&pod_probe(&lab, "dns", format!("QUORATE_CONFIG={file}")), 4);
    wait_for_addresses(&pod_probe(&lab, "srv", discover(&format!("srv:_cluster._tcp.{name}"))), 4);

    // A member even restarts during an API outage, using the addresses that it has stored.
    drop(kubernetes);
    nodes[0].kill();
    nodes[0].start_with(&["--discover", "k8s:service-name=db-peers"]);
    wait_for_error(&nodes[0], "cannot reach the Kubernetes API");
    assert_cluster_survives(&lab, &nodes, "cannot re");
}
