//! Certificates, credentials and TLS settings of a secure cluster.
