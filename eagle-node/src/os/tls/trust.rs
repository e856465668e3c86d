//! Decides whether a peer's certificate is trusted, by the rules of OpenSSL and so of Redis.
//!
//! ```text
//!   the peer's certificate ─▶ its intermediates ─▶ a CA of the files ─▶ that CA's issuers there
//!   └───────────── webpki verifies the signatures ────────────────┘└── verified at the load ──┘
//! ```
//!
//! Each certificate of the CA files is a trust anchor for webpki, so a handshake verifies no
//! signature that the files contain. webpki checks nothing about an anchor, so each path that it
//! finds is extended to its top, and all of its certificates are judged here.
//!
//! Unlike in OpenSSL, the top need not be a root: a certificate whose issuer is not in the files is
//! trusted by itself.

use std::cell::RefCell;

use rustls::{
    CertificateError, DistinguishedName,
    pki_types::{CertificateDer, TrustAnchor, UnixTime},
};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};

use super::{
    fields::{CertificateFields, IssuerKind, PeerRole, TrustSetting},
    name_constraints,
    provider::provider,
    rejection::{self, REPLACE_CERTIFICATE},
};

/// The certificates of the CA files.
#[derive(Debug)]
pub(super) struct TrustStore {
    /// The last to expire comes first, so a renewed CA is tried before its predecessor.
    authorities: Vec<CertificateFields>,
    /// For each of them, its form for webpki.
    anchors: Vec<TrustAnchor<'static>>,
    /// For each of them, the indexes of those that have signed it. A root has none.
    issuers: Vec<Vec<usize>>,
    /// The subjects that are named to clients, so that they can choose a certificate.
    pub(super) hints: Vec<DistinguishedName>,
}

/// Until when a chain is valid, in Unix seconds, or why it is not.
type ChainVerdict = Result<u64, rustls::Error>;

impl TrustStore {
    pub(super) fn new(mut authorities: Vec<CertificateFields>) -> Result<Self, webpki::Error> {
        authorities.sort_by(|a, b| (b.not_after_s, &*b.der).cmp(&(a.not_after_s, &*a.der)));
        // A folder has each file twice after `openssl rehash`.
        authorities.dedup_by(|a, b| a.der == b.der && a.trust == b.trust);
        let (mut anchors, mut hints) = (Vec::new(), Vec::new());
        for authority in &authorities {
            let anchor = webpki::anchor_from_trusted_cert(&authority.der)?.to_owned();
            if authority.trust[PeerRole::Client as usize] != TrustSetting::Rejected {
                hints.push(DistinguishedName::in_sequence(&anchor.subject));
            }
            // `check_chain` applies them.
            anchors.push(TrustAnchor { name_constraints: None, ..anchor });
        }
        let issuers = (0..authorities.len()).map(|at| find_issuers(at, &authorities)).collect();
        Ok(Self { authorities, anchors, issuers, hints })
    }

    /// Whether trust settings reject each certificate for this role, or there is none.
    pub(super) fn trusts_nobody(&self, role: PeerRole) -> bool {
        self.authorities.iter().all(|it| it.trust[role as usize] == TrustSetting::Rejected)
    }

