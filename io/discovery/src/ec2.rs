//! EC2 discovery: the private addresses of running instances, from `DescribeInstances`.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::time::Duration;

use futures_executor::block_on;
use reqsign_aws_v4::{
    Credential, IMDSv2CredentialProvider, IMDSv2RegionProvider, RequestSigner,
    StaticCredentialProvider,
};
use reqsign_core::{Context, ProvideCredential, Signer};
use serde::Deserialize;
use ureq::http::{Request, Response};

use super::{LookupResult, Provider};
use quorate_cloud::aws::{self, Variables};
use quorate_cloud::http::{HttpClient, TIMEOUT, base_url};
use quorate_config::{AwsCredentials, Ec2Config};
use quorate_system::lock;

const PAGE_SIZE: &str = "100";
/// Ends a lookup against a server that never stops paginating.
const PAGES_MAX: usize = 1_000;
/// How long the detection of EC2 waits to connect to the instance metadata service, and for its
/// response.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Ec2 {
    config: Ec2Config,
    ports: RangeInclusive<u16>,
    /// Kept only after a successful lookup, so that corrected credentials are picked up.
    session: Mutex<Option<Session>>,
}

/// The resolved region, with its endpoint and cached credentials.
#[derive(Debug)]
struct Session {
    region: String,
    url: String,
    client: HttpClient,
    signer: Signer<Credential>,
}

impl Provider for Ec2 {
    fn name(&self) -> String {
        "aws".to_owned()
    }

    fn lookup(&self) -> LookupResult {
        let mut cached = lock(&self.session);
        let session = cached.take().map_or_else(|| self.new_session(&Variables::new(&[])), Ok)?;
        let ips = self.instance_addresses(&session)?;
        if ips.is_empty() {
            let filters: Vec<_> =
                self.config.filters.iter().map(|(name, value)| format!("{name}={value}")).collect();
            return Err(format!(
                "no running instance in {} matches [{}]; check the region, tags and security group",
                session.region,
                filters.join(", ")
            ));
        }
        *cached = Some(session);
        let with_ports = |ip| self.ports.clone().map(move |port| SocketAddr::new(ip, port));
        Ok(ips.into_iter().flat_map(with_ports).collect())
    }
}

impl Ec2 {
    pub(super) fn new(config: Ec2Config, default_port: u16) -> Self {
        let ports = config.ports.clone().unwrap_or(default_port..=default_port);
        Self { config, ports, session: Mutex::default() }
    }

    fn new_session(&self, variables: &Variables) -> Result<Session, String> {
        let limit = |it: Option<Duration>| it.unwrap_or(TIMEOUT);
        let client = variables
            .client(limit(self.config.connect_timeout), limit(self.config.read_timeout))?;
        let context = variables.context(client.clone());
        let region = self.config.region.clone();
        let region = region
            .or_else(|| variables.region().map(str::to_owned))
            .or_else(|| block_on(IMDSv2RegionProvider::new().resolve_region(&context)).ok()?)
            // Hazelcast's default.
            .unwrap_or_else(|| "us-east-1".to_owned());
        Ec2Config::check_region(&region)?;
        // Most files spell out the default host, which must not hide the environment's override.
        let endpoint = self.config.endpoint.as_deref().filter(|host| *host != "ec2.amazonaws.com");
        Ok(Session {
            url: endpoint_url(endpoint.or(variables.get("AWS_ENDPOINT_URL_EC2")), &region),
            client,
            signer: signer(context, &self.config.credentials, &region),
            region,
        })
    }

    fn instance_addresses(&self, session: &Session) -> Result<Vec<IpAddr>, String> {
        let mut ips = Vec::new();
        let mut token = None;
        for _ in 0..PAGES_MAX {
            let page = self.describe_instances(session, token.as_deref())?;
            for reservation in page.reservation_set.item {
                ips.extend(reservation.instances_set.item.iter().filter_map(Instance::address));
            }
            token = page.next_token.filter(|token| !token.is_empty());
            if token.is_none() {
                return Ok(ips);
            }
        }
        Err(format!("{} returned more than {PAGES_MAX} pages; narrow the filters", session.url))
    }

    fn describe_instances(&self, session: &Session, token: Option<&str>) -> Result<Page, String> {
        let Session { url, client, signer, .. } = session;
        let body = self.request_body(token);
        let hash = aws::payload_hash(&body).map_err(|error| error.to_string())?;
        let (mut head, body) = Request::post(format!("{url}/"))
            .header("content-type", "application/x-www-form-urlencoded; charset=utf-8")
            .header("x-amz-content-sha256", hash)
            .body(body)
            .map_err(|error| format!("invalid EC2 endpoint {url}: {error}"))?
            .into_parts();
        block_on(signer.sign(&mut head, None))
            .map_err(|_| format!("{} and remove iam-role", aws::NO_CREDENTIALS))?;
        let response = client.send(Request::from_parts(head, body)).map_err(|error| {
            format!("cannot reach the EC2 API at {url} ({error}); check the region and the network")
        })?;
        if !response.status().is_success() {
            return Err(explain_error(url, &response));
        }
        quick_xml::de::from_reader(response.body().as_slice())
            .map_err(|_| format!("malformed response from {url}; check that it is an EC2 endpoint"))
    }

