//! A mail server that takes everything and keeps the subjects.

use anyhow::{Context, Result};
use hamesh_lab::host::Host;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

/// Where it listens, on its host.
pub const ADDRESS: (&str, u16) = ("127.0.0.1", 2525);

/// What was delivered on one host.
pub struct Postbox(Arc<Mutex<Vec<String>>>);

impl Postbox {
    pub fn open(host: &Host) -> Result<Self> {
        let listener = host.netns().run(|| TcpListener::bind(ADDRESS).context("a mail server"))?;
        let subjects = Arc::default();
        let taken = Arc::clone(&subjects);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if let Err(error) = take(&stream, &taken) {
                    println!("a mail was not delivered: {error}");
                }
            }
        });
        Ok(Self(subjects))
    }

    /// In the order in which they came.
    pub fn subjects(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

fn take(stream: &TcpStream, subjects: &Mutex<Vec<String>>) -> io::Result<()> {
    let say = |line: &str| say(stream, line);
    say("220 postbox")?;
    let mut in_letter = false;
    for line in BufReader::new(stream).lines() {
        let line = line?;
        match line.as_str() {
            "." if in_letter => {
                in_letter = false;
                say("250 taken")?;
            }
            text if in_letter => {
                if let Some(subject) = text.strip_prefix("Subject: ") {
                    subjects.lock().unwrap_or_else(PoisonError::into_inner).push(subject.to_owned());
                }
            }
            "DATA" => {
                in_letter = true;
                say("354 go on")?;
            }
            "QUIT" => return say("221 bye"),
            _ => say("250 well")?,
        }
    }
    Ok(())
}

fn say(mut stream: &TcpStream, line: &str) -> io::Result<()> {
    stream.write_all(format!("{line}\r\n").as_bytes())
}
