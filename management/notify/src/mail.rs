//! Mail over SMTP.

use lettre::address::Envelope;
use lettre::message::Mailbox;
use lettre::message::header::ContentType;
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::response::Category;
use lettre::{SmtpTransport, Transport as _};
use url::Url;
use weft_message::{Message, message};
use weft_state::notifications::Mail;

use crate::{Failure, Letter, TIMEOUT};

/// How a connection is protected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Protection {
    Tls,
    StartTls,
    None,
}

struct Server {
    host: String,
    port: u16,
    protection: Protection,
}

impl Server {
    fn parse(text: &str) -> Result<Self, Message> {
        let invalid = || {
            message!(
                "the mail server is invalid: use smtp://HOST (STARTTLS, port 587), smtps://HOST (TLS, port 465) or \
                 smtp+plain://HOST (port 25), each with an optional :PORT and without a user or a password"
            )
        };
        let url = Url::parse(text).map_err(|_| invalid())?;
        let (protection, port) = match url.scheme() {
            "smtp" => (Protection::StartTls, 587),
            "smtps" => (Protection::Tls, 465),
            "smtp+plain" => (Protection::None, 25),
            _ => return Err(invalid()),
        };
        let has_more = url.authority().contains('@') || url.path().len() > 1 || url.query().is_some();
        let host = url.host_str().filter(|_| !has_more).ok_or_else(invalid)?;
        Ok(Self {
            host: host.trim_matches(['[', ']']).to_owned(),
            port: url.port().unwrap_or(port),
            protection,
        })
    }
}

fn mailbox(address: &str) -> Result<Mailbox, Message> {
    let invalid = |_| {
        message!(
            "`{}` is not a mail address such as ops@example.org",
            address.escape_debug()
        )
    };
    address.parse().map_err(invalid)
}

pub(crate) fn check(mail: &Mail) -> Result<String, Message> {
    if Server::parse(&mail.server)?.protection == Protection::None && mail.login.is_some() {
        return Err("smtp+plain would send the password unencrypted; use smtp://HOST or smtps://HOST".into());
    }
    for address in mail.to.iter().chain([&mail.from]) {
        mailbox(address)?;
    }
    Ok(format!("{} through {}", mail.to.join(", "), mail.server))
}

/// Blocks until the server has taken the mail. Each recipient has an envelope, so that a rejected address stops no other.
pub(crate) fn send(mail: &Mail, letter: &Letter) -> Result<(), Failure> {
    let server = Server::parse(&mail.server)?;
    let mut message = lettre::Message::builder().from(mailbox(&mail.from)?);
    for address in &mail.to {
        message = message.to(mailbox(address)?);
    }
    // Gmail refuses a mail without an ID.
    let message = message.message_id(None).subject(letter.title());
    let message = message.header(ContentType::TEXT_PLAIN).body(letter.text());
    let message = message.map_err(|error| error.to_string())?;
    let transport = match server.protection {
        Protection::Tls => SmtpTransport::relay(&server.host),
        Protection::StartTls => SmtpTransport::starttls_relay(&server.host),
        Protection::None => Ok(SmtpTransport::builder_dangerous(&server.host)),
    };
    let transport = transport.map_err(|error| error.to_string())?;
    let mut transport = transport.port(server.port).timeout(Some(TIMEOUT));
    if let Some((user, password)) = &mail.login {
        transport = transport.credentials(Credentials::new(user.clone(), password.expose().to_owned()));
    }
    let transport = transport.build();
    let sender = message.envelope().from();
    let recipients = message.envelope().to();
    let mut rejections = Vec::new();
    for recipient in recipients {
        let envelope = Envelope::new(sender.cloned(), vec![recipient.clone()]);
        let envelope = envelope.map_err(|error| error.to_string())?;
        let Err(error) = transport.send_raw(&envelope, &message.formatted()) else {
            continue;
        };
        // A failed connection or login concerns all recipients.
        if error
            .status()
            .is_none_or(|code| code.category != Category::MailSystem)
        {
            return Err(error.to_string().into());
        }
        rejections.push(format!("{recipient}: {error}"));
    }
    if rejections.is_empty() {
        return Ok(());
    }
    Err(Failure {
        reason: rejections.join("; "),
        is_partial: rejections.len() < recipients.len(),
    })
}