    fn request_body(&self, token: Option<&str>) -> String {
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("Action", "DescribeInstances");
        form.append_pair("Version", "2016-11-15");
        form.append_pair("MaxResults", PAGE_SIZE);
        form.extend_pairs(token.map(|token| ("NextToken", token)));
        let running = [("instance-state-name".to_owned(), "running".to_owned())];
        for (number, (name, value)) in (1..).zip(running.iter().chain(&self.config.filters)) {
            form.append_pair(&format!("Filter.{number}.Name"), name);
            form.append_pair(&format!("Filter.{number}.Value.1"), value);
        }
        form.finish()
    }
}

/// A signer that caches its credentials and renews them before they expire.
fn signer(context: Context, source: &AwsCredentials, region: &str) -> Signer<Credential> {
    let signer = RequestSigner::new("ec2", region);
    match source {
        AwsCredentials::DefaultChain => Signer::new(context, aws::chain().build(), signer),
        AwsCredentials::Role => {
            Signer::new(context, aws::chain().no_env().no_profile().build(), signer)
        }
        AwsCredentials::Keys { access_key, secret_key } => {
            let keys = StaticCredentialProvider::new(access_key.expose(), secret_key.expose());
            Signer::new(context, keys, signer)
        }
    }
}

/// As in Hazelcast, the region is inserted into a bare host name after `ec2.`.
fn endpoint_url(endpoint: Option<&str>, region: &str) -> String {
    let default =
        if region.starts_with("cn-") { "ec2.amazonaws.com.cn" } else { "ec2.amazonaws.com" };
    let endpoint = endpoint.unwrap_or(default);
    match endpoint.strip_prefix("ec2.") {
        Some(domain) if !domain.starts_with(region) => format!("https://ec2.{region}.{domain}"),
        _ => base_url(endpoint),
    }
}

/// Uses only the error code: the accompanying text may quote the request and its session token.
fn explain_error(url: &str, response: &Response<Vec<u8>>) -> String {
    let status = response.status().as_u16();
    let body = String::from_utf8_lossy(response.body());
    let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split_once("</Code>"));
    let is_code = |code: &&str| code.chars().all(|c| c.is_ascii_alphabetic() || c == '.');
    let code = code.map(|(code, _)| code).filter(is_code).unwrap_or("no error code");
    let advice = match (code, status) {
        ("UnauthorizedOperation" | "AccessDenied", _) => {
            "allow ec2:DescribeInstances in the IAM policy"
        }
        ("RequestExpired", _) | (_, 401 | 403) => "check the credentials and this host's clock",
        (_, 429 | 500..) => "the service is unavailable or is limiting requests",
        _ => "check the endpoint and the filters",
    };
    format!("the EC2 API at {url} returned HTTP {status} ({code:.64}); {advice}")
}

/// Whether this host is an EC2 instance with a role. Other hosts never ask the metadata service.
pub(super) fn is_instance_with_role() -> bool {
    let starts_with =
        |path, prefix| fs::read_to_string(path).is_ok_and(|id| id.starts_with(prefix));
    if !starts_with("/sys/class/dmi/id/sys_vendor", "Amazon EC2")
        && !starts_with("/sys/hypervisor/uuid", "ec2")
    {
        return false;
    }
    let variables = Variables::new(&[]);
    let Ok(client) = variables.client(DETECTION_TIMEOUT, DETECTION_TIMEOUT) else { return false };
    let context = variables.context(client);
    matches!(block_on(IMDSv2CredentialProvider::new().provide_credential(&context)), Ok(Some(_)))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Page {
    reservation_set: Items<Reservation>,
    next_token: Option<String>,
}

#[derive(Deserialize)]
struct Items<T> {
    #[serde(default = "Vec::new")]
    item: Vec<T>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Reservation {
    instances_set: Items<Instance>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Instance {
    private_ip_address: Option<String>,
    ipv6_address: Option<String>,
}

impl Instance {
    fn address(&self) -> Option<IpAddr> {
        self.private_ip_address.iter().chain(&self.ipv6_address).find_map(|ip| ip.parse().ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_endpoint_of_a_store_does_not_redirect_discovery() {
        let variables = [("AWS_REGION", "eu-west-1"), ("AWS_ENDPOINT_URL", "http://store.test")];
        let session = Ec2::new(Ec2Config::default(), 1).new_session(&Variables::new(&variables));
        assert_eq!(session.expect("a session").url, "https://ec2.eu-west-1.amazonaws.com");
    }

    #[test]
    fn the_region_is_inserted_only_into_a_generic_host() {
        for (endpoint, region, expected) in [
            (None, "eu-west-1", "https://ec2.eu-west-1.amazonaws.com"),
            (None, "cn-north-1", "https://ec2.cn-north-1.amazonaws.com.cn"),
            (Some("ec2.api.aws"), "eu-west-1", "https://ec2.eu-west-1.api.aws"),
            (Some("ec2.eu-west-1.api.aws"), "eu-west-1", "https://ec2.eu-west-1.api.aws"),
            (Some("http://ec2.test:5000/"), "eu-west-1", "http://ec2.test:5000"),
        ] {
            assert_eq!(endpoint_url(endpoint, region), expected);
        }
    }
}
