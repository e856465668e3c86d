//! What rustls does not expose of a certificate (RFC 5280, section 4.1), as x509-parser reads it,
//! and OpenSSL's trust settings. [`super::trust`] judges chains by these fields.

use rustls::pki_types::{
    CertificateDer,
    pem::{self, PemObject},
};
use x509_parser::{
    asn1_rs::{Any, Class, FromDer as _, Tag},
    certificate::X509Certificate,
    error::X509Error,
    extensions::{GeneralName, NSCertType, ParsedExtension},
    oid_registry::{OID_X509_EXT_BASIC_CONSTRAINTS, OID_X509_EXT_NAME_CONSTRAINTS},
    x509::{X509Name, X509Version},
};

use super::provider::provider;
use crate::acl::login::CertificateNames;

/// The object identifiers of the usages in trust settings: by [`PeerRole`], and for any.
const ROLE_USAGES: [&[u8]; 2] = [&[0x2b, 6, 1, 5, 5, 7, 3, 2], &[0x2b, 6, 1, 5, 5, 7, 3, 1]];
const ANY_USAGE: &[u8] = &[0x55, 29, 37, 0];

/// The end of a connection at which a certificate is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerRole {
    Client,
    Server,
}

/// Where in a chain a certificate may sign others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IssuerKind {
    Nowhere,
    /// It has no basic constraints, but another sign of a CA, such as being a root of version 1.
    AtTop,
    Anywhere,
}

/// What the settings of a `TRUSTED CERTIFICATE` say about a role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrustSetting {
    Unset,
    Trusted,
    Rejected,
}

/// The attributes of a subject or issuer, without the differences that comparisons ignore: the
/// string type, ASCII case and repeated spaces.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct CanonicalName(Vec<u8>);

impl CanonicalName {
    pub(super) fn new(name: &X509Name<'_>) -> Self {
        let mut bytes = Vec::with_capacity(name.as_raw().len() * 2);
        for attribute in name.iter_attributes() {
            let words = attribute.as_slice().split(u8::is_ascii_whitespace);
            let value = Vec::from_iter(words.filter(|word| !word.is_empty())).join(&b' ');
            for part in [attribute.attr_type().as_bytes(), &value.to_ascii_lowercase()] {
                bytes.extend(part.len().to_le_bytes());
                bytes.extend(part);
            }
        }
        Self(bytes)
    }

    /// Whether its first attributes are those of `base`.
    pub(super) fn starts_with(&self, base: &Self) -> bool {
        self.0.starts_with(&base.0)
    }
}

/// A parsed certificate. The arrays have an element for each [`PeerRole`].
#[derive(Debug)]
pub(super) struct CertificateFields {
    pub(super) der: CertificateDer<'static>,
    pub(super) subject: CanonicalName,
    pub(super) issuer: CanonicalName,
    /// In Unix seconds.
    pub(super) not_before_s: u64,
    pub(super) not_after_s: u64,
    pub(super) issuer_kind: IssuerKind,
    /// How many intermediates may follow it.
    pub(super) path_len_max: Option<u32>,
    /// Whether its extended key usage allows the role, for itself and for those below it.
    pub(super) allows_role: [bool; 2],
    /// Whether its key usage and Netscape type allow its own key to act in the role.
    pub(super) key_allows_role: [bool; 2],
    pub(super) has_name_constraints: bool,
    /// A malformed usage, or an unknown critical extension. It only spoils chains that include it.
    pub(super) has_bad_extension: bool,
    pub(super) trust: [TrustSetting; 2],
}

