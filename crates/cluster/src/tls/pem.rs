//! Decodes PEM files, and explains the other formats in which CAs deliver certificates.

use std::path::Path;

use anyhow::{Result, bail, ensure};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// The object identifier of signed data (1.2.840.113549.1.7.2) in DER.
const SIGNED_DATA: &[u8] = b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07\x02";
/// The maximum size of the tag and the length that precede that identifier.
const HEADER_BYTES_MAX: usize = 6;

/// Returns the text of `file` without byte order marks, of which concatenated files can have several.
pub(super) fn decode(file: &Path, bytes: &[u8]) -> Result<String> {
    let name = file.display();
    let text = String::from_utf8_lossy(bytes).replace('\u{feff}', "");
    let first = CertificateDer::from_pem_slice(text.as_bytes());
    let pkcs7 = |options: &str| {
        format!(
            "{name} is in PKCS #7 format, not a PEM certificate; convert it with `openssl pkcs7 {options}-print_certs \
             -in {name}`"
        )
    };
    match (bytes, first) {
        // Some CAs label PKCS #7 as a certificate.
        (_, Ok(der)) if is_pkcs7(&der) => bail!(pkcs7("")),
        (_, Ok(_)) => Ok(text),
        _ if text.contains("-----BEGIN PKCS7-----") => bail!(pkcs7("")),
        _ if is_pkcs7(bytes) => bail!(pkcs7("-inform der ")),
        ([0x30, 0x80..=0x84, ..], _) => bail!(
            "{name} is in binary (DER) format, not PEM; convert a certificate with `openssl x509 -inform der -in \
             {name}`, and other contents with `openssl pkey`, `crl`, `req` or `pkcs12`"
        ),
        ([0xff, 0xfe, ..] | [0xfe, 0xff, ..], _) => {
            bail!("{name} is encoded in UTF-16; convert it with `iconv -f UTF-16 -t UTF-8 {name}`")
        }
        _ => Ok(text),
    }
}

fn is_pkcs7(der: &[u8]) -> bool {
    der.windows(SIGNED_DATA.len()).take(HEADER_BYTES_MAX + 1).any(|bytes| bytes == SIGNED_DATA)
}

/// Fails if the chain in `file` starts with a CA, although it contains the certificate of a server.
pub(super) fn check_order(file: &Path, chain: &[CertificateDer<'_>]) -> Result<()> {
    let is_ca = |der: &CertificateDer<'_>| {
        X509Certificate::from_der(der).is_ok_and(|(_, parsed)| parsed.is_ca())
    };
    ensure!(
        !chain.first().is_some_and(is_ca) || chain.iter().all(is_ca),
        "the certificates in {} are in the wrong order: the first is that of a CA; put the server's certificate \
         first, followed by its issuers",
        file.display()
    );
    Ok(())
}
