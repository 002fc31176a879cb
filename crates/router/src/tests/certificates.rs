//! Generates certificates for tests.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber, SigningKey as _,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::asn1_rs::{Any, FromDer as _, Tag, ToDer as _};

/// A CA for one test.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    /// The CA's certificate (PEM), in a file.
    pub(super) file: tempfile::NamedTempFile,
}

/// A certificate and its key (PEM).
pub(super) struct Pair {
    pub(super) certificate: String,
    pub(super) key: String,
    serial: SerialNumber,
}

impl Authority {
    pub(super) fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), certificate.pem()).unwrap();
        Self { issuer: Issuer::new(params, key), file }
    }

    /// A certificate for a server with these names and addresses.
    pub(super) fn server(&self, names: &[&str]) -> Pair {
        self.issue("server", names, ExtendedKeyUsagePurpose::ServerAuth, |_| ())
    }

    /// A server's certificate that is valid up to the beginning of a year.
    pub(super) fn server_until(&self, names: &[&str], year: i32) -> Pair {
        let until = |params: &mut CertificateParams| {
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
        };
        self.issue("server", names, ExtendedKeyUsagePurpose::ServerAuth, until)
    }

    /// A certificate that was valid only in the past.
    pub(super) fn expired_server(&self, names: &[&str]) -> Pair {
        self.issue("server", names, ExtendedKeyUsagePurpose::ServerAuth, expire)
    }

    /// A certificate for a client.
    pub(super) fn client(&self, common_name: &str) -> Pair {
        self.issue(common_name, &[], ExtendedKeyUsagePurpose::ClientAuth, |_| ())
    }

    /// A client's certificate that was valid only in the past.
    pub(super) fn expired_client(&self, common_name: &str) -> Pair {
        self.issue(common_name, &[], ExtendedKeyUsagePurpose::ClientAuth, expire)
    }

    /// A version 1 certificate, as `openssl x509 -req` creates without an extensions file.
    pub(super) fn version_one(&self, common_name: &str) -> Pair {
        let pair = self.issue(common_name, &[], ExtendedKeyUsagePurpose::ServerAuth, |_| ());
        let whole = CertificateDer::from_pem_slice(pair.certificate.as_bytes()).unwrap();
        let elements = |der: &[u8]| {
            let mut rest = Any::from_der(der).unwrap().1.data;
            let mut elements = Vec::new();
            while !rest.is_empty() {
                let (behind, _) = Any::from_der(rest).unwrap();
                elements.push(rest[..rest.len() - behind.len()].to_vec());
                rest = behind;
            }
            elements
        };
        let [signed, how, _] = elements(&whole).try_into().unwrap();
        // The version comes first, and is left out; the extensions come last.
        let signed = sequence(&elements(&signed)[1..7].concat());
        let mut signature = vec![0];
        signature.extend(self.issuer.key().sign(&signed).unwrap());
        let certificate = sequence(&[signed, how, value(Tag::BitString, &signature)].concat());
        let certificate = BASE64_STANDARD.encode(certificate);
        let certificate =
            format!("-----BEGIN CERTIFICATE-----\n{certificate}\n-----END CERTIFICATE-----\n");
        Pair { certificate, ..pair }
    }

    /// The CA's revocation list (PEM).
    pub(super) fn revocations(&self, revoked: &[&Pair]) -> String {
        let revoked = revoked.iter().map(|pair| RevokedCertParams {
            serial_number: pair.serial.clone(),
            revocation_time: rcgen::date_time_ymd(2024, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        let list = CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2024, 1, 1),
            next_update: rcgen::date_time_ymd(2100, 1, 1),
            crl_number: SerialNumber::from(1_u64),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).unwrap().pem().unwrap()
    }

    fn issue(
        &self,
        common_name: &str,
        names: &[&str],
        purpose: ExtendedKeyUsagePurpose,
        change: impl FnOnce(&mut CertificateParams),
    ) -> Pair {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params.extended_key_usages = vec![purpose];
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, common_name);
        let serial = SerialNumber::from(rand::random::<u64>() >> 1);
        params.serial_number = Some(serial.clone());
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        Pair { certificate: certificate.pem(), key: key.serialize_pem(), serial }
    }
}

fn expire(params: &mut CertificateParams) {
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(2020, 2, 1);
}

fn sequence(contents: &[u8]) -> Vec<u8> {
    value(Tag::Sequence, contents)
}

/// Encodes a value in DER.
fn value(tag: Tag, contents: &[u8]) -> Vec<u8> {
    Any::from_tag_and_data(tag, contents).to_der_vec().unwrap()
}
