//! The crypto provider of rustls: ring, which only needs a C compiler, and RustCrypto for the ECDSA
//! variants that ring lacks. Those are P-521, and SHA-512 with the other curves.
//!
//! RustCrypto is slower, so ring's algorithms come first. The cipher suites are those of rustls.

use std::sync::{Arc, LazyLock};

use p521::{
    ecdsa::signature::{self, Signer as _, hazmat::PrehashVerifier as _},
    pkcs8::DecodePrivateKey as _,
};
use rustls::{
    CipherSuiteCommon, NamedGroup, PeerMisbehaved, SignatureAlgorithm, SignatureScheme,
    SupportedCipherSuite, Tls12CipherSuite,
    crypto::{
        ActiveKeyExchange, CryptoProvider, KeyProvider, SharedSecret, SupportedKxGroup, ring,
    },
    pki_types::{
        AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
        SubjectPublicKeyInfoDer, alg_id,
    },
    sign::{Signer, SigningKey, public_key_to_spki},
};
use sha2::{Digest as _, Sha256, Sha384, Sha512};

const P521_SCHEME: SignatureScheme = SignatureScheme::ECDSA_NISTP521_SHA512;

/// TLS 1.3 allows only the first for [`P521_SCHEME`]. In TLS 1.2, that scheme implies no curve.
const WITH_SHA512: &[&dyn SignatureVerificationAlgorithm] = &[
    &EcdsaVerifier(Curve::P521, DigestKind::Sha512),
    &EcdsaVerifier(Curve::P384, DigestKind::Sha512),
    &EcdsaVerifier(Curve::P256, DigestKind::Sha512),
];
const P521_SHA256: &dyn SignatureVerificationAlgorithm =
    &EcdsaVerifier(Curve::P521, DigestKind::Sha256);
const P521_SHA384: &dyn SignatureVerificationAlgorithm =
    &EcdsaVerifier(Curve::P521, DigestKind::Sha384);

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = CryptoProvider { key_provider: &KeyLoader, ..ring::default_provider() };
    provider.cipher_suites.iter_mut().for_each(remove_record_limit);
    let algorithms = &mut provider.signature_verification_algorithms;
    algorithms.all = [algorithms.all, WITH_SHA512, &[P521_SHA256, P521_SHA384]].concat().leak();
    let mut mapping = algorithms.mapping.to_vec();
    for (scheme, verifiers) in &mut mapping {
        let added = match scheme {
            SignatureScheme::ECDSA_NISTP256_SHA256 => P521_SHA256,
            SignatureScheme::ECDSA_NISTP384_SHA384 => P521_SHA384,
            _ => continue,
        };
        *verifiers = [*verifiers, &[added]].concat().leak();
    }
    mapping.push((P521_SCHEME, WITH_SHA512));
    algorithms.mapping = mapping.leak();
    Arc::new(provider)
});

pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::clone(&PROVIDER)
}

/// The provider for connections to other servers. With TLS 1.2, a server can only use its P-521 key
/// if the client lists that curve for the key exchange too (RFC 8422, section 5.1). Clients are not
/// offered it, because one that prefers it would cost its core milliseconds.
pub(super) fn outgoing_provider() -> Arc<CryptoProvider> {
    let mut provider = CryptoProvider::clone(&PROVIDER);
    provider.kx_groups.push(&P521Group);
    Arc::new(provider)
}

/// After 2^24 records with AES-GCM, rustls changes the keys. TLS 1.2 cannot do that, so rustls
/// would close the connection, and discard the replies to commands that have run. OpenSSL goes on.
///
/// The limit keeps the chance of telling the ciphertext from random bytes below 2^-60. Without it,
/// that chance is about 2^-40 after 2^34 full records, which are 256 TiB on one connection.
fn remove_record_limit(suite: &mut SupportedCipherSuite) {
    if let SupportedCipherSuite::Tls12(limited) = *suite {
        let common = CipherSuiteCommon { confidentiality_limit: u64::MAX, ..limited.common };
        let unlimited = Tls12CipherSuite { common, ..*limited };
        *suite = SupportedCipherSuite::Tls12(Box::leak(Box::new(unlimited)));
    }
}

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
enum DigestKind {
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Debug)]
struct EcdsaVerifier(Curve, DigestKind);

