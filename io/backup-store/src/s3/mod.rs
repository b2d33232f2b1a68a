//! Configures the client of an S3 bucket.

mod credentials;
mod transport;

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::{BackoffConfig, ObjectStore, RetryConfig};

use self::credentials::Credentials;
use self::transport::Transport;
pub use self::transport::{Observer, StoreEvent};
use quorate_cloud::aws::Variables;

/// Reports a failure soon, for work that the node repeats by itself.
const BRIEF: RetryConfig =
    RetryConfig { backoff: BACKOFF, max_retries: 2, retry_timeout: Duration::from_secs(10) };
/// Outlasts about four minutes of errors, for work that would otherwise start again.
const PERSISTENT: RetryConfig = RetryConfig {
    backoff: BACKOFF,
    max_retries: 40,
    // This includes the attempts themselves, which take long on a slow link.
    retry_timeout: Duration::from_secs(15 * 60),
};
const BACKOFF: BackoffConfig = BackoffConfig {
    init_backoff: Duration::from_millis(200),
    max_backoff: Duration::from_secs(10),
    base: 4.0,
};

/// Two clients of `bucket`: one that retries briefly, and one that retries for minutes.
pub(super) fn clients(
    bucket: &str,
    variables: &Variables,
    observer: Option<Observer>,
) -> Result<[Arc<dyn ObjectStore>; 2], String> {
    let mut builder = AmazonS3Builder::new();
    // A bucket with Object Lock refuses an upload without a checksum. Some other stores refuse one with it.
    let checksums = variables.get("AWS_REQUEST_CHECKSUM_CALCULATION").unwrap_or_default();
    if !checksums.eq_ignore_ascii_case("when_required") {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    for (name, value) in variables.iter() {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    if let Some(region) = variables.region() {
        builder = builder.with_region(region);
    }
    if let Some(endpoint) = variables.store_endpoint() {
        let url =
            reqwest::Url::parse(endpoint).ok().filter(|it| matches!(it.scheme(), "http" | "https"));
        let url =
            url.ok_or("AWS_ENDPOINT_URL must be a URL that starts with https:// or http://")?;
        builder =
            builder.with_config(AmazonS3ConfigKey::S3Endpoint, url.as_str().trim_end_matches('/'));
    }
    let builder = builder
        .with_bucket_name(bucket)
        .with_credentials(Arc::new(Credentials::new(variables)?))
        .with_http_connector(Transport::new(variables, observer)?);
    let build = |retry| builder.clone().with_retry(retry).build().map_err(|it| it.to_string());
    Ok([Arc::new(build(BRIEF)?), Arc::new(build(PERSISTENT)?)])
}