    /// Verifies the certificate of a peer, who has also sent these intermediates.
    pub(super) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        role: PeerRole,
        now: UnixTime,
    ) -> ChainVerdict {
        // A certificate from `openssl req -x509` is its own CA, which webpki would refuse.
        if let Some(at) = self.authorities.iter().position(|it| it.der == *leaf) {
            return self.check_to_top(&[], at, role, now.as_secs());
        }
        let last_verdict = RefCell::new(None);
        let check = |path: &VerifiedPath<'_>| {
            let verdict = self.check_path(path, role, now.as_secs());
            let is_valid = verdict.is_ok();
            last_verdict.replace(Some(verdict));
            // After an error, webpki looks for another path.
            if is_valid { Ok(()) } else { Err(webpki::Error::UnknownIssuer) }
        };
        let usage = match role {
            PeerRole::Client => KeyUsage::client_auth(),
            PeerRole::Server => KeyUsage::server_auth(),
        };
        let (algorithms, anchors) = (provider().signature_verification_algorithms, &self.anchors);
        let searched = EndEntityCert::try_from(leaf).and_then(|leaf| {
            let all = algorithms.all;
            leaf.verify_for_usage(all, anchors, intermediates, now, usage, None, Some(&check))?;
            Ok(())
        });
        match (searched, last_verdict.take()) {
            (Ok(()), Some(verdict)) | (Err(_), Some(verdict @ Err(_))) => verdict,
            (Err(error), _) => Err(rejection::explain_path_error(error, leaf)),
            (Ok(()), None) => unreachable!("webpki accepts no path without its check"),
        }
    }

    fn check_path(&self, path: &VerifiedPath<'_>, role: PeerRole, now_s: u64) -> ChainVerdict {
        let mut presented = vec![path.end_entity().der()];
        presented.extend(path.intermediate_certificates().map(webpki::Cert::der));
        let parsed = presented.iter().map(|der| CertificateFields::parse(der));
        let parsed: Vec<_> =
            parsed.collect::<Result<_, _>>().map_err(|_| CertificateError::BadEncoding)?;
        // Renewed CAs can have equal anchors.
        let at = self.anchors.iter().position(|it| std::ptr::eq(it, path.anchor()));
        self.check_to_top(&Vec::from_iter(&parsed), at.expect("one of the anchors"), role, now_s)
    }

    /// Checks the chains that continue with the authority `at`, until one is valid.
    fn check_to_top(
        &self,
        below: &[&CertificateFields],
        at: usize,
        role: PeerRole,
        now_s: u64,
    ) -> ChainVerdict {
        let authority = &self.authorities[at];
        let chain = [below, &[authority]].concat();
        if self.issuers[at].is_empty() || authority.trust[role as usize] != TrustSetting::Unset {
            return self.check_chain(&chain, role, now_s);
        }
        let mut verdict = Err(CertificateError::UnknownIssuer.into());
        for &issuer in &self.issuers[at] {
            // Two CAs may have signed each other.
            let is_repeated = chain.iter().any(|it| std::ptr::eq(*it, &self.authorities[issuer]));
            if verdict.is_err() && !is_repeated {
                verdict = self.check_to_top(&chain, issuer, role, now_s);
            }
        }
        verdict
    }

    /// Checks all but the signatures of a chain that begins with the peer's certificate.
    fn check_chain(
        &self,
        chain: &[&CertificateFields],
        role: PeerRole,
        now_s: u64,
    ) -> ChainVerdict {
        for (at, certificate) in chain.iter().enumerate() {
            let is_rejected = self.authorities.iter().any(|it| {
                it.trust[role as usize] == TrustSetting::Rejected
                    && it.has_same_contents(certificate)
            });
            let fault = match is_rejected {
                true => Some("is rejected by its trust settings"),
                false => find_fault(chain, at, role, now_s),
            };
            if let Some(reason) = fault {
                return Err(rejection::refuse(certificate, reason, REPLACE_CERTIFICATE));
            }
        }
        Ok(chain.iter().map(|it| it.not_after_s).min().unwrap_or(0))
    }
}

/// The authorities that have signed the one at this index, unless it has signed itself.
fn find_issuers(at: usize, authorities: &[CertificateFields]) -> Vec<usize> {
    let own = &authorities[at];
    let others = (0..authorities.len()).filter(|it| *it != at);
    let mut found = Vec::from_iter(others.filter(|it| authorities[*it].subject == own.issuer));
    // The names are compared first, because a system's bundle has over a hundred roots.
    if found.is_empty() || own.is_issued_by(own) {
        return Vec::new();
    }
    found.retain(|it| own.is_issued_by(&authorities[*it]));
    found
}

/// Why the certificate at this index makes its chain invalid.
fn find_fault(
    chain: &[&CertificateFields],
    at: usize,
    role: PeerRole,
    now_s: u64,
) -> Option<&'static str> {
    let (own, is_leaf, is_top) = (chain[at], at == 0, at + 1 == chain.len());
    let has_usage = own.trust[role as usize] == TrustSetting::Trusted
        || own.allows_role[role as usize] && (!is_leaf || own.key_allows_role[role as usize]);
    let may_issue =
        own.issuer_kind == IssuerKind::Anywhere || own.issuer_kind == IssuerKind::AtTop && is_top;
    // A CA that has certified its own new key is exempt from constraints.
    let constrained = || (0..at).filter(|below| *below == 0 || !chain[*below].is_self_issued());
    let allows_names = |below: usize| name_constraints::are_met(own, chain[below], below == 0);
    Some(if now_s > own.not_after_s {
        "has expired"
    } else if now_s < own.not_before_s {
        "is not valid yet"
    } else if own.has_bad_extension {
        "has a malformed extension, or an unknown critical one"
    } else if !has_usage {
        match role {
            PeerRole::Client => "has a usage that excludes clients",
            PeerRole::Server => "has a usage that excludes servers",
        }
    } else if !is_leaf && !may_issue {
        "may not sign certificates"
    } else if own.path_len_max.is_some_and(|max| constrained().skip(1).count() > max as usize) {
        "has more intermediates below it than its path length allows"
    } else if own.has_name_constraints && !constrained().all(allows_names) {
        "has name constraints that exclude a certificate below it"
    } else {
        return None;
    })
}
