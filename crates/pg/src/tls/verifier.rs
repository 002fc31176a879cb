//! Verifies a server's certificate. Like libpq and unlike rustls, it accepts the certificates that PostgreSQL's manual
//! creates: self-signed, of version 1, or with the host only in the common name.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::prelude::{FromDer as _, X509Certificate, X509Version};

use super::SslMode;
use super::x509_v1::{Signatures, contents};

/// Verifies a server's certificate according to `mode`. In every mode, the server must prove that it has the
/// certificate's key.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    pub(super) mode: SslMode,
    pub(super) roots: Arc<RootCertStore>,
    pub(super) signatures: Signatures,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.mode < SslMode::VerifyCa {
            return Ok(ServerCertVerified::assertion());
        }
        let (_, parsed) =
            X509Certificate::from_der(end_entity).map_err(|_| CertificateError::BadEncoding)?;
        let key = contents(parsed.public_key().raw);
        let is_root =
            self.roots.roots.iter().any(|root| Some(root.subject_public_key_info.as_ref()) == key);
        let signed_by_root = || self.signatures.is_of(&self.roots, end_entity, &parsed, now);
        if is_root || parsed.version() == X509Version::V1 {
            signed_by_root()?;
        } else {
            let (certificate, algorithms) =
                (ParsedCertificate::try_from(end_entity)?, self.signatures.0.all);
            verify_server_cert_signed_by_trust_anchor(
                &certificate,
                &self.roots,
                intermediates,
                now,
                algorithms,
            )?;
        }
        if self.mode == SslMode::VerifyFull {
            let mut names =
                parsed.subject().iter_common_name().filter_map(|name| name.as_str().ok());
            // Name constraints are not applied to common names, so these count only under an unconstrained root.
            if !matches!(parsed.subject_alternative_name(), Ok(None)) || signed_by_root().is_err() {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
            } else if !names.any(|name| is_name_of(name, &server_name.to_str())) {
                return Err(CertificateError::NotValidForName.into());
            }
        }
        Ok(ServerCertVerified::assertion())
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

/// Whether a common name matches a host. A wildcard matches the first label.
fn is_name_of(common: &str, host: &str) -> bool {
    let rest = common.strip_prefix("*.").zip(host.split_once('.'));
    common.eq_ignore_ascii_case(host)
        || rest.is_some_and(|(rest, (_, domain))| {
            rest.contains('.')
                && rest.eq_ignore_ascii_case(domain)
                && host.parse::<std::net::IpAddr>().is_err()
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_exactly_one_label() {
        for (common, host, same) in [
            ("DB.example", "db.Example", true),
            ("*.db.example", "one.db.example", true),
            ("*.db.example", "db.example", false),
            ("*.db.example", "a.one.db.example", false),
            ("*.example", "db.example", false),
            ("*.0.0.1", "127.0.0.1", false),
            ("127.0.0.1", "127.0.0.1", true),
            ("", "db.example", false),
        ] {
            assert_eq!(is_name_of(common, host), same, "{common} {host}");
        }
    }
}
