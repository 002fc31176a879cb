//! The channel binding `tls-server-end-point` (RFC 5929 §4): the hash of a server's certificate.

use ring::digest::{self, Algorithm, SHA256, SHA384, SHA512};
use x509_parser::asn1_rs::{FromDer as _, Oid, Sequence, oid};
use x509_parser::oid_registry as oids;
use x509_parser::signature_algorithm::RsaSsaPssParams;
use x509_parser::x509::AlgorithmIdentifier;

const ECDSA_WITH_SHA1: Oid<'static> = oid!(1.2.840.10045.4.1);

/// The hash function that channel binding uses for each signature algorithm other than RSASSA-PSS.
static SIGNATURE_HASHES: [(Oid<'static>, &Algorithm); 9] = [
    (oids::OID_PKCS1_MD5WITHRSAENC, &SHA256),
    (oids::OID_PKCS1_SHA1WITHRSA, &SHA256),
    (oids::OID_PKCS1_SHA256WITHRSA, &SHA256),
    (oids::OID_PKCS1_SHA384WITHRSA, &SHA384),
    (oids::OID_PKCS1_SHA512WITHRSA, &SHA512),
    (ECDSA_WITH_SHA1, &SHA256),
    (oids::OID_SIG_ECDSA_WITH_SHA256, &SHA256),
    (oids::OID_SIG_ECDSA_WITH_SHA384, &SHA384),
    (oids::OID_SIG_ECDSA_WITH_SHA512, &SHA512),
];

/// The hash function that channel binding uses for each hash in the parameters of RSASSA-PSS.
static PSS_HASHES: [(Oid<'static>, &Algorithm); 3] = [
    (oids::OID_NIST_HASH_SHA256, &SHA256),
    (oids::OID_NIST_HASH_SHA384, &SHA384),
    (oids::OID_NIST_HASH_SHA512, &SHA512),
];

/// Hashes a DER certificate with the hash function of its signature algorithm, or with SHA-256 for MD5 and SHA-1.
///
/// Returns `None` if the input is not a certificate, or if its algorithm has no separate hash function (Ed25519) or an
/// unsupported one (SHA-224). A server with such a certificate cannot offer channel binding.
pub fn tls_server_end_point(certificate: &[u8]) -> Option<Vec<u8>> {
    let (_, fields) = Sequence::from_der(certificate).ok()?;
    // The signed part is skipped unparsed: its contents have no bearing on channel binding.
    let (rest, _) = Sequence::from_der(&fields.content).ok()?;
    let (_, signature) = AlgorithmIdentifier::from_der(rest).ok()?;
    Some(digest::digest(hash_of_signature(&signature)?, certificate).as_ref().to_vec())
}

fn hash_of_signature(signature: &AlgorithmIdentifier<'_>) -> Option<&'static Algorithm> {
    if signature.algorithm != oids::OID_PKCS1_RSASSAPSS {
        return find(&SIGNATURE_HASHES, &signature.algorithm);
    }
    // RSASSA-PSS specifies its hash in its parameters; the default is SHA-1 (RFC 4055 §3.1).
    let parameters = RsaSsaPssParams::try_from(signature.parameters.as_ref()?).ok()?;
    match parameters.hash_algorithm() {
        Some(hash) => find(&PSS_HASHES, &hash.algorithm),
        None => Some(&SHA256),
    }
}

fn find(table: &[(Oid<'_>, &'static Algorithm)], oid: &Oid<'_>) -> Option<&'static Algorithm> {
    table.iter().find(|(known, _)| known == oid).map(|(_, hash)| *hash)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    const SEQUENCE: u8 = 0x30;
    const OBJECT_IDENTIFIER: u8 = 0x06;
    const EXPLICIT_0: u8 = 0xa0;

    /// 1.2.840.113549.1.1, PKCS #1.
    const PKCS_1: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01];
    /// 1.2.840.10045.4.3, ECDSA with SHA-2.
    const ECDSA_SHA_2: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03];
    /// 1.2.840.10045.4.1, ECDSA with SHA-1.
    const ECDSA_SHA_1: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x01];
    /// 2.16.840.1.101.3.4.2, NIST's hashes.
    const NIST_HASHES: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02];

    fn der(tag: u8, contents: &[u8]) -> Vec<u8> {
        let mut bytes = vec![tag, 0x82, (contents.len() >> 8) as u8, contents.len() as u8];
        bytes.extend_from_slice(contents);
        bytes
    }

    fn identifier(family: &[u8], last: u8) -> Vec<u8> {
        der(OBJECT_IDENTIFIER, &[family, &[last]].concat())
    }

    /// A minimal certificate with this signature algorithm.
    fn certificate(algorithm: &[u8]) -> Vec<u8> {
        let signed = der(SEQUENCE, &[7; 300]);
        der(SEQUENCE, &[signed, der(SEQUENCE, algorithm), der(3, &[0; 64])].concat())
    }

    fn check(certificate: &[u8], hash: Option<&'static Algorithm>) {
        let expected = hash.map(|hash| digest::digest(hash, certificate).as_ref().to_vec());
        assert_eq!(tls_server_end_point(certificate), expected);
    }

    #[test]
    fn generated_certificates_are_hashed_by_their_signature_algorithm() {
        for (algorithm, hash) in [
            (&rcgen::PKCS_ECDSA_P256_SHA256, Some(&SHA256)),
            (&rcgen::PKCS_ECDSA_P384_SHA384, Some(&SHA384)),
            (&rcgen::PKCS_ED25519, None),
        ] {
            let key = rcgen::KeyPair::generate_for(algorithm).unwrap();
            let names = vec!["localhost".to_owned()];
            let made = rcgen::CertificateParams::new(names).unwrap().self_signed(&key).unwrap();
            check(made.der(), hash);
        }
    }

    #[test]
    fn each_signature_algorithm_selects_the_expected_hash() {
        for (family, last, hash) in [
            (PKCS_1, 4, Some(&SHA256)),
            (PKCS_1, 5, Some(&SHA256)),
            (PKCS_1, 11, Some(&SHA256)),
            (PKCS_1, 12, Some(&SHA384)),
            (PKCS_1, 13, Some(&SHA512)),
            (PKCS_1, 14, None),
            (ECDSA_SHA_2, 1, None),
            (ECDSA_SHA_2, 4, Some(&SHA512)),
            (&ECDSA_SHA_1[..6], 1, Some(&SHA256)),
        ] {
            check(&certificate(&identifier(family, last)), hash);
        }
        for (last, hash) in [(1, Some(&SHA256)), (2, Some(&SHA384)), (3, Some(&SHA512)), (4, None)]
        {
            let named = der(EXPLICIT_0, &der(SEQUENCE, &identifier(NIST_HASHES, last)));
            let pss = [identifier(PKCS_1, 10), der(SEQUENCE, &named)].concat();
            check(&certificate(&pss), hash);
        }
        let pss = [identifier(PKCS_1, 10), der(SEQUENCE, &[])].concat();
        check(&certificate(&pss), Some(&SHA256));
    }

    proptest! {
        #[test]
        fn malformed_certificates_do_not_panic(mut bytes: Vec<u8>, at: usize, byte: u8, cut: usize) {
            tls_server_end_point(&bytes);
            bytes = certificate(&identifier(PKCS_1, 11));
            let index = at % bytes.len();
            bytes[index] = byte;
            tls_server_end_point(&bytes);
            tls_server_end_point(&bytes[..cut % bytes.len()]);
        }
    }
}
