//! Support for X.509 version 1 certificates, which rustls cannot parse. `openssl x509 -req` creates them when no
//! extensions are specified, as in PostgreSQL's manual.
//!
//! Such a certificate cannot state its permitted uses, or that it may sign other certificates. It is therefore accepted
//! only if a trusted CA has signed it directly. As in libpq, its name is the common name.
//!
//! rustls identifies algorithms by their DER contents, which `X509Certificate` does not retain. These bytes are
//! extracted with x509-parser's ASN.1 reader and compared exactly.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerMisbehaved,
    RootCertStore, SignatureScheme,
};
use x509_parser::asn1_rs::Any;
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Version};

/// The certificate, if it is of version 1.
pub fn read<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    (parsed.version() == X509Version::V1).then_some(parsed)
}

/// Verifies TLS 1.2 and 1.3 handshake signatures, which prove that the peer has the certificate's key.
#[derive(Debug)]
pub struct Signatures(pub(super) WebPkiSupportedAlgorithms);

impl Signatures {
    /// Uses the provider's signature algorithms.
    pub fn new(provider: &CryptoProvider) -> Self {
        Self(provider.signature_verification_algorithms)
    }

    /// The supported signature schemes.
    pub fn schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }

    /// Verifies a TLS 1.2 handshake signature.
    pub fn in_tls12(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(old) = read(certificate) else {
            return verify_tls12_signature(message, certificate, signed, &self.0);
        };
        let mapped = self.0.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        let (_, algorithms) =
            mapped.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
        let key = PublicKey::read(old.public_key().raw).ok_or(CertificateError::BadEncoding)?;
        let right = algorithms.iter().any(|algorithm| {
            algorithm.public_key_alg_id().as_ref() == key.algorithm
                && algorithm.verify_signature(key.bits, message, signed.signature()).is_ok()
        });
        if !right {
            return Err(CertificateError::BadSignature.into());
        }
        Ok(HandshakeSignatureValid::assertion())
    }

    /// Verifies a TLS 1.3 handshake signature.
    pub fn in_tls13(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(old) = read(certificate) else {
            return verify_tls13_signature(message, certificate, signed, &self.0);
        };
        let key = SubjectPublicKeyInfoDer::from(old.public_key().raw);
        verify_tls13_signature_with_raw_key(message, &key, signed, &self.0)
    }

    /// Whether one of the CAs has signed the certificate, and it is currently valid.
    pub(super) fn is_of(
        &self,
        roots: &RootCertStore,
        certificate: &CertificateDer<'_>,
        old: &X509Certificate<'_>,
        now: UnixTime,
    ) -> Result<(), Error> {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        let valid = old.validity();
        if now < valid.not_before.timestamp() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now > valid.not_after.timestamp() {
            return Err(CertificateError::Expired.into());
        }
        let issuer = contents(old.issuer().as_raw()).ok_or(CertificateError::BadEncoding)?;
        let signed_by = signature_algorithm(certificate).ok_or(CertificateError::BadEncoding)?;
        // The name constraints of a CA cannot be checked for a version 1 certificate.
        let named = roots
            .roots
            .iter()
            .filter(|root| root.subject.as_ref() == issuer && root.name_constraints.is_none());
        let mut why = CertificateError::UnknownIssuer;
        for root in named {
            let key = PublicKey::of(&root.subject_public_key_info);
            let key = key.ok_or(CertificateError::BadEncoding)?;
            let right = self.0.all.iter().any(|algorithm| {
                algorithm.public_key_alg_id().as_ref() == key.algorithm
                    && algorithm.signature_alg_id().as_ref() == signed_by
                    && algorithm
                        .verify_signature(
                            key.bits,
                            old.tbs_certificate.as_ref(),
                            &old.signature_value.data,
                        )
                        .is_ok()
            });
            if right {
                return Ok(());
            }
            why = CertificateError::BadSignature;
        }
        Err(why.into())
    }
}

/// The public key of a certificate.
struct PublicKey<'a> {
    algorithm: &'a [u8],
    bits: &'a [u8],
}

impl<'a> PublicKey<'a> {
    fn read(der: &'a [u8]) -> Option<Self> {
        Self::of(contents(der)?)
    }

    /// Parses the algorithm and the key, without their enclosing header.
    fn of(both: &'a [u8]) -> Option<Self> {
        let (rest, algorithm) = Any::from_der(both).ok()?;
        // The first byte of a bit string is the number of unused bits in the last byte.
        let (_, bits) = Any::from_der(rest).ok()?;
        Some(Self { algorithm: algorithm.data, bits: bits.data.strip_prefix(&[0])? })
    }
}

/// The contents of a DER value, without its header.
pub(super) fn contents(der: &[u8]) -> Option<&[u8]> {
    Any::from_der(der).ok().map(|(_, value)| value.data)
}

/// The signature algorithm of a certificate, which lies between the signed part and the signature.
fn signature_algorithm<'a>(certificate: &'a CertificateDer<'_>) -> Option<&'a [u8]> {
    let (behind, _) = Any::from_der(contents(certificate)?).ok()?;
    contents(behind)
}

/// Verifies client certificates as rustls does, and also those of version 1.
#[derive(Debug)]
pub struct Verifier<V: ?Sized> {
    /// The verifier for version 3 certificates.
    pub strict: Arc<V>,
    /// The trusted certificate authorities.
    pub roots: Arc<RootCertStore>,
    /// Verifies handshake signatures.
    pub signatures: Signatures,
}

impl<V: ClientCertVerifier + ?Sized> ClientCertVerifier for Verifier<V> {
    fn offer_client_auth(&self) -> bool {
        self.strict.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.strict.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.strict.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let Some(old) = read(end_entity) else {
            return self.strict.verify_client_cert(end_entity, intermediates, now);
        };
        self.signatures.is_of(&self.roots, end_entity, &old, now)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.in_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.in_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signatures.schemes()
    }
}
