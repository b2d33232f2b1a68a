//! AWS's standard variables and its chain of credentials, for the backup store and for EC2 discovery.

mod signing;

use std::collections::HashMap;
use std::time::Duration;

use reqsign_aws_v4::{DefaultCredentialProvider, DefaultCredentialProviderBuilder};
use reqsign_core::{Context, StaticEnv};
use ureq::tls::{Certificate, RootCerts};

pub use self::signing::payload_hash;
use crate::http::{HttpClient, certificates};

/// Names the endpoint of an S3-compatible store. AWS's own tools would send all services there, but such a
/// store has neither instances nor roles.
const STORE_ENDPOINT: &str = "AWS_ENDPOINT_URL";

/// The advice if the chain finds nothing. The library's message may quote a credential service's response.
pub const NO_CREDENTIALS: &str = "no usable AWS credentials; attach an IAM role, or set \
                                         AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";

/// The `AWS_*` variables that are set. An empty one is not, because templates and Compose files leave many.
#[derive(Clone)]
pub struct Variables(HashMap<String, String>);

impl Variables {
    /// Those of this process, followed by the `further` names and values.
    pub fn new(further: &[(&str, &str)]) -> Self {
        let own = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let all = own.chain(further.iter().map(|(name, value)| ((*name).into(), (*value).into())));
        Self(all.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty()).collect())
    }

    /// The names and their values.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter()
    }

    /// The value of one variable.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// The region, if one is set.
    pub fn region(&self) -> Option<&str> {
        self.get("AWS_REGION").or_else(|| self.get("AWS_DEFAULT_REGION"))
    }

    /// The endpoint of S3, if one is set.
    pub fn store_endpoint(&self) -> Option<&str> {
        self.get("AWS_ENDPOINT_URL_S3").or_else(|| self.get(STORE_ENDPOINT))
    }

    /// The certificates that replace the system's.
    pub fn ca_bundle(&self) -> Result<Option<Vec<Certificate<'static>>>, String> {
        let Some(path) = self.get("AWS_CA_BUNDLE") else { return Ok(None) };
        let pem = std::fs::read(path).map_err(|error| format!("AWS_CA_BUNDLE {path}: {error}"))?;
        let found = certificates(&pem);
        match found.is_empty() {
            true => Err(format!("AWS_CA_BUNDLE {path} has no certificate in PEM format")),
            false => Ok(Some(found)),
        }
    }

    /// A client for AWS's services.
    pub fn client(&self, connect: Duration, read: Duration) -> Result<HttpClient, String> {
        let bundle = self.ca_bundle()?;
        let roots = bundle.map_or(RootCerts::PlatformVerifier, |it| RootCerts::new_with_certs(&it));
        Ok(HttpClient::new(roots, connect, read))
    }

    /// The surroundings in which the [`chain`] looks for credentials. Its futures block.
    pub fn context(&self, client: HttpClient) -> Context {
        let mut envs = self.0.clone();
        envs.remove(STORE_ENDPOINT);
        signing::context(client).with_env(StaticEnv { home_dir: std::env::home_dir(), envs })
    }
}

/// The variables, the shared profile, a web identity token, the container's endpoint and the instance's role.
pub fn chain() -> DefaultCredentialProviderBuilder {
    DefaultCredentialProvider::builder().no_process().no_sso()
}

#[cfg(test)]
mod tests {
    use reqsign_aws_v4::ProfileCredentialProvider;
    use reqsign_core::ProvideCredential as _;

    use super::*;

    #[test]
    fn profile_is_read_as_windows_saves_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().display().to_string();
        let variables = Variables([("AWS_SHARED_CREDENTIALS_FILE".to_owned(), path)].into());
        let client = HttpClient::new(RootCerts::PlatformVerifier, Duration::ZERO, Duration::ZERO);
        let context = variables.context(client);
        let text = "[default]\r\naws_access_key_id = id\r\naws_secret_access_key = secret\r\n";
        let marked = format!("\u{feff}{text}");
        let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [marked.into(), utf16, [b"# caf\xe9\r\n", text.as_bytes()].concat()] {
            std::fs::write(&file, bytes).unwrap();
            let provider = ProfileCredentialProvider::new();
            let found = futures_executor::block_on(provider.provide_credential(&context));
            assert_eq!(found.unwrap().unwrap().secret_access_key, "secret");
        }
    }
}
