//! An SMTP server that accepts every message and records its subject.

use anyhow::{Context, Result};
use hamesh_lab::host::Host;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

pub const ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 2525);

/// Listens on [`ADDRESS`] of one host until the test ends.
pub struct SmtpServer(Arc<Mutex<Vec<String>>>);

impl SmtpServer {
    pub fn start(host: &Host) -> Result<Self> {
        let listener = host
            .netns()
            .run(|| TcpListener::bind(ADDRESS).context("binding the SMTP port"))?;
        let subjects = Arc::default();
        let received = Arc::clone(&subjects);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if let Err(error) = serve_session(&stream, &received) {
                    println!("SMTP session failed: {error}");
                }
            }
        });
        Ok(Self(subjects))
    }

    /// In order of arrival.
    pub fn subjects(&self) -> Vec<String> {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

fn serve_session(stream: &TcpStream, subjects: &Mutex<Vec<String>>) -> io::Result<()> {
    let reply = |line: &str| send_line(stream, line);
    reply("220 localhost")?;
    let mut in_message = false;
    for line in BufReader::new(stream).lines() {
        let line = line?;
        match line.as_str() {
            "." if in_message => {
                in_message = false;
                reply("250 OK")?;
            }
            text if in_message => {
                if let Some(subject) = text.strip_prefix("Subject: ") {
                    subjects
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push(subject.to_owned());
                }
            }
            "DATA" => {
                in_message = true;
                reply("354 Start mail input")?;
            }
            "QUIT" => return reply("221 bye"),
            _ => reply("250 OK")?,
        }
    }
    Ok(())
}

fn send_line(mut stream: &TcpStream, line: &str) -> io::Result<()> {
    stream.write_all(format!("{line}\r\n").as_bytes())
}
