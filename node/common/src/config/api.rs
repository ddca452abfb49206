//! The table `[api]`: the certificate and the backup repositories of the management listener.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use weft_backup::Location;

/// Settings of `api_listen`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ApiConfig {
    /// A PEM file with the server's certificate and its intermediates. By default the node's certificate is used.
    pub certificate_file: Option<PathBuf>,
    /// A PEM file with its private key.
    pub key_file: Option<PathBuf>,
    /// Accept plain HTTP even where there is a certificate: for a proxy on this server that ends TLS.
    pub allow_plain_http: bool,
    /// Where backups can be stored by schedules and through the API.
    #[serde(rename = "repository")]
    pub repositories: Vec<RepositoryConfig>,
}

/// One backup repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RepositoryConfig {
    /// What schedules and requests call it.
    pub name: String,
    /// A directory, or `s3://BUCKET/PREFIX` with the `AWS_…` variables in the agent's environment.
    pub location: String,
    /// A file with its keys, if it is encrypted.
    pub key_file: Option<PathBuf>,
    /// Create a repository in S3 although it has no `key_file`.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub no_encrypt: bool,
    /// The agents cannot delete in the repository, so schedules do not prune it.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub append_only: bool,
}

impl RepositoryConfig {
    pub(super) const KEYS: &[&str] = &["name", "location", "key_file", "no_encrypt", "append_only"];
}

impl ApiConfig {
    pub(super) const KEYS: &[&str] = &["certificate_file", "key_file", "allow_plain_http", "repository"];

    pub(super) fn check(&self) -> anyhow::Result<()> {
        ensure!(
            self.certificate_file.is_some() == self.key_file.is_some(),
            "api.certificate_file and api.key_file belong together; set both or neither"
        );
        for (index, repository) in self.repositories.iter().enumerate() {
            let RepositoryConfig { name, location, .. } = repository;
            ensure!(
                !(repository.no_encrypt && repository.key_file.is_some()),
                "[[api.repository]] {name} has both key_file and no_encrypt; remove one"
            );
            super::check_name("api.repository.name", name)?;
            location.parse::<Location>().context("api.repository.location")?;
            let is_new = self.repositories[..index]
                .iter()
                .all(|earlier| earlier.name != *name);
            ensure!(
                is_new,
                "there are two of [[api.repository]] with the name {name}; rename one"
            );
        }
        Ok(())
    }

    /// Reads the configured certificate, if there is one.
    pub fn load_certificate(&self) -> anyhow::Result<Option<Arc<ServerConfig>>> {
        let Some((certificate, key)) = self.certificate_file.as_ref().zip(self.key_file.as_ref()) else {
            return Ok(None);
        };
        let read_chain = || {
            let chain: Vec<_> = CertificateDer::pem_slice_iter(&weft_security::files::read(certificate)?)
                .collect::<Result<_, _>>()?;
            ensure!(!chain.is_empty(), "it has no certificate in PEM");
            Ok(chain)
        };
        let chain = read_chain().with_context(|| format!("api.certificate_file = {certificate:?}"))?;
        // The parser's error could quote the file.
        let read_key = || {
            PrivateKeyDer::from_pem_slice(&weft_security::files::read(key)?)
                .ok()
                .context("it has no unencrypted private key in PEM")
        };
        let der = read_key().with_context(|| format!("api.key_file = {key:?}"))?;
        let builder =
            ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
        let config = builder
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, der);
        let mut config =
            config.with_context(|| format!("api.key_file = {key:?} does not fit api.certificate_file"))?;
        config.alpn_protocols = vec![crate::listener::http::ALPN.to_vec()];
        Ok(Some(Arc::new(config)))
    }
}
