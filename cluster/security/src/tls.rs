//! The TLS settings of an [`Identity`]: TLS 1.3, without resumption and so without 0-RTT, which would replay writes.

use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, OtherError, ServerConfig,
    SignatureScheme,
};
use weft_proto::id::NodeId;
use weft_state::security::PublicKey;

use crate::{Denial, Identity, certificate};

/// The DNS name in every node's certificate, for clients that have to check one.
pub const SERVER_NAME: &str = "weft";

pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> =
    LazyLock::new(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()));

/// Returns the server name to connect with.
#[must_use]
pub fn server_name() -> ServerName<'static> {
    ServerName::try_from(SERVER_NAME).expect("a DNS name")
}

impl Identity {
    /// Returns the settings of a server that presents the latest certificate.
    ///
    /// The handshake checks only that a client with a certificate has its key. Call [`Identity::authenticate`] after it.
    #[must_use]
    pub fn server_config(&self, alpn: &[&[u8]]) -> Arc<ServerConfig> {
        let trust = self.trust_list();
        let authorities = trust.iter().flat_map(|trust| &trust.authorities);
        let names = authorities.filter_map(|authority| certificate::subject(&authority.certificate));
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider has TLS 1.3")
            .with_client_cert_verifier(Arc::new(AnyClient(names.map(Into::into).collect())))
            .with_cert_resolver(Arc::new(self.clone()));
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }

    /// Returns the settings of a client that accepts only nodes of its cluster, and only `expected` if that is given.
    #[must_use]
    pub fn client_config(&self, alpn: &[&[u8]], expected: Option<NodeId>) -> Arc<ClientConfig> {
        self.client_config_for(alpn, Server::Member(self.clone(), expected))
    }

    /// Returns the settings of a client that accepts only the holder of `key`, which it has from the current trust list.
    #[must_use]
    pub fn client_config_for_holder(&self, alpn: &[&[u8]], key: PublicKey) -> Arc<ClientConfig> {
        self.client_config_for(alpn, Server::Holder(key))
    }

    fn client_config_for(&self, alpn: &[&[u8]], server: Server) -> Arc<ClientConfig> {
        let mut config = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("the provider has TLS 1.3")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(server))
            .with_client_cert_resolver(Arc::new(self.clone()));
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        config.resumption = Resumption::disabled();
        Arc::new(config)
    }
}

impl ResolvesServerCert for Identity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let view = self.view();
        let own = view.credentials.first().map(|own| &own.certified);
        own.or(view.bootstrap.as_ref().map(|secret| &secret.key.certified))
            .cloned()
    }
}

impl ResolvesClientCert for Identity {
    /// A member of a secure cluster names its authorities, and an agent in no cluster names none.
    fn resolve(&self, authorities: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let view = self.view();
        if let Some((_, key)) = &view.token {
            return Some(Arc::clone(&key.certified));
        }
        if let Some(secret) = view.bootstrap.as_ref().filter(|_| authorities.is_empty()) {
            return Some(Arc::clone(&secret.key.certified));
        }
        let fit = |own: &&crate::Credential| {
            let (claims, cluster) = (own.claims(), own.claims().cluster.to_string());
            let names_cluster =
                |name: &&[u8]| name.windows(cluster.len()).any(|part| part == cluster.as_bytes());
            (
                authorities.contains(&&claims.issuer[..]),
                authorities.iter().any(names_cluster),
            )
        };
        // Of equals, the first.
        let best = view.credentials.iter().rev().max_by_key(fit)?;
        if fit(&best).1 {
            self.note_presented(best);
        }
        Some(Arc::clone(&best.certified))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(rustls::PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            verify_tls13_signature(
                message,
                certificate,
                signature,
                &PROVIDER.signature_verification_algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            PROVIDER
                .signature_verification_algorithms
                .supported_schemes()
        }
    };
}

/// Leaves the judgement to the caller, who can then tell the client why it is refused.
#[derive(Debug)]
struct AnyClient(Vec<DistinguishedName>);

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.0
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    signatures!();
}

/// The server that a client expects.
#[derive(Debug)]
enum Server {
    Member(Identity, Option<NodeId>),
    Holder(PublicKey),
}

impl ServerCertVerifier for Server {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let chain: Vec<_> = [own].into_iter().chain(intermediates).cloned().collect();
        let verified = match self {
            Self::Member(identity, expected) => identity.verify_server(&chain, *expected),
            Self::Holder(key) if certificate::public_key(own).as_ref() == Some(key) => Ok(()),
            Self::Holder(_) => Err(Denial::WrongName("the server has another credential".to_owned())),
        };
        match verified {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            Err(denial) => Err(CertificateError::Other(OtherError(Arc::new(denial))).into()),
        }
    }

    signatures!();
}

impl Denial {
    /// Returns why a client has refused a server's certificate, if that is what ended its handshake.
    #[must_use]
    pub fn of_handshake(error: &std::io::Error) -> Option<&Self> {
        match error.get_ref()?.downcast_ref()? {
            rustls::Error::InvalidCertificate(CertificateError::Other(other)) => other.0.downcast_ref(),
            _ => None,
        }
    }
}
