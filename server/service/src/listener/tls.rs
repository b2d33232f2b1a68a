//! Server-side TLS. The certificate and key are reloaded when their files change.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use std::{fs, io};

use quorate_node::stats::Certificate;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem};
use tokio_rustls::rustls::server::{ClientHello, ResolvesServerCert};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{InconsistentKeys, ServerConfig};
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor, rustls};
use tracing::{info, warn};
use x509_cert::der::Decode as _;
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;
use zeroize::Zeroizing;

use crate::Error;

/// Interval between checks for changed files.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Size limit for a certificate or key file.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// The current certificate and the files it is loaded from.
#[derive(Debug)]
pub struct Tls {
    files: Files,
    provider: Arc<CryptoProvider>,
    current: RwLock<Arc<CertifiedKey>>,
    reload_requested: Notify,
}

#[derive(Clone, Debug)]
struct Files {
    certificate: PathBuf,
    key: PathBuf,
}

/// Inode, modification time and size, used to detect a changed file.
type FileStamp = Option<(u64, i64, i64, u64)>;

/// Performs a TLS handshake.
///
/// Signing takes a millisecond or more and runs on the same thread as the node and its links.
/// Handshakes therefore take turns and yield in between, so that thousands of clients failing over
/// at once do not starve the node.
pub(crate) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
    tls: &TlsAcceptor,
    stream: S,
) -> io::Result<TlsStream<S>> {
    static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;
    let accepting = {
        let _turn = TURN.lock().await;
        tokio::task::yield_now().await;
        hello.into_stream(Arc::clone(tls.config()))
    };
    accepting.await
}

impl Tls {
    /// Loads the files `(certificate, key)`, if TLS is enabled.
    ///
    /// # Errors
    /// [`Error::Settings`] naming the file and the problem.
    pub fn load(paths: Option<(&Path, &Path)>) -> Result<Option<Arc<Self>>, Error> {
        let Some((certificate, key)) = paths else { return Ok(None) };
        let files = Files { certificate: certificate.to_owned(), key: key.to_owned() };
        #[expect(deprecated, reason = "ring is the only TLS provider: see deny.toml")]
        let provider = Arc::new(ring::default_provider());
        let current = files.read(&provider).map_err(Error::Settings)?;
        crate::secret_file::warn_if_exposed(key, "TLS key");
        Ok(Some(Arc::new(Self {
            files,
            provider,
            current: RwLock::new(Arc::new(current)),
            reload_requested: Notify::new(),
        })))
    }

    /// Builds an acceptor that always presents the current certificate.
    ///
    /// # Errors
    /// [`Error::Refused`] if rustls rejects its default settings.
    pub fn acceptor(self: &Arc<Self>) -> Result<TlsAcceptor, Error> {
        self.acceptor_for("http/1.1")
    }

    /// Like [`Self::acceptor`], for the protocol with this name in ALPN.
    pub(crate) fn acceptor_for(self: &Arc<Self>, protocol: &str) -> Result<TlsAcceptor, Error> {
        let config = ServerConfig::builder_with_provider(self.provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::Refused(format!("cannot initialize TLS: {error}")))?;
        let mut config = config.with_no_client_auth().with_cert_resolver(self.clone());
        config.alpn_protocols = vec![protocol.into()];
        Ok(TlsAcceptor::from(Arc::new(config)))
    }

    /// The current chain, for the node's conditions and metrics. `None` if it cannot be parsed.
    pub fn describe(&self) -> Option<Certificate> {
        let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
        let parsed = current.cert.iter().map_while(|it| x509_cert::Certificate::from_der(it).ok());
        let chain = Vec::from_iter(parsed.map(|it| it.tbs_certificate().clone()));
        let ends = chain.iter().map(|it| it.validity().not_after.to_unix_duration().as_secs());
        let file = self.files.certificate.display().to_string();
        let alternatives = chain.first()?.get_extension::<SubjectAltName>().ok().flatten();
        let names = alternatives.into_iter().flat_map(|(_, all)| all.0).filter_map(|it| match it {
            GeneralName::DnsName(name) => Some(name.to_string()),
            _ => None,
        });
        let names = names.take(Certificate::NAMES_MAX).collect();
        Some(Certificate { file, expires: ends.min()?, names })
    }

