//! Gives the store's client the credentials of the [common chain](quorate_cloud::aws).

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_executor::block_on;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use reqsign_aws_v4::Credential;
use reqsign_core::time::Timestamp;
use reqsign_core::{Context, ProvideCredential as _, SigningCredential as _};

use quorate_cloud::aws::{self, Variables};
use quorate_cloud::http::TIMEOUT;

/// The least time between two searches, each of which may wait for a metadata service that does not exist.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);
/// Credentials are renewed this long before they expire, because the retries of a request keep its signature.
const RENEWAL_MARGIN: Duration = Duration::from_secs(5 * 60);

#[derive(Clone)]
pub(super) struct Credentials {
    context: Context,
    /// The last that were found, and the end of the last search.
    found: Arc<Mutex<(Option<Credential>, Option<Instant>)>>,
}

impl std::fmt::Debug for Credentials {
    /// Omits the context, which holds the variables.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Credentials {
    pub(super) fn new(variables: &Variables) -> Result<Self, String> {
        let context = variables.context(variables.client(TIMEOUT, TIMEOUT)?);
        Ok(Self { context, found: Arc::default() })
    }

    /// Blocks while it searches.
    fn current(&self) -> Option<Credential> {
        let (found, searched) = &mut *quorate_system::lock(&self.found);
        let lasts =
            found.as_ref().is_some_and(|it| it.is_valid_at(Timestamp::now() + RENEWAL_MARGIN));
        if !lasts && searched.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL) {
            let newer = block_on(aws::chain().build().provide_credential(&self.context));
            *found = newer.ok().flatten().or(found.take());
            *searched = Some(Instant::now());
        }
        found.clone().filter(|it| it.is_valid_at(Timestamp::now()))
    }
}

#[async_trait::async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let own = self.clone();
        let found = tokio::task::spawn_blocking(move || own.current()).await.ok().flatten();
        let missing =
            || object_store::Error::Generic { store: "S3", source: aws::NO_CREDENTIALS.into() };
        let found = found.ok_or_else(missing)?;
        let (key_id, secret_key) = (found.access_key_id, found.secret_access_key);
        Ok(Arc::new(AwsCredential { key_id, secret_key, token: found.session_token }))
    }
}
