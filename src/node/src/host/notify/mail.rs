//! Delivers mail notifications by SMTP, optionally with STARTTLS and authentication.

use crate::host::privsep::{self, Mail, Request};
use hamesh_config::read_mail_password;
use hamesh_config::{MailConfig, MailLogin};
use lettre::message::header::{ContentType, HeaderName, HeaderValue};
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Certificate, Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{Address, AsyncSmtpTransport, AsyncTransport, Message, Tokio1Executor};
use std::io;
use std::path::PathBuf;
use tokio::time::timeout;

#[derive(Debug, thiserror::Error)]
enum MailError {
    #[error("the server is not of the form HOST:PORT")]
    Server,
    #[error("invalid address {address}: {cause}")]
    Address {
        address: String,
        cause: lettre::address::AddressError,
    },
    #[error("cannot read password file {path}: {cause}")]
    PasswordFile { path: PathBuf, cause: io::Error },
    #[error(transparent)]
    Message(#[from] lettre::error::Error),
    #[error(transparent)]
    Smtp(#[from] lettre::transport::smtp::Error),
    #[error("timed out")]
    Timeout,
}

/// Fetches mail from the supervisor and sends it, one message at a time. A failure is logged and
/// not retried.
pub(super) async fn deliver_all(node: String) {
    while let Ok((config, mail)) = privsep::call(Request::NextMail).await {
        let result = timeout(config.timeout, send(&config, &node, &mail, None)).await;
        if let Err(error) = result.unwrap_or(Err(MailError::Timeout)) {
            tracing::warn!(
                server = config.server,
                subject = mail.subject,
                %error,
                "cannot send mail"
            );
        }
    }
}

/// Sends one message. STARTTLS trusts the system's root certificates and `extra_root`.
async fn send(
    config: &MailConfig,
    node: &str,
    mail: &Mail,
    extra_root: Option<Certificate>,
) -> Result<(), MailError> {
    let transport = build_transport(config, node, extra_root)?;
    transport.send(build_message(config, node, mail)?).await?;
    Ok(())
}

/// Configures an SMTP client for `config.server`, without connecting yet.
fn build_transport(
    config: &MailConfig,
    node: &str,
    extra_root: Option<Certificate>,
) -> Result<AsyncSmtpTransport<Tokio1Executor>, MailError> {
    let (host, port) = config.server.rsplit_once(':').ok_or(MailError::Server)?;
    let host = host.trim_matches(['[', ']']);
    let port = port.parse().map_err(|_| MailError::Server)?;

    let hello_name = config.helo.as_deref().unwrap_or(node);
    let mut builder = AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(host)
        .port(port)
        .hello_name(ClientId::Domain(hello_name.to_owned()));

    if config.starttls {
        let mut tls = TlsParameters::builder(host.to_owned());
        if let Some(root) = extra_root {
            tls = tls.add_root_certificate(root);
        }
        builder = builder.tls(Tls::Required(tls.build()?));
    }
    if let Some(login) = &config.login {
        builder = builder.credentials(read_credentials(login)?);
    }

    Ok(builder.build())
}

fn read_credentials(login: &MailLogin) -> Result<Credentials, MailError> {
    let read = || read_mail_password(privsep::open_file(&login.password_file)?);
    let password = read().map_err(|cause| MailError::PasswordFile {
        path: login.password_file.clone(),
        cause,
    })?;

    Ok(Credentials::new(login.username.clone(), password))
}

fn build_message(config: &MailConfig, node: &str, mail: &Mail) -> Result<Message, MailError> {
    let sender = parse_address(config.from.as_deref().unwrap_or("root"), node)?;
    let mailer = HeaderValue::new(
        HeaderName::new_from_ascii_str("X-Mailer"),
        "hamesh".to_owned(),
    );

    let mut builder = Message::builder()
        .from(sender.into())
        .subject(mail.subject.replace(char::is_control, " "))
        .raw_header(mailer);
    for recipient in &config.to {
        builder = builder.to(parse_address(recipient, "localhost")?.into());
    }

    let builder = builder.header(ContentType::TEXT_PLAIN);
    Ok(builder.body(mail.body.clone())?)
}

/// Parses a mail address, and adds `default_domain` if it has none. keepalived configurations often
/// give only a user name, but SMTP requires a domain.
fn parse_address(text: &str, default_domain: &str) -> Result<Address, MailError> {
    let (user, domain) = text.rsplit_once('@').unwrap_or((text, default_domain));
    Address::new(user, domain).map_err(|cause| MailError::Address {
        address: text.to_owned(),
        cause,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls_pki_types::PrivateKeyDer;
    use std::sync::Arc;
    use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    fn config(recipients: &[&str]) -> MailConfig {
        MailConfig::new(recipients.iter().map(ToString::to_string).collect())
    }

    /// Acts as an SMTP server until STARTTLS or the end of the connection, and returns the received
    /// lines.
    async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, offer_tls: bool) -> Vec<String> {
        let mut lines = BufReader::new(stream).lines();
        let (mut received, mut in_data) = (Vec::new(), false);
        while let Ok(Some(line)) = lines.next_line().await {
            let reply = match line.as_str() {
                "." => "250 queued\r\n",
                _ if in_data => "",
                "EHLO lb1" if offer_tls => "250-relay\r\n250 STARTTLS\r\n",
                "EHLO lb1" => "250-relay\r\n250 AUTH PLAIN\r\n",
                "STARTTLS" => "220 ready\r\n",
                "RCPT TO:<unknown@x.org>" => "550 no such user\r\n",
                "DATA" => "354 continue\r\n",
                "QUIT" => "221 bye\r\n",
                _ => "250 OK\r\n",
            };
            lines.get_mut().write_all(reply.as_bytes()).await.unwrap();
            in_data = (in_data || line == "DATA") && line != ".";
            received.push(line.clone());
            if line == "STARTTLS" {
                break;
            }
        }
        received
    }

    /// Sends a message to a local server. With `offer_tls`, only the lines received inside TLS are
    /// returned.
    async fn send_to_server(
        mut config: MailConfig,
        offer_tls: bool,
    ) -> (Result<(), MailError>, Vec<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        config.server = listener.local_addr().unwrap().to_string();
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let root = Certificate::from_der(identity.cert.der().to_vec()).unwrap();
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"220 relay\r\n").await.unwrap();
            let plaintext = serve(&mut stream, offer_tls).await;
            if !offer_tls {
                return plaintext;
            }
            assert_eq!(plaintext, ["EHLO lb1", "STARTTLS"]);
            let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
            let tls = rustls::ServerConfig::builder_with_provider(hamesh_config::crypto_provider())
                .with_safe_default_protocol_versions()
                .unwrap()
                .with_no_client_auth();
            let tls = Arc::new(
                tls.with_single_cert(vec![identity.cert.der().clone()], key)
                    .unwrap(),
            );
            serve(
                tokio_rustls::TlsAcceptor::from(tls)
                    .accept(stream)
                    .await
                    .unwrap(),
                false,
            )
            .await
        };
        let mail = Mail {
            subject: "[lb1] s\r\nBcc: x".to_owned(),
            body: "one\n.\ntwo".to_owned(),
        };
        let exchange = async { tokio::join!(send(&config, "lb1", &mail, Some(root)), server) };
        timeout(hamesh_testing::TIMEOUT, exchange).await.unwrap()
    }

    #[tokio::test]
    async fn content_cannot_add_headers_or_end_the_message() {
        let config = MailConfig {
            helo: Some("here".to_owned()),
            ..config(&["a@x.org", "noc"])
        };
        let (result, mut received) = send_to_server(config, false).await;
        result.unwrap();
        assert_eq!(
            received
                .extract_if(.., |line| line.starts_with("Date: "))
                .count(),
            1
        );
        let expected = [
            "EHLO here",
            "MAIL FROM:<root@lb1>",
            "RCPT TO:<a@x.org>",
            "RCPT TO:<noc@localhost>",
            "DATA",
            "From: root@lb1",
            "Subject: [lb1] s  Bcc: x",
            "X-Mailer: hamesh",
            "To: a@x.org, noc@localhost",
            "Content-Type: text/plain; charset=utf-8",
            "Content-Transfer-Encoding: 7bit",
            "MIME-Version: 1.0",
            "",
            "one",
            "..",
            "two",
            ".",
            "QUIT",
        ];
        assert_eq!(received, expected);
    }

    #[tokio::test]
    async fn rejected_recipient_fails_delivery() {
        let (result, received) = send_to_server(config(&["a@x.org", "unknown@x.org"]), false).await;
        assert_eq!(
            result.unwrap_err().to_string(),
            "permanent error (550): no such user"
        );
        assert_eq!(received[3..], ["RCPT TO:<unknown@x.org>", "QUIT"]);
    }

    #[tokio::test]
    async fn password_is_sent_only_after_starttls() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "secret\n").unwrap();
        let login = Some(MailLogin {
            username: "user".to_owned(),
            password_file: file.path().to_owned(),
        });
        let config = MailConfig {
            starttls: true,
            login,
            ..config(&["a@x.org"])
        };

        let (result, received) = send_to_server(config.clone(), true).await;
        result.unwrap();
        assert_eq!(
            received[..3],
            [
                "EHLO lb1",
                "AUTH PLAIN AHVzZXIAc2VjcmV0",
                "MAIL FROM:<root@lb1>"
            ]
        );

        let (result, received) = send_to_server(config, false).await;
        assert!(result.is_err());
        assert_eq!(received, ["EHLO lb1"]);
    }
}
