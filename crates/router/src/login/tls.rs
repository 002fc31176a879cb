//! TLS for client connections, negotiated or direct, and the checks on client certificates.

use std::sync::Arc;

use synapsedb_cluster::tls::{self, clients::LoadedCertificate};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::Acceptor;
use crate::config::{CertificateRole, ClientCertificates, Config, Endpoint};
use crate::metrics::RefusalReason;
use crate::wire::event_loop::Tcp;
use crate::wire::messages::Failure;
use crate::wire::socket::Socket;

/// The first byte of a TLS handshake. A startup packet begins with a zero byte instead.
const HANDSHAKE: u8 = 0x16;

/// A client connection and the certificate that was presented to the client.
pub(crate) type NegotiatedSocket = (Socket, Option<Arc<LoadedCertificate>>);

/// A new connection, encrypted if the client starts with a TLS handshake (`sslnegotiation=direct`). `None` if it is
/// refused; as in PostgreSQL, no error is sent.
pub(crate) async fn begin(
    acceptor: &Acceptor,
    endpoint: Endpoint,
    stream: Tcp,
) -> Option<NegotiatedSocket> {
    let mut first = [0];
    if stream.peek(&mut first).await.ok()? == 0 || first[0] != HANDSHAKE {
        return Some((Socket::Tcp(stream), None));
    }
    let (socket, shown) = encrypt(acceptor, endpoint, stream).await?;
    // Otherwise traffic for another protocol could be redirected here.
    let Socket::Tls(stream) = &socket else { return None };
    if stream.get_ref().1.alpn_protocol() == Some(tls::ALPN) {
        return Some((socket, shown));
    }
    acceptor.worker.servers.metrics.refused(endpoint, RefusalReason::Tls);
    tracing::debug!("client started direct TLS without the ALPN protocol \"postgresql\"");
    socket.part(b"", acceptor.worker.farewell()).await;
    None
}

/// Performs the TLS handshake; `None` if it fails.
pub(crate) async fn encrypt(
    acceptor: &Acceptor,
    endpoint: Endpoint,
    stream: Tcp,
) -> Option<NegotiatedSocket> {
    let why = match &acceptor.admission.tls {
        None => "TLS is not configured".to_owned(),
        Some(tls) => {
            let shown = tls.now();
            match shown.acceptor.accept(stream).await {
                Ok(stream) => return Some((Socket::Tls(Box::new(stream.into())), Some(shown))),
                Err(error) => error.to_string(),
            }
        }
    };
    acceptor.worker.servers.metrics.refused(endpoint, RefusalReason::Tls);
    tracing::debug!("could not complete the TLS handshake with a client: {why}");
    None
}

/// Checks that the client has presented the certificate required for this role.
///
/// # Errors
/// The certificate is missing or does not match; the error has PostgreSQL's wording.
pub(crate) fn check(config: &Config, client: &Socket, role: &str) -> Result<(), Failure> {
    let refused = |message: String, hint: &str| Err(Failure::new("28000", message, hint));
    match (config.client_certificates, client.certificate()) {
        (ClientCertificates::Off, _) | (ClientCertificates::Allow, None) => Ok(()),
        (ClientCertificates::Require, None) => refused(
            "connection requires a valid client certificate".to_owned(),
            "Connect with TLS and present a certificate signed by a CA in router.tls_client_ca_file.",
        ),
        (ClientCertificates::Allow | ClientCertificates::Require, Some(certificate)) => {
            let name = common_name(certificate);
            if name.as_deref().is_some_and(|name| is_for(name, role, &config.certificate_roles)) {
                return Ok(());
            }
            let named = name.map_or("does not have exactly one common name".to_owned(), |name| {
                format!("names \"{name}\"")
            });
            refused(
                format!("certificate authentication failed for user \"{role}\""),
                &format!(
                    "The certificate {named}. The common name must match the role, or router.certificate_roles must \
                     map it to the role."
                ),
            )
        }
    }
}

/// Whether the holder of a certificate for `name` may log in as `role`.
fn is_for(name: &str, role: &str, pairs: &[CertificateRole]) -> bool {
    name == role || pairs.iter().any(|pair| pair.certificate == name && pair.role == role)
}

/// The common name of a certificate's subject, if it has exactly one and that is a string.
fn common_name(certificate: &[u8]) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let mut names = parsed.subject().iter_common_name();
    let name = names.next()?.as_str().ok()?.to_owned();
    (names.next().is_none() && !name.is_empty() && !name.contains('\0')).then_some(name)
}

impl Socket {
    /// The client's certificate, which was verified in the handshake.
    fn certificate(&self) -> Option<&[u8]> {
        match self {
            Self::Tcp(_) | Self::Unix(_) => None,
            Self::Tls(stream) => {
                let shown = stream.get_ref().1.peer_certificates()?;
                shown.first().map(|leaf| leaf.as_ref())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

    use super::*;

    fn certificate(names: &[&str]) -> Vec<u8> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        for name in names {
            params.distinguished_name.push(DnType::CommonName, *name);
        }
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec()
    }

    #[test]
    fn the_common_name_is_extracted_only_if_it_is_valid() {
        assert_eq!(common_name(&certificate(&["ada"])).as_deref(), Some("ada"));
        assert_eq!(common_name(&certificate(&["Ada Ö"])).as_deref(), Some("Ada Ö"));
        for nobody in [&[][..], &[""], &["ada\0.evil"]] {
            assert_eq!(common_name(&certificate(nobody)), None, "{nobody:?}");
        }
        assert_eq!(common_name(b"garbage"), None);
    }

    #[test]
    fn a_certificate_is_valid_for_its_own_role_and_mapped_roles() {
        let pair = |certificate: &str, role: &str| CertificateRole {
            certificate: certificate.to_owned(),
            role: role.to_owned(),
        };
        let pairs = [pair("ada", "reports"), pair("*", "eve"), pair("bob", "")];
        for (name, role, may) in [
            ("ada", "ada", true),
            ("ada", "reports", true),
            ("reports", "ada", false),
            ("bob", "reports", false),
            ("ada", "eve", false),
            ("ada", "ADA", false),
            ("ada", "", false),
        ] {
            assert_eq!(is_for(name, role, &pairs), may, "{name} as {role}");
        }
    }
}