impl CertificateFields {
    /// Parses a certificate, and the trust settings that follow it in a `TRUSTED CERTIFICATE`.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, X509Error> {
        let (settings, parsed) = X509Certificate::from_der(bytes)?;
        let key_usage = parsed.key_usage().ok().flatten().map(|it| it.value);
        let extended = parsed.extended_key_usage().ok().flatten().map(|it| it.value);
        let basic = parsed.basic_constraints().ok().flatten().map(|it| it.value);
        let netscape = netscape_type(&parsed);
        let unix_s = |time: i64| u64::try_from(time).unwrap_or(0);
        let signs_or_agrees =
            key_usage.is_none_or(|it| it.digital_signature() || it.key_agreement());
        Ok(Self {
            der: parsed.as_raw().to_vec().into(),
            subject: CanonicalName::new(parsed.subject()),
            issuer: CanonicalName::new(parsed.issuer()),
            not_before_s: unix_s(parsed.validity().not_before.timestamp()),
            not_after_s: unix_s(parsed.validity().not_after.timestamp()),
            issuer_kind: issuer_kind(&parsed),
            path_len_max: basic.and_then(|it| it.path_len_constraint),
            allows_role: extended.map_or([true; 2], |it| [it.client_auth, it.server_auth]),
            key_allows_role: [
                signs_or_agrees && netscape.is_none_or(NSCertType::ssl_client),
                (signs_or_agrees || key_usage.is_some_and(|it| it.key_encipherment()))
                    && netscape.is_none_or(NSCertType::ssl_server),
            ],
            has_name_constraints: (parsed.iter_extensions())
                .any(|it| it.oid == OID_X509_EXT_NAME_CONSTRAINTS),
            has_bad_extension: parsed.key_usage().is_err()
                || parsed.extended_key_usage().is_err()
                || (parsed.iter_extensions())
                    .any(|it| it.critical && it.parsed_extension().unsupported()),
            trust: ROLE_USAGES.map(|usage| trust_setting(settings, usage)),
        })
    }

    /// All fields, for what is rarely needed.
    pub(super) fn reparse(&self) -> X509Certificate<'_> {
        X509Certificate::from_der(&self.der).expect("it was parsed before").1
    }

    pub(super) fn is_self_issued(&self) -> bool {
        self.issuer == self.subject
    }

    /// Whether both are the same, apart from their signatures: anyone can derive a second valid
    /// ECDSA signature.
    pub(super) fn has_same_contents(&self, other: &Self) -> bool {
        self.subject == other.subject
            && self.reparse().tbs_certificate.as_ref() == other.reparse().tbs_certificate.as_ref()
    }

    /// The contents of the identifier of its key's algorithm.
    pub(super) fn key_algorithm(&self) -> Vec<u8> {
        let algorithm = children(self.reparse().tbs_certificate.subject_pki.raw).next();
        algorithm.map(|it| it.data.to_vec()).unwrap_or_default()
    }

    /// Whether `issuer` has signed it. If its algorithm is unsupported, only the names and key
    /// identifiers tell, so this must never be a reason to trust it.
    pub(super) fn is_issued_by(&self, issuer: &Self) -> bool {
        if self.issuer != issuer.subject {
            return false;
        }
        let (own, by, key_algorithm) = (self.reparse(), issuer.reparse(), issuer.key_algorithm());
        let signature_algorithm = children(&self.der).nth(1).map(|it| it.data);
        let algorithm = provider().signature_verification_algorithms.all.iter().find(|it| {
            Some(it.signature_alg_id().as_ref()) == signature_algorithm
                && it.public_key_alg_id().as_ref() == key_algorithm
        });
        if let Some(algorithm) = algorithm {
            let (key, signed) = (&by.subject_pki.subject_public_key, own.tbs_certificate.as_ref());
            return algorithm
                .verify_signature(&key.data, signed, &own.signature_value.data)
                .is_ok();
        }
        let wanted = own.iter_extensions().find_map(|it| match it.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref(),
            _ => None,
        });
        by.iter_extensions().all(|it| match it.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => wanted.is_none_or(|wanted| wanted == id),
            _ => true,
        })
    }

    /// Its subject and its issuer, for the log.
    pub(super) fn display_names(&self) -> [String; 2] {
        let parsed = self.reparse();
        [parsed.subject(), parsed.issuer()].map(display_name)
    }
}

/// The names by which a client may log in, from the chain that it has presented.
pub(crate) fn peer_names(connection: &rustls::CommonState) -> Option<CertificateNames> {
    let (_, parsed) = X509Certificate::from_der(connection.peer_certificates()?.first()?).ok()?;
    let common_name = parsed.subject().iter_common_name().next().map(|it| it.as_slice().to_vec());
    let alternatives = parsed.subject_alternative_name().ok().flatten();
    let names = alternatives.iter().flat_map(|it| &it.value.general_names);
    let uris = names.filter_map(|name| match name {
        GeneralName::URI(uri) => Some(uri.as_bytes().to_vec()),
        _ => None,
    });
    Some(CertificateNames { common_name, uris: uris.collect() })
}

