//! Reads when certificates expire (RFC 5280, section 4.1), which rustls does not tell.

use chrono::NaiveDateTime;
use rustls::pki_types::{CertificateDer, pem::PemObject};

/// The DER tags of the optional version, and of a time whose year has two digits.
const VERSION_TAG: u8 = 0xa0;
const UTC_TIME_TAG: u8 = 0x17;

/// When the first of the certificates in a PEM file expires, in Unix seconds.
pub(super) fn earliest_expiry(path: &str) -> Option<u64> {
    let certificates = CertificateDer::pem_file_iter(path).ok()?.map_while(Result::ok);
    certificates.filter_map(|certificate| expiry(&certificate)).min()
}

fn expiry(der: &[u8]) -> Option<u64> {
    let (_, certificate) = elements(der).next()?;
    let (_, signed) = elements(certificate).next()?;
    // It follows the serial number, the algorithm and the issuer.
    let (_, validity) = elements(signed).filter(|(tag, _)| *tag != VERSION_TAG).nth(3)?;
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
    std::iter::from_fn(move || {
        let (&[tag, first], rest) = bytes.split_first_chunk()?;
        // From 0x80 on, it counts the bytes of the length.
        let (digits, rest) = rest.split_at_checked(first.saturating_sub(0x80).into())?;
        let short = if digits.is_empty() { usize::from(first) } else { 0 };
        let len = digits.iter().fold(short, |len, digit| len << 8 | usize::from(*digit));
        let (contents, rest) = rest.split_at_checked(len)?;
        bytes = rest;
        Some((tag, contents))
    })
}
