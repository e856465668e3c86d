//! Explains why a certificate is refused, and how to replace it.

use std::{io, sync::Arc};

use rustls::{CertificateError, OtherError};

use super::fields::CertificateFields;
use crate::audit::{self, AuditActor};

/// It keeps the certificate's key, subject and other extensions.
pub(super) const SIGN_AGAIN: &str = "sign it again with `openssl x509 -x509toreq -in old.crt -key \
    old.key -copy_extensions copy | openssl req -x509 -in /dev/stdin -copy_extensions copy -CA \
    ca.crt -CAkey ca.key -days 365 -addext basicConstraints=CA:FALSE -out new.crt`";
/// The remedy for a key of an unsupported type.
pub(super) const REPLACE_KEY: &str = "replace the unsupported key with one from `openssl genpkey \
    -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out new.key`, and sign with -sha256";
/// The remedy for a certificate that OpenSSL would refuse too.
pub(super) const REPLACE_CERTIFICATE: &str =
    "replace it, or use a certificate whose chain does not include it";

/// A problem with a certificate, which it names.
#[derive(Debug, thiserror::Error)]
#[error("{problem}: {remedy}")]
pub(crate) struct CertificateProblem {
    pub(crate) problem: String,
    pub(crate) remedy: &'static str,
}

/// The error that names a certificate, what is wrong with it, and a remedy.
pub(super) fn refuse(
    fields: &CertificateFields,
    reason: &str,
    remedy: &'static str,
) -> rustls::Error {
    let [subject, issuer] = fields.display_names();
    let problem = format!("the certificate {subject} of issuer {issuer} {reason}");
    CertificateError::Other(OtherError(Arc::new(CertificateProblem { problem, remedy }))).into()
}

/// Converts the reason why webpki has found no path. The variant decides which alert the peer gets.
pub(super) fn explain_path_error(error: webpki::Error, certificate: &[u8]) -> rustls::Error {
    let cause = match error {
        webpki::Error::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        webpki::Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        webpki::Error::UnknownIssuer => CertificateError::UnknownIssuer,
        webpki::Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        webpki::Error::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        webpki::Error::UnsupportedSignatureAlgorithmContext(context) => {
            CertificateError::UnsupportedSignatureAlgorithmContext {
                signature_algorithm_id: context.signature_algorithm_id,
                supported_algorithms: context.supported_algorithms,
            }
        }
        webpki::Error::UnsupportedSignatureAlgorithmForPublicKeyContext(context) => {
            CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext {
                signature_algorithm_id: context.signature_algorithm_id,
                public_key_algorithm_id: context.public_key_algorithm_id,
            }
        }
        other => CertificateError::Other(OtherError(Arc::new(other))),
    };
    explain(cause.into(), certificate)
}

/// Replaces an error about the form of a certificate with one that names it, and a remedy.
pub(super) fn explain(error: rustls::Error, certificate: &[u8]) -> rustls::Error {
    let (rustls::Error::InvalidCertificate(cause), Ok(fields)) =
        (&error, CertificateFields::parse(certificate))
    else {
        return error;
    };
    let (reason, remedy) = match cause {
        CertificateError::UnsupportedSignatureAlgorithmContext { .. } => {
            ("or one in its chain has an unsupported signature algorithm", SIGN_AGAIN)
        }
        CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            ("or one in its chain has an unsupported key type", REPLACE_KEY)
        }
        // rustls has no variants for these errors of webpki.
        CertificateError::Other(other) => match other.0.downcast_ref() {
            Some(webpki::Error::UnsupportedCertVersion) => {
                ("is not of X.509 version 3", SIGN_AGAIN)
            }
            Some(webpki::Error::CaUsedAsEndEntity) => {
                ("has CA:TRUE, and is not itself a trusted CA", SIGN_AGAIN)
            }
            _ => return error,
        },
        _ => return error,
    };
    refuse(&fields, reason, remedy)
}

/// What [`refuse`] has put into an error.
pub(super) fn problem_of(error: &rustls::Error) -> Option<&CertificateProblem> {
    match error {
        rustls::Error::InvalidCertificate(CertificateError::Other(other)) => other.0.downcast_ref(),
        _ => None,
    }
}

/// The text of a connection's error. rustls would print a [`CertificateProblem`] in debug format.
pub(crate) fn describe(error: &io::Error) -> String {
    let problem = error.get_ref().and_then(|inner| problem_of(inner.downcast_ref()?));
    problem.map_or_else(|| error.to_string(), ToString::to_string)
}

/// Records a failed login, if the error of an incoming connection is about the peer's certificate.
pub(crate) fn audit_certificate(error: &io::Error, actor: &AuditActor) {
    let code = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(_)) => "UNTRUSTED",
        Some(rustls::Error::NoCertificatesPresented) => "MISSING",
        _ => return,
    };
    audit::record_failed_login(actor, "CERTIFICATE", code);
}
