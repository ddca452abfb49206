use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::thread::JoinHandle;

use serde_json::Value;
use weft_message::assert_says;
use weft_state::notifications::{Mail, Severity};
use weft_state::secrets::Secret;

use super::*;

fn letter(lines: &[&str]) -> Letter {
    let notice = Notice {
        number: 7,
        time: 1_800_000_000,
        code: "pool_full".to_owned(),
        severity: Severity::Error,
        is_end: false,
        subjects: vec!["default\r\nBcc: x@example.org".to_owned()],
        lines: lines.iter().copied().map(str::to_owned).collect(),
    };
    Letter::new("prod", notice)
}

/// Returns a webhook that replies with `status`, and the thread that returns the request's head and body.
fn webhook(status: &'static str) -> (Channel, JoinHandle<(Vec<String>, Value)>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hooks/secret", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let mut client = BufReader::new(listener.accept().unwrap().0);
        let lines = client.by_ref().lines().map(Result::unwrap);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.unwrap().parse().unwrap()];
        client.read_exact(&mut body).unwrap();
        let reply =
            format!("HTTP/1.1 {status}\r\nLocation: /hooks/secret\r\nContent-Length: 6\r\n\r\nsecret");
        client.get_mut().write_all(reply.as_bytes()).unwrap();
        (head, serde_json::from_slice(&body).unwrap())
    });
    (Channel::Webhook(Secret::new(url)), server)
}

#[tokio::test]
async fn a_webhook_gets_what_slack_mattermost_and_ntfy_document() {
    let (channel, server) = webhook("200 OK");
    let long = "é".repeat(5000);
    let letter = letter(&["``` <!channel> @all", &long, "to do: run `weft health`"]);
    Courier::default().deliver(&channel, &letter).await.unwrap();
    let (head, body) = server.join().unwrap();
    for line in [
        "POST /hooks/secret HTTP/1.1",
        "content-type: application/json",
        "x-template: yes",
        "x-title: {{.title}}",
        "x-message: {{.message}}",
        "x-priority: 4",
    ] {
        assert!(head.iter().any(|found| found == line), "{line}");
    }
    let text = body["text"].as_str().unwrap();
    let inner = text.strip_prefix("```\n").unwrap().strip_suffix("\n```").unwrap();
    assert!(!inner.contains(['`', '<', '>']) && text.chars().count() < 4000);
    let message = body["message"].as_str().unwrap();
    assert!(message.len() < 4096 && message.ends_with("to do: run `weft health`\n2027-01-15T08:00:00Z"));
    assert_eq!([&body["code"], &body["severity"]], ["pool_full", "error"]);
}

#[tokio::test]
async fn a_redirection_and_a_refusal_fail_without_a_secret() {
    for status in ["302 Found", "403 Forbidden"] {
        let (channel, server) = webhook(status);
        let error = Courier::default()
            .deliver(&channel, &letter(&[]))
            .await
            .unwrap_err()
            .reason;
        assert!(error.ends_with(status) && !error.contains("secret"), "{error}");
        server.join().unwrap();
        assert!(!check(&channel).unwrap().contains("secret"));
    }
}

fn mail(server: String, has_login: bool) -> Channel {
    Channel::Mail(Mail {
        server,
        login: has_login.then(|| ("weft".to_owned(), Secret::new("secret".to_owned()))),
        from: "weft@example.org".to_owned(),
        to: vec!["ops@example.org".to_owned()],
    })
}

/// Returns the address of a mail server without TLS, and the thread that returns the client's lines of so many `connections`.
fn mail_server(connections: usize) -> (std::net::SocketAddr, JoinHandle<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let serve = move |_| {
        let mut client = listener.accept().unwrap().0;
        client.write_all(b"220 ready\r\n").unwrap();
        let mut lines = Vec::new();
        let mut is_in_data = false;
        for line in BufReader::new(client.try_clone().unwrap())
            .lines()
            .map_while(Result::ok)
        {
            is_in_data &= line != ".";
            let reply = match &*line {
                _ if is_in_data => "",
                "RCPT TO:<gone@example.org>" => "550 no such user\r\n",
                "DATA" => "354 go on\r\n",
                _ if line.starts_with("EHLO") => "250-hello\r\n250 AUTH PLAIN\r\n",
                _ => "250 ok\r\n",
            };
            is_in_data |= line == "DATA";
            _ = client.write_all(reply.as_bytes());
            lines.push(line);
        }
        lines
    };
    let server = std::thread::spawn(move || (0..connections).flat_map(serve).collect());
    (address, server)
}

#[tokio::test]
async fn a_mail_has_its_headers_and_no_others() {
    let (address, server) = mail_server(1);
    let channel = mail(format!("smtp+plain://{address}"), false);
    Courier::default()
        .deliver(&channel, &letter(&["full"]))
        .await
        .unwrap();
    let lines = server.join().unwrap();
    let count = |start: &str| lines.iter().filter(|line| line.starts_with(start)).count();
    for start in [
        "RCPT TO:<ops@",
        "Subject: Weft prod: error: pool_full",
        "Message-ID:",
        "Date:",
        "full",
    ] {
        assert_eq!(count(start), 1, "{start} in {lines:?}");
    }
    assert_eq!(count("Bcc"), 0);
}

#[tokio::test]
async fn a_rejected_address_is_named_and_stops_no_other() {
    for (to, mails) in [(&["gone", "ops"][..], 1), (&["gone"], 0)] {
        let (address, server) = mail_server(to.len());
        let channel = Channel::Mail(Mail {
            server: format!("smtp+plain://{address}"),
            login: None,
            from: "weft@example.org".to_owned(),
            to: to.iter().map(|name| format!("{name}@example.org")).collect(),
        });
        let sent = Courier::default().deliver(&channel, &letter(&[])).await;
        let failure = sent.unwrap_err();
        assert!(failure.reason.starts_with("gone@example.org: "), "{failure:?}");
        assert_eq!(failure.is_partial, mails > 0);
        let lines = server.join().unwrap();
        assert_eq!(lines.iter().filter(|line| *line == "DATA").count(), mails);
    }
}

#[tokio::test]
async fn a_password_is_never_sent_without_tls() {
    let (address, server) = mail_server(1);
    assert_says!(
        check(&mail(format!("smtp+plain://{address}"), true)).unwrap_err(),
        "unencrypted"
    );
    let channel = mail(format!("smtp://{address}"), true);
    let error = Courier::default()
        .deliver(&channel, &letter(&[]))
        .await
        .unwrap_err();
    assert_says!(error.reason, "STARTTLS");
    assert!(
        server
            .join()
            .unwrap()
            .iter()
            .all(|line| !line.starts_with("AUTH"))
    );
    let in_url = check(&mail("smtp://weft:secret@example.org".to_owned(), false));
    assert!(!in_url.unwrap_err().contains("secret"));
}