impl EcdsaVerifier {
    fn verify(&self, key: &[u8], message: &[u8], der: &[u8]) -> signature::Result<()> {
        let digest = match self.1 {
            DigestKind::Sha256 => Sha256::digest(message).to_vec(),
            DigestKind::Sha384 => Sha384::digest(message).to_vec(),
            DigestKind::Sha512 => Sha512::digest(message).to_vec(),
        };
        match self.0 {
            Curve::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&digest, &p256::ecdsa::Signature::from_der(der)?),
            Curve::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&digest, &p384::ecdsa::Signature::from_der(der)?),
            Curve::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?
                .verify_prehash(&digest, &p521::ecdsa::Signature::from_der(der)?),
        }
    }
}

impl SignatureVerificationAlgorithm for EcdsaVerifier {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        self.verify(key, message, signature).map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.0 {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self.1 {
            DigestKind::Sha256 => alg_id::ECDSA_SHA256,
            DigestKind::Sha384 => alg_id::ECDSA_SHA384,
            DigestKind::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}

#[derive(Debug)]
struct KeyLoader;

impl KeyProvider for KeyLoader {
    fn load_private_key(
        &self,
        der: PrivateKeyDer<'static>,
    ) -> Result<Arc<dyn SigningKey>, rustls::Error> {
        ring::sign::any_supported_type(&der).or_else(|error| {
            let key = match &der {
                PrivateKeyDer::Sec1(_) => p521::SecretKey::from_sec1_der(der.secret_der()).ok(),
                _ => p521::SecretKey::from_pkcs8_der(der.secret_der()).ok(),
            };
            Ok(Arc::new(P521Key(key.ok_or(error)?.into())) as Arc<dyn SigningKey>)
        })
    }
}

#[derive(Clone, Debug)]
struct P521Key(p521::ecdsa::SigningKey);

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&P521_SCHEME).then(|| Box::new(self.clone()) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(public_key_to_spki(&alg_id::ECDSA_P521, self.0.verifying_key().to_sec1_point(false)))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let signature: p521::ecdsa::Signature =
            self.0.try_sign(message).map_err(|error| rustls::Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        P521_SCHEME
    }
}

#[derive(Debug)]
struct P521Group;

impl SupportedKxGroup for P521Group {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, rustls::Error> {
        let mut bytes = [0; 66];
        PROVIDER.secure_random.fill(&mut bytes)?;
        // Of the numbers with 521 bits, about one in 2^262 is no valid key.
        bytes[0] &= 1;
        let secret = p521::SecretKey::from_slice(&bytes)
            .map_err(|_| rustls::Error::FailedToGetRandomBytes)?;
        let public = p521::ecdsa::VerifyingKey::from(secret.public_key()).to_sec1_point(false);
        Ok(Box::new(P521Exchange { secret, public: public.as_bytes().to_vec() }))
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

struct P521Exchange {
    secret: p521::SecretKey,
    public: Vec<u8>,
}

impl ActiveKeyExchange for P521Exchange {
    fn complete(self: Box<Self>, peer: &[u8]) -> Result<SharedSecret, rustls::Error> {
        let peer =
            p521::PublicKey::from_sec1_bytes(peer).map_err(|_| PeerMisbehaved::InvalidKeyShare)?;
        Ok(SharedSecret::from(&self.secret.diffie_hellman(&peer).raw_secret_bytes()[..]))
    }

    fn pub_key(&self) -> &[u8] {
        &self.public
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::secp521r1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tls13_limits_its_records() {
        // It changes its keys at the limit. TLS 1.2 would close the connection.
        for provider in [provider(), outgoing_provider()] {
            let (mut tls12, mut tls13) = (Vec::new(), Vec::new());
            for suite in &provider.cipher_suites {
                match suite {
                    SupportedCipherSuite::Tls12(it) => tls12.push(it.common.confidentiality_limit),
                    SupportedCipherSuite::Tls13(it) => tls13.push(it.common.confidentiality_limit),
                }
            }
            assert_eq!(tls12, [u64::MAX; 6]);
            assert!(tls13.contains(&(1 << 24)));
        }
    }
}
