//! Reads what rustls does not expose of certificates (RFC 5280, section 4.1): names, expiry, and
//! OpenSSL's trust settings. It does not validate the certificates of peers. webpki does that.

use chrono::NaiveDateTime;
use rustls::pki_types::{
    CertificateDer, SignatureVerificationAlgorithm,
    pem::{self, PemObject},
};

/// The DER tags of a sequence, of the optional field `[0]`, and of a time with a two-digit year.
const SEQUENCE_TAG: u8 = 0x30;
const OPTIONAL_TAG: u8 = 0xa0;
const UTC_TIME_TAG: u8 = 0x17;

/// Object identifiers: the attribute CN, and three extended key usages.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const ANY_USAGE: &[u8] = &[0x55, 29, 37, 0];
pub(super) const SERVER_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 1];
pub(super) const CLIENT_AUTH: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 3, 2];
/// The DER tag of a certificate's extensions, and the identifier of one of them.
const EXTENSIONS_TAG: u8 = 0xa3;
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 29, 19];

/// Reads a PEM file, and rewrites what only OpenSSL understands: byte order marks, of which
/// concatenated files have several, and other labels for certificates.
pub(super) fn read_pem(path: &str) -> std::io::Result<Vec<u8>> {
    let text = String::from_utf8_lossy(&std::fs::read(path)?).replace('\u{feff}', "");
    let text = text.replace(" TRUSTED CERTIFICATE-", " CERTIFICATE-");
    Ok(text.replace(" X509 CERTIFICATE-", " CERTIFICATE-").into_bytes())
}

/// When the first of the certificates in a PEM file expires, in Unix seconds.
pub(super) fn earliest_expiry(path: &str) -> Option<u64> {
    let certificates = PemCertificate::parse_all(&read_pem(path).ok()?).ok()?;
    certificates.iter().filter_map(|it| CertificateFields::parse(&it.der)?.expiry_s).min()
}

/// A certificate from a file.
pub(super) struct PemCertificate {
    pub(super) der: CertificateDer<'static>,
    /// What follows it in a `TRUSTED CERTIFICATE`: the lists of trusted and of rejected usages.
    trust_settings: Vec<u8>,
}

impl PemCertificate {
    pub(super) fn parse_all(text: &[u8]) -> Result<Vec<Self>, pem::Error> {
        let split = |block: CertificateDer<'_>| {
            let (der, rest) = split_element(&block).unwrap_or((&block, &[]));
            Self { der: der.to_vec().into(), trust_settings: rest.to_vec() }
        };
        CertificateDer::pem_slice_iter(text).map(|block| block.map(split)).collect()
    }

    /// Whether it lists trusted usages, and so does not depend on its issuer's settings.
    pub(super) fn has_own_trust(&self) -> bool {
        let mut lists = elements(&self.trust_settings).flat_map(|(_, all)| elements(all));
        lists.any(|(tag, _)| tag == SEQUENCE_TAG)
    }

    /// Whether its trust settings allow a usage. Malformed ones allow none.
    pub(super) fn allows(&self, usage: &[u8]) -> bool {
        let Some((_, mut settings)) = elements(&self.trust_settings).next() else {
            return self.trust_settings.is_empty();
        };
        while let Some((tag, list)) = take_element(&mut settings) {
            let is_listed = elements(list).any(|(_, id)| id == usage || id == ANY_USAGE);
            if matches!((tag, is_listed), (SEQUENCE_TAG, false) | (OPTIONAL_TAG, true)) {
                return false;
            }
        }
        settings.is_empty()
    }
}

/// The fields of a certificate, in DER.
pub(super) struct CertificateFields<'a> {
    pub(super) issuer: &'a [u8],
    pub(super) subject: &'a [u8],
    pub(super) key_algorithm: &'a [u8],
    /// In Unix seconds.
    pub(super) expiry_s: Option<u64>,
    /// The part that the signature covers.
    pub(super) signed: &'a [u8],
    key: &'a [u8],
    signature_algorithm: &'a [u8],
    signature: &'a [u8],
}