/// Reads a PEM file, and rewrites what only OpenSSL understands: byte order marks, of which
/// concatenated files have several, and other labels for certificates.
pub(super) fn read_pem(path: &str) -> std::io::Result<Vec<u8>> {
    let text = String::from_utf8_lossy(&std::fs::read(path)?).replace('\u{feff}', "");
    let text = text.replace(" TRUSTED CERTIFICATE-", " CERTIFICATE-");
    Ok(text.replace(" X509 CERTIFICATE-", " CERTIFICATE-").into_bytes())
}

/// The certificates in the result of [`read_pem`].
pub(super) fn parse_pem(text: &[u8]) -> Result<Vec<CertificateFields>, String> {
    let parse = |block: Result<CertificateDer<'_>, pem::Error>| {
        let block = block.map_err(|error| error.to_string())?;
        CertificateFields::parse(&block).map_err(|error| error.to_string())
    };
    CertificateDer::pem_slice_iter(text).map(parse).collect()
}

/// When the first of the certificates in a PEM file expires, in Unix seconds.
pub(super) fn earliest_expiry(path: &str) -> Option<u64> {
    parse_pem(&read_pem(path).ok()?).ok()?.iter().map(|it| it.not_after_s).min()
}

fn netscape_type<'a>(parsed: &'a X509Certificate<'_>) -> Option<&'a NSCertType> {
    parsed.iter_extensions().find_map(|it| match it.parsed_extension() {
        ParsedExtension::NSCertType(kind) => Some(kind),
        _ => None,
    })
}

fn issuer_kind(parsed: &X509Certificate<'_>) -> IssuerKind {
    let may_sign = parsed.key_usage().ok().flatten().map(|it| it.value.key_cert_sign());
    let is_old_root = parsed.version == X509Version::V1 && parsed.subject == parsed.issuer;
    if may_sign == Some(false) {
        IssuerKind::Nowhere
    } else if parsed.iter_extensions().any(|it| it.oid == OID_X509_EXT_BASIC_CONSTRAINTS) {
        if parsed.is_ca() { IssuerKind::Anywhere } else { IssuerKind::Nowhere }
    } else if is_old_root
        || may_sign.is_some()
        || netscape_type(parsed).is_some_and(NSCertType::ssl_ca)
    {
        IssuerKind::AtTop
    } else {
        IssuerKind::Nowhere
    }
}

/// The settings are a sequence that begins with two optional lists: the only usages that are
/// trusted, and with the tag `[0]` those that are rejected. Malformed ones reject all.
fn trust_setting(settings: &[u8], usage: &[u8]) -> TrustSetting {
    if !settings.is_empty() && Any::from_der(settings).is_err() {
        return TrustSetting::Rejected;
    }
    let mut setting = TrustSetting::Unset;
    for list in children(settings) {
        let is_listed = elements(list.data).any(|id| id.data == usage || id.data == ANY_USAGE);
        match (list.class(), list.tag(), is_listed) {
            (Class::Universal, Tag::Sequence, true) => setting = TrustSetting::Trusted,
            (Class::Universal, Tag::Sequence, false) | (Class::ContextSpecific, Tag(0), true) => {
                return TrustSetting::Rejected;
            }
            _ => {}
        }
    }
    setting
}

/// The common name, or else the last attribute. A peer chooses it, so it is shortened and escaped.
fn display_name(name: &X509Name<'_>) -> String {
    let best = name.iter_common_name().last().or_else(|| name.iter_attributes().last());
    let value = best.map(|it| it.as_slice()).unwrap_or_default();
    format!("'{}'", String::from_utf8_lossy(&value[..value.len().min(64)]).escape_debug())
}

/// The elements of a DER sequence.
fn children(sequence: &[u8]) -> impl Iterator<Item = Any<'_>> {
    elements(sequence).take(1).flat_map(|it| elements(it.data))
}

fn elements(mut bytes: &[u8]) -> impl Iterator<Item = Any<'_>> {
    std::iter::from_fn(move || {
        let (rest, element) = Any::from_der(bytes).ok()?;
        bytes = rest;
        Some(element)
    })
}
