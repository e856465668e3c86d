//! The names for which a CA may sign (RFC 5280, section 4.2.1.10), as OpenSSL applies them.
//!
//! webpki cannot apply the constraints of a CA above its trust anchor. It also refuses all
//! constraints on subjects, email addresses and URIs, and ignores the common name. Those are the
//! names by which clients log in.

use std::mem::discriminant;

use url::Url;
use x509_parser::{
    certificate::X509Certificate,
    extensions::{GeneralName, GeneralSubtree},
};

use super::fields::{CanonicalName, CertificateFields};

/// Whether the constraints of a CA allow all names of a certificate below it. Malformed constraints
/// or names allow nothing.
pub(super) fn are_met(
    authority: &CertificateFields,
    certificate: &CertificateFields,
    is_leaf: bool,
) -> bool {
    let (authority, certificate) = (authority.reparse(), certificate.reparse());
    let (Ok(Some(constraints)), Some(names)) =
        (authority.name_constraints(), names_of(&certificate, is_leaf))
    else {
        return false;
    };
    let [permitted, excluded] =
        [&constraints.value.permitted_subtrees, &constraints.value.excluded_subtrees]
            .map(|subtrees| subtrees.as_deref().unwrap_or_default());
    let is_allowed = |name| {
        let permitted = compare(name, permitted);
        (permitted.is_empty() || permitted.contains(&Some(true)))
            && compare(name, excluded).iter().all(|is_within| *is_within == Some(false))
    };
    !(permitted.is_empty() && excluded.is_empty()) && names.iter().all(is_allowed)
}

fn names_of<'a>(parsed: &'a X509Certificate<'a>, is_leaf: bool) -> Option<Vec<GeneralName<'a>>> {
    let (subject, alternatives) = (parsed.subject(), parsed.subject_alternative_name().ok()?);
    let mut names = alternatives.map(|it| it.value.general_names.clone()).unwrap_or_default();
    if is_leaf && !names.iter().any(|name| matches!(name, GeneralName::DNSName(_))) {
        let common_names = subject.iter_common_name().filter_map(|it| it.as_str().ok());
        names.extend(common_names.filter(|it| is_domain(it)).map(GeneralName::DNSName));
    }
    for address in subject.iter_email() {
        names.push(GeneralName::RFC822Name(address.as_str().ok()?));
    }
    if subject.iter().next().is_some() {
        names.push(GeneralName::DirectoryName(subject.clone()));
    }
    names.iter().all(|name| !matches!(name, GeneralName::Invalid(..))).then_some(names)
}

/// Whether a common name looks like a host name with at least two labels.
fn is_domain(name: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty()
            && label.trim_matches('-') == label
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    name.contains('.') && name.split('.').all(is_label)
}

/// The result of [`is_within`] for each subtree of the name's type.
fn compare(name: &GeneralName<'_>, subtrees: &[GeneralSubtree<'_>]) -> Vec<Option<bool>> {
    let has_same_type = |base: &&GeneralName<'_>| match (name, base) {
        (GeneralName::OtherName(own, _), GeneralName::OtherName(other, _)) => own == other,
        _ => discriminant(name) == discriminant(*base),
    };
    let bases = subtrees.iter().map(|it| &it.base);
    bases.filter(has_same_type).map(|base| is_within(name, base)).collect()
}

/// `None` if the two cannot be compared.
fn is_within(name: &GeneralName<'_>, base: &GeneralName<'_>) -> Option<bool> {
    Some(match (name, base) {
        (GeneralName::DirectoryName(name), GeneralName::DirectoryName(base)) => {
            CanonicalName::new(name).starts_with(&CanonicalName::new(base))
        }
        (GeneralName::DNSName(name), GeneralName::DNSName(base)) => {
            base.is_empty() || matches_host(name, base) || matches_host(name, &format!(".{base}"))
        }
        (GeneralName::RFC822Name(name), GeneralName::RFC822Name(base)) => {
            let (user, host) = name.rsplit_once('@')?;
            let (base_user, base_host) = base.rsplit_once('@').unwrap_or(("", base));
            (base_user.is_empty() || base_user == user) && matches_host(host, base_host)
        }
        (GeneralName::URI(name), GeneralName::URI(base)) => {
            matches_host(Url::parse(name).ok()?.host_str()?, base)
        }
        (GeneralName::IPAddress(name), GeneralName::IPAddress(base)) => {
            let (network, mask) = base.split_at(base.len() / 2);
            name.len() == network.len()
                && (0..name.len()).all(|at| (name[at] ^ network[at]) & mask[at] == 0)
        }
        _ => return None,
    })
}

/// A base that begins with a dot stands for all hosts in that domain, and any other for one host.
fn matches_host(host: &str, base: &str) -> bool {
    let [host, base] = [host, base].map(str::to_ascii_lowercase);
    if base.starts_with('.') { host.ends_with(&base) } else { host == base }
}
