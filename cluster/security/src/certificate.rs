//! What a certificate says, and whether an authority has signed it.
//!
//! A certificate names its holder in a URI: `weft://CLUSTER/ROLE/NAME/VERSION/ISSUED`. For a node the role is `node` and the name
//! its ID. The version is that of the trust list when it was signed.

use std::time::Duration;

use rustls::pki_types::{CertificateDer, UnixTime};
use weft_proto::id::{ClusterId, NodeId};
use weft_state::names::is_name_character;
use weft_state::security::{PublicKey, Subject};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::Denial;
use crate::tls::PROVIDER;

pub(crate) const NODE_ROLE: &str = "node";

/// What a certificate says about its holder. Times count seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    /// The cluster.
    pub cluster: ClusterId,
    /// The holder.
    pub subject: Subject,
    /// The role's name. The trust list decides what the holder may do.
    pub role: String,
    /// The trust list's version when the certificate was signed.
    pub version: u64,
    /// The holder's key.
    pub key: PublicKey,
    /// When the certificate was signed.
    pub issued_at: u64,
    /// When the certificate expires.
    pub expires_at: u64,
    /// The authority's name, in DER.
    pub(crate) issuer: Vec<u8>,
}

impl Claims {
    /// Parses a certificate, without verifying it. Returns `None` unless it is of the form that Weft signs.
    #[must_use]
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let names = certificate.subject_alternative_name().ok()??;
        let uri = names.value.general_names.iter().find_map(|name| match name {
            GeneralName::URI(uri) => uri.strip_prefix("weft://"),
            _ => None,
        })?;
        let [cluster, role, name, version, issued_at] = uri.split('/').collect::<Vec<_>>()[..] else {
            return None;
        };
        // Both end up in logs.
        if !role.chars().chain(name.chars()).all(is_name_character) {
            return None;
        }
        Some(Self {
            cluster: cluster.parse().ok()?,
            subject: match role {
                NODE_ROLE => Subject::Node(NodeId(name.parse().ok()?)),
                _ => Subject::Credential(name.to_owned()),
            },
            role: role.to_owned(),
            version: version.parse().ok()?,
            key: key_of(&certificate),
            issued_at: issued_at.parse().ok()?,
            expires_at: certificate.validity().not_after.timestamp().try_into().ok()?,
            issuer: certificate.issuer().as_raw().to_vec(),
        })
    }
}

fn key_of(certificate: &X509Certificate<'_>) -> PublicKey {
    PublicKey(certificate.public_key().subject_public_key.data.to_vec())
}

/// Returns the key of any certificate.
pub(crate) fn public_key(der: &[u8]) -> Option<PublicKey> {
    Some(key_of(&X509Certificate::from_der(der).ok()?.1))
}

/// Returns the subject of any certificate, in DER.
pub(crate) fn subject(der: &[u8]) -> Option<Vec<u8>> {
    Some(X509Certificate::from_der(der).ok()?.1.subject().as_raw().to_vec())
}

pub(crate) fn sha256(bytes: &[u8]) -> [u8; 32] {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Returns a short name for a key or certificate: the first 8 bytes of its SHA-256, in hexadecimal.
#[must_use]
pub fn fingerprint(bytes: &[u8]) -> String {
    sha256(bytes)[..8]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// Checks that one of `authorities` has signed the first certificate of `chain`, and returns what that says. The caller
/// judges its expiry.
pub(crate) fn verify<'a>(
    chain: &[CertificateDer<'_>],
    authorities: impl Iterator<Item = &'a [u8]>,
) -> Result<Claims, Denial> {
    let (own, intermediates) = chain.split_first().ok_or(Denial::NoCertificate)?;
    let authorities: Vec<CertificateDer<'_>> = authorities.map(CertificateDer::from).collect();
    let anchors = authorities
        .iter()
        .filter_map(|der| webpki::anchor_from_trusted_cert(der).ok());
    let anchors: Vec<_> = anchors.collect();
    let claims = Claims::parse(own).ok_or(Denial::UnknownAuthority)?;
    let at = UnixTime::since_unix_epoch(Duration::from_secs(claims.expires_at));
    let algorithms = PROVIDER.signature_verification_algorithms.all;
    let usage = webpki::KeyUsage::client_auth();
    let certificate = webpki::EndEntityCert::try_from(own).map_err(|_| Denial::UnknownAuthority)?;
    let verified = certificate.verify_for_usage(algorithms, &anchors, intermediates, at, usage, None, None);
    verified.map(|_| claims).map_err(|_| Denial::UnknownAuthority)
}