    /// Why every client refuses the current chain at this time, if it does.
    pub(crate) fn validity_problem(&self) -> Option<&'static str> {
        let current = self.current.read().unwrap_or_else(PoisonError::into_inner);
        let mut chain =
            current.cert.iter().map_while(|it| x509_cert::Certificate::from_der(it).ok());
        let now = crate::clock::unix_time();
        chain.find_map(|certificate| {
            let validity = certificate.tbs_certificate().validity();
            if now > validity.not_after.to_unix_duration().as_secs() {
                return Some("the TLS certificate has expired; renew it");
            }
            let is_early = now < validity.not_before.to_unix_duration().as_secs();
            is_early.then_some("the TLS certificate is not valid yet; check the clock")
        })
    }

    /// Makes the task of [`Self::watch`] reload the files now.
    pub fn request_reload(&self) {
        self.reload_requested.notify_one();
    }

    /// Spawns a task that reloads the files when they change and on request. If they are invalid,
    /// the previous certificate stays in use.
    pub fn watch(self: &Arc<Self>) {
        let tls = Arc::clone(self);
        tokio::spawn(async move {
            let mut seen = tls.stamps();
            loop {
                let forced = tokio::select! {
                    () = tokio::time::sleep(RELOAD_CHECK_INTERVAL) => false,
                    () = tls.reload_requested.notified() => true,
                };
                // File system calls can block, which must not stall other tasks.
                let tls = Arc::clone(&tls);
                let check = move || tls.reload_if_changed(seen, forced);
                seen = tokio::task::spawn_blocking(check).await.unwrap_or(seen);
            }
        });
    }

    /// Reloads if the files differ from `seen` or `forced` is set, and returns their current
    /// stamps.
    ///
    /// A renewal writes the two files in turn. A reload in between fails, and the second write
    /// triggers another.
    fn reload_if_changed(&self, seen: [FileStamp; 2], forced: bool) -> [FileStamp; 2] {
        let latest = self.stamps();
        if forced || latest != seen {
            self.reload();
        }
        latest
    }

    fn stamps(&self) -> [FileStamp; 2] {
        [&self.files.certificate, &self.files.key].map(|file| {
            let meta = fs::metadata(file).ok()?;
            Some((meta.ino(), meta.mtime(), meta.mtime_nsec(), meta.len()))
        })
    }

    fn reload(&self) {
        let certificate = self.files.certificate.display();
        match self.files.read(&self.provider) {
            Ok(loaded) => {
                let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
                if current.cert != loaded.cert {
                    info!(%certificate, "TLS certificate reloaded");
                }
                *current = Arc::new(loaded);
            }
            Err(problem) => {
                warn!(error = %problem, "TLS reload failed; keeping the previous certificate");
            }
        }
    }
}

impl ResolvesServerCert for Tls {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current.read().unwrap_or_else(PoisonError::into_inner).clone())
    }
}

impl Files {
    /// Loads the key pair. Errors name the flag and the file.
    fn read(&self, provider: &CryptoProvider) -> Result<CertifiedKey, String> {
        let (flag, file) = ("--tls-cert", self.certificate.as_path());
        let chain = certificates(file).map_err(|problem| file_error(flag, file, &problem))?;
        let (key_flag, key_file) = ("--tls-key", self.key.as_path());
        let key = key(key_file).map_err(|problem| file_error(key_flag, key_file, &problem))?;
        CertifiedKey::from_der(chain, key, provider).map_err(|error| match error {
            rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                let other = format!("the key does not match the certificate in {}", file.display());
                file_error(key_flag, key_file, &other)
            }
            rustls::Error::InvalidCertificate(problem) => {
                file_error(flag, file, &format!("cannot parse the first certificate: {problem}"))
            }
            other => file_error(key_flag, key_file, &format!("unusable key: {other}")),
        })
    }
}

fn file_error(flag: &str, file: &Path, problem: &str) -> String {
    format!("{flag} {}: {problem}", file.display())
}

/// Reads the certificates of a PEM file, in order.
pub fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let content = content(file)?;
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(content.as_bytes()).collect();
    match chain {
        Ok(chain) if chain.is_empty() => {
            Err("no certificate found: expected a PEM file with -----BEGIN CERTIFICATE-----"
                .to_owned())
        }
        Ok(chain) => Ok(chain),
        Err(error) => Err(format!("not a PEM file: {error}")),
    }
}

fn key(file: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let content = content(file)?;
    PrivateKeyDer::from_pem_slice(content.as_bytes()).map_err(|error| match error {
        pem::Error::NoItemsFound => {
            "no private key found: expected an unencrypted PEM file with -----BEGIN PRIVATE \
             KEY-----"
                .to_owned()
        }
        error => format!("not a PEM file: {error}"),
    })
}

fn content(file: &Path) -> Result<Zeroizing<String>, String> {
    let read = || {
        let meta = fs::metadata(file)?;
        if meta.len() > FILE_BYTES_MAX {
            let problem =
                format!("file is too large for a certificate or key ({} bytes)", meta.len());
            return Err(io::Error::other(problem));
        }
        fs::read(file).map(Zeroizing::new)
    };
    let bytes = read().map_err(|error| error.to_string())?;
    Ok(quorate_text::decode_keys(&bytes).into())
}
