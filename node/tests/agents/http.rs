//! A cluster with management listeners, and a plain HTTP client for them.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;

use serde_json::Value;
use weft_node::config::ApiConfig;
use weft_node::local_cluster::Agents;

use crate::common::{self, run};

/// A cluster whose default pool has 2+1.
pub(crate) fn cluster(folder: &Path, nodes: u32, is_secure: bool, api: ApiConfig) -> Agents {
    let mut agents = common::agents(folder, 0, 512);
    agents.set_secure(is_secure);
    agents.set_api(api);
    (0..nodes).for_each(|_| drop(agents.add()));
    agents.form(3).unwrap();
    run(&agents, "pool set default --ec 2+1");
    agents
}

#[derive(Clone)]
pub(crate) struct Http {
    pub(crate) address: SocketAddr,
    pub(crate) tls: Option<Arc<rustls::ClientConfig>>,
    /// Whole lines.
    pub(crate) headers: String,
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl Reply {
    pub(crate) fn header(&self, name: &str) -> &str {
        let found = self
            .head
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        found.unwrap_or_else(|| panic!("no {name} in {}", self.head))
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }
}

impl Http {
    /// Without a credential.
    pub(crate) fn new(agents: &Agents, index: usize) -> Self {
        let identity = agents.identity();
        Self {
            address: agents.list[index].config.api_listen.unwrap(),
            tls: identity
                .dials_tls()
                .then(|| identity.client_config(&[b"http/1.1"], None)),
            headers: String::new(),
        }
    }

    pub(crate) fn with(&self, header: &str) -> Self {
        Self {
            headers: format!("{header}\r\n"),
            ..self.clone()
        }
    }

    pub(crate) fn with_token(&self, token: &Value) -> Self {
        self.with(&format!("Authorization: Bearer {}", token.as_str().unwrap()))
    }

    /// `line` is a method and a path. The body may be shorter than `length`.
    pub(crate) fn send(&self, line: &str, kind: &str, length: usize, body: &[u8]) -> Reply {
        let head = format!(
            "{line} HTTP/1.1\r\nHost: weft\r\nConnection: close\r\n{}Content-Type: {kind}\r\nContent-Length: {length}\r\n\r\n",
            self.headers
        );
        let socket = TcpStream::connect(self.address).unwrap();
        socket.set_read_timeout(Some(common::IO_TIMEOUT)).unwrap();
        let finish = socket.try_clone().unwrap();
        let exchange = |stream: &mut dyn ReadWrite| {
            // A refusal may come before the body has been sent.
            let _ = stream.write_all(&[head.as_bytes(), body].concat());
            if body.len() < length {
                finish.shutdown(std::net::Shutdown::Write).unwrap();
            }
            let mut all = Vec::new();
            let _ = stream.read_to_end(&mut all);
            all
        };
        let all = match &self.tls {
            Some(config) => {
                let connection =
                    rustls::ClientConnection::new(Arc::clone(config), weft_security::server_name()).unwrap();
                exchange(&mut rustls::StreamOwned::new(connection, socket))
            }
            None => exchange(&mut &socket),
        };
        let end = memchr::memmem::find(&all, b"\r\n\r\n").unwrap_or_else(|| panic!("{line}: no reply"));
        let head = String::from_utf8(all[..end].to_vec()).unwrap();
        Reply {
            status: head[9..12].parse().unwrap(),
            head,
            body: all[end + 4..].to_vec(),
        }
    }

    /// A path without a leading slash is one of the REST API.
    pub(crate) fn call(&self, line: &str, body: &Value) -> Reply {
        let line = if line.contains(" /") {
            line.to_owned()
        } else {
            line.replacen(' ', " /api/v1/", 1)
        };
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        self.send(&line, "application/json", body.len(), body.as_bytes())
    }

    #[track_caller]
    pub(crate) fn expect(&self, status: u16, line: &str, body: Value) -> Value {
        let reply = self.call(line, &body);
        assert_eq!(
            reply.status,
            status,
            "{line}: {}",
            String::from_utf8_lossy(&reply.body)
        );
        reply.json()
    }

    #[track_caller]
    pub(crate) fn get(&self, path: &str) -> Value {
        self.expect(200, &format!("GET {path}"), Value::Null)
    }
}

trait ReadWrite: Read + Write {}

impl<T: Read + Write> ReadWrite for T {}