impl<'a> CertificateFields<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Option<Self> {
        let contents = |bytes| elements(bytes).filter(|it| it.0 != OPTIONAL_TAG).map(|it| it.1);
        let (signed, trailer) = split_element(contents(der).next()?)?;
        // The first is the serial number.
        let mut fields = contents(contents(signed).next()?).skip(1);
        let [algorithm, issuer, validity, subject, key_info] = [(); 5].map(|()| fields.next());
        Some(Self {
            issuer: issuer?,
            subject: subject?,
            key_algorithm: contents(key_info?).next()?,
            expiry_s: expiry(validity?),
            // A bit string begins with the number of its unused bits.
            key: contents(key_info?).nth(1)?.get(1..)?,
            signed,
            signature_algorithm: algorithm?,
            signature: contents(trailer).nth(1)?.get(1..)?,
        })
    }

    /// Whether its basic constraints say `CA:FALSE`.
    pub(super) fn is_end_entity(&self) -> bool {
        let children = |(_, contents): (u8, &'a [u8])| elements(contents);
        let field = elements(self.signed).flat_map(children).filter(|it| it.0 == EXTENSIONS_TAG);
        field.flat_map(children).flat_map(children).any(|extension| {
            let value = children(extension).last().into_iter();
            // A boolean has the tag 1.
            children(extension).next().is_some_and(|(_, id)| id == BASIC_CONSTRAINTS)
                && !matches!(
                    value.flat_map(children).flat_map(children).next(),
                    Some((1, [1..=255]))
                )
        })
    }

    pub(super) fn is_self_issued(&self) -> bool {
        self.issuer == self.subject
    }

    pub(super) fn is_signed_by(
        &self,
        issuer: &CertificateFields<'_>,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> bool {
        algorithms.iter().any(|algorithm| {
            algorithm.signature_alg_id().as_ref() == self.signature_algorithm
                && algorithm.public_key_alg_id().as_ref() == issuer.key_algorithm
                && algorithm.verify_signature(issuer.key, self.signed, self.signature).is_ok()
        })
    }
}

/// The common name in a subject or issuer, or else its last attribute. A peer chooses it, so it is
/// shortened and escaped for the log.
pub(super) fn display_name(name: &[u8]) -> String {
    let attributes = elements(name).flat_map(|(_, set)| elements(set)).map(|(_, pair)| pair);
    let best = attributes.max_by_key(|pair| elements(pair).any(|(_, id)| id == COMMON_NAME));
    let (_, value) = best.and_then(|pair| elements(pair).nth(1)).unwrap_or_default();
    format!("'{}'", String::from_utf8_lossy(&value[..value.len().min(64)]).escape_debug())
}

fn expiry(validity: &[u8]) -> Option<u64> {
    let (tag, time) = elements(validity).nth(1)?;
    let century = match (tag, time.first()?) {
        (UTC_TIME_TAG, b'5'..) => "19",
        (UTC_TIME_TAG, _) => "20",
        _ => "",
    };
    let text = [century, str::from_utf8(time).ok()?].concat();
    let time = NaiveDateTime::parse_from_str(&text, "%Y%m%d%H%M%SZ").ok()?;
    time.and_utc().timestamp().try_into().ok()
}

/// The tags and contents of consecutive DER elements.
fn elements(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || take_element(&mut bytes))
}

/// The first element with its header, and the bytes after it.
fn split_element(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = bytes;
    take_element(&mut rest)?;
    Some(bytes.split_at(bytes.len() - rest.len()))
}

fn take_element<'a>(bytes: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (&[tag, first], rest) = bytes.split_first_chunk()?;
    // From 0x80 on, it counts the bytes of the length.
    let (digits, rest) = rest.split_at_checked(first.saturating_sub(0x80).into())?;
    let short = if digits.is_empty() { usize::from(first) } else { 0 };
    let len = digits.iter().fold(short, |len, digit| len << 8 | usize::from(*digit));
    let (contents, rest) = rest.split_at_checked(len)?;
    *bytes = rest;
    Some((tag, contents))
}
