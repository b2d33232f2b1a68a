//! What the driver reports about the node's process, and the conditions that depend on the date.
//!
//! The rule: whatever will stop clients on a known date is a condition [`NOTICE_SECONDS`] before it.

use super::cause::{Cause, ExpiringToken};
use super::condition::{Condition, Subject};
use crate::configuration::{Configuration, HostState};
use crate::stats::{Certificate, ProcessInfo};
use crate::time::WallTime;

/// Two weeks. That outlasts a holiday, and automatic renewal of a 90-day certificate comes earlier.
const NOTICE_SECONDS: u64 = 14 * 86_400;

/// The driver's last report.
#[derive(Debug, Default)]
pub(crate) struct ProcessReport {
    info: ProcessInfo,
    /// The wall clock at that report, in Unix seconds. Zero before the first, so nothing expires soon.
    now: u64,
}

impl ProcessReport {
    pub(crate) fn update(&mut self, info: ProcessInfo, wall: WallTime) {
        (self.info, self.now) = (info, wall.since(WallTime(0)).as_secs());
    }

    pub(crate) fn info(&self) -> &ProcessInfo {
        &self.info
    }

    fn is_soon(&self, expires: u64) -> bool {
        (self.now..self.now + NOTICE_SECONDS).contains(&expires)
    }

    /// The problem with this server's certificate, if any.
    pub(super) fn check_certificate(&self) -> Option<Cause> {
        let Certificate { file, expires, .. } = self.info.certificate.as_ref()?;
        let (file, expires) = (file.clone(), *expires);
        match expires < self.now {
            true => Some(Cause::CertificateExpired { file, expires }),
            false => self.is_soon(expires).then_some(Cause::CertificateExpiring { file, expires }),
        }
    }

    /// Adds the token that expires next, of those that do so soon. Tokens that were issued for less
    /// than the notice get a condition of their own, which raises no alert: otherwise every token for
    /// an afternoon's work would raise one from the start.
    pub(super) fn check_tokens(&self, config: &Configuration, found: &mut Vec<Condition>) {
        let (mut lasting, mut temporary) = (Vec::new(), Vec::new());
        for (user, holder) in &HostState::of(config).users {
            for (name, token) in &holder.tokens {
                let Some(expires) = token.expires.filter(|at| self.is_soon(*at)) else { continue };
                let is_lasting = expires.saturating_sub(token.created) > NOTICE_SECONDS;
                (if is_lasting { &mut lasting } else { &mut temporary })
                    .push((expires, user, name));
            }
        }
        let next = |tokens: &[(u64, &String, &String)]| {
            let &(expires, user, name) = tokens.iter().min()?;
            let (user, name, others) = (user.clone(), name.clone(), tokens.len() - 1);
            Some(ExpiringToken { user, name, expires, others })
        };
        let causes = [
            next(&lasting).map(|token| Cause::TokenExpiring { token }),
            next(&temporary).map(|token| Cause::TokenTemporary { token }),
        ];
        let of_cluster = |cause| Condition { subject: Subject::Cluster, cause };
        found.extend(causes.into_iter().flatten().map(of_cluster));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_a_warning_for_two_weeks_and_then_critical() {
        const EXPIRES: u64 = 1_800_000_000;
        let file = "/etc/quorate.crt".to_owned();
        let certificate = Some(Certificate { file, expires: EXPIRES, names: Vec::new() });
        let at = |seconds: u64| {
            let mut report = ProcessReport::default();
            let info = ProcessInfo { certificate: certificate.clone(), ..ProcessInfo::default() };
            report.update(info, WallTime(seconds * 1_000_000));
            let subject = Subject::Server("db1".into());
            report.check_certificate().map(|cause| Condition { subject, cause }.report())
        };
        assert_eq!(at(EXPIRES - NOTICE_SECONDS), None);
        for (now, code) in [
            (EXPIRES - NOTICE_SECONDS + 1, "certificate_expiring"),
            (EXPIRES, "certificate_expiring"),
            (EXPIRES + 1, "certificate_expired"),
        ] {
            let report = at(now).unwrap();
            assert_eq!(report.code, code);
            assert!(report.message.contains("2027-01-15T08:00:00Z"), "{report:?}");
            assert!(report.next_step.contains("/etc/quorate.crt"), "{report:?}");
        }
    }
}
