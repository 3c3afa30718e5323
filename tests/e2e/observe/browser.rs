//! Headless Chromium on a host of the test network, controlled through chromedriver (W3C
//! WebDriver).

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hamesh_lab::host::{Host, Process, find_program};
use hamesh_lab::wait::{TIMEOUT, wait_for};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::{env, fs};

pub const PROGRAMS: [&str; 2] = ["chromium", "chromedriver"];
/// WebDriver's codes for keys.
pub const ENTER: &str = "\u{e007}";
pub const ESCAPE: &str = "\u{e00c}";

/// chromedriver's default options that would spare hidden tabs the usual delays.
const NO_THROTTLING: [&str; 2] = [
    "disable-background-timer-throttling",
    "disable-backgrounding-occluded-windows",
];
const DRIVER_PORT: u16 = 9515;
/// The key of an element reference (WebDriver, section 12).
const ELEMENT_KEY: &str = "element-6066-11e4-a52e-4f735466cecf";

pub struct Browser {
    host: Host,
    /// The path of the session.
    session: String,
    _driver: Process,
}

impl Browser {
    pub fn start(host: &Host) -> Result<Self> {
        let program = find_program("chromedriver").context("chromedriver is not installed")?;
        let home = host.dir().display().to_string();
        let environment = [("HOME", home.clone()), ("TMPDIR", home)];
        let driver = host.start(
            "chromedriver",
            &program,
            &[format!("--port={DRIVER_PORT}").into()],
            &environment,
        )?;
        wait_for("chromedriver", || {
            request(host, "GET", "/status", &json!({}))
        })?;
        // Chromium's sandbox does not run as root.
        let arguments = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--window-size=1280,1100",
        ];
        let capabilities = json!({
            "goog:chromeOptions": { "args": arguments, "excludeSwitches": NO_THROTTLING },
            "goog:loggingPrefs": { "browser": "ALL", "performance": "ALL" },
        });
        let reply = request(
            host,
            "POST",
            "/session",
            &json!({ "capabilities": { "alwaysMatch": capabilities } }),
        )?;
        let session = format!(
            "/session/{}",
            reply["sessionId"]
                .as_str()
                .context("the session has no ID")?
        );
        Ok(Self {
            host: host.clone(),
            session,
            _driver: driver,
        })
    }

    pub fn open(&self, url: &str) -> Result<()> {
        self.post("/url", &json!({ "url": url })).map(drop)
    }

    /// Switches to a new tab, which hides the previous one.
    pub fn open_tab(&self, url: &str) -> Result<()> {
        let tab = self.post("/window/new", &json!({ "type": "tab" }))?;
        self.post("/window", &json!({ "handle": tab["handle"] }))?;
        self.open(url)
    }

    /// Returns the titles of the tabs whose URL starts with `prefix`. No tab becomes visible.
    pub fn tab_titles(&self, prefix: &str) -> Result<Vec<String>> {
        let reply = self.devtools("Target.getTargets", &json!({}))?;
        let targets = reply["targetInfos"].as_array().context("no targets")?;
        let has_prefix = |url: &str| url.starts_with(prefix);
        Ok(targets
            .iter()
            .filter(|target| target["url"].as_str().is_some_and(has_prefix))
            .filter_map(|target| target["title"].as_str())
            .map(str::to_owned)
            .collect())
    }

    /// Stops the scripts of the current tab, as a browser does to save energy.
    pub fn suspend_tab(&self) -> Result<()> {
        self.devtools("Page.setWebLifecycleState", &json!({ "state": "frozen" }))
            .map(drop)
    }

    /// Returns the value of a JavaScript expression.
    pub fn evaluate(&self, expression: &str) -> Result<Value> {
        self.post(
            "/execute/sync",
            &json!({ "script": format!("return {expression}"), "args": [] }),
        )
    }

    /// The number of elements that match a CSS selector.
    pub fn count(&self, selector: &str) -> Result<u64> {
        self.evaluate(&format!("document.querySelectorAll({selector:?}).length"))?
            .as_u64()
            .context("not a number")
    }

    /// Waits until one element that matches `selector` displays all of `phrases`.
    pub fn wait_text(&self, selector: &str, phrases: &[&str]) -> Result<()> {
        wait_for(&format!("{phrases:?} in `{selector}`"), || {
            let visible = format!(
                "[...document.querySelectorAll({selector:?})].filter((e) => e.checkVisibility())"
            );
            let texts: Vec<String> =
                serde_json::from_value(self.evaluate(&(visible + ".map((e) => e.innerText)"))?)?;
            let found = texts
                .iter()
                .any(|text| phrases.iter().all(|phrase| text.contains(phrase)));
            ensure!(
                found,
                "found {texts:#?} on the page:\n{}",
                self.page_text()?
            );
            Ok(())
        })
    }

    pub fn wait_absent(&self, selector: &str) -> Result<()> {
        wait_for(&format!("`{selector}` to disappear"), || {
            ensure!(
                self.count(selector)? == 0,
                "the page is:\n{}",
                self.page_text()?
            );
            Ok(())
        })
    }

    pub fn click(&self, selector: &str) -> Result<()> {
        self.post(
            &format!("/element/{}/click", self.wait_element(selector)?),
            &json!({}),
        )
        .map(drop)
    }

    /// Focuses an element and presses keys.
    pub fn press(&self, selector: &str, keys: &str) -> Result<()> {
        self.post(
            &format!("/element/{}/value", self.wait_element(selector)?),
            &json!({ "text": keys }),
        )
        .map(drop)
    }

    /// Replaces the content of a text field.
    pub fn fill(&self, selector: &str, text: &str) -> Result<()> {
        const SELECT_ALL: &str = "\u{e009}a\u{e000}";
        self.press(selector, &format!("{SELECT_ALL}{text}"))
    }

    /// Returns the console messages since the previous call.
    pub fn take_console_messages(&self) -> Result<Vec<String>> {
        self.take_log("browser")
    }

    /// Returns the URLs that were requested since the previous call.
    pub fn take_requested_urls(&self) -> Result<Vec<String>> {
        let mut urls = Vec::new();
        for entry in self.take_log("performance")? {
            let message = &serde_json::from_str::<Value>(&entry)?["message"];
            if message["method"] == "Network.requestWillBeSent" {
                urls.extend(
                    message["params"]["request"]["url"]
                        .as_str()
                        .map(str::to_owned),
                );
            }
        }
        Ok(urls)
    }

    /// Sets the size of the viewport, in CSS pixels.
    pub fn resize(&self, width: u32, height: u32) -> Result<()> {
        let metrics =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", &metrics)
            .map(drop)
    }

    /// Sends a command of the Chrome DevTools Protocol.
    fn devtools(&self, command: &str, parameters: &Value) -> Result<Value> {
        self.post(
            "/goog/cdp/execute",
            &json!({ "cmd": command, "params": parameters }),
        )
    }

    /// Saves the window in both colour schemes, if `HAMESH_TEST_SCREENSHOTS` names a directory.
    pub fn save_screenshots(&self, name: &str) -> Result<()> {
        let Some(dir) = env::var_os("HAMESH_TEST_SCREENSHOTS") else {
            return Ok(());
        };
        for scheme in ["dark", "light"] {
            let features =
                json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
            self.devtools("Emulation.setEmulatedMedia", &features)?;
            let image = self.devtools("Page.captureScreenshot", &json!({}))?;
            let image = BASE64_STANDARD.decode(
                image["data"]
                    .as_str()
                    .context("the screenshot is missing")?,
            )?;
            fs::write(Path::new(&dir).join(format!("{name}-{scheme}.png")), image)?;
        }
        Ok(())
    }

    fn page_text(&self) -> Result<String> {
        Ok(serde_json::from_value(
            self.evaluate("document.body.innerText")?,
        )?)
    }

    fn wait_element(&self, selector: &str) -> Result<String> {
        wait_for(&format!("`{selector}`"), || {
            let element = self.post(
                "/element",
                &json!({ "using": "css selector", "value": selector }),
            )?;
            Ok(element[ELEMENT_KEY]
                .as_str()
                .context("the element has no ID")?
                .to_owned())
        })
    }

    fn take_log(&self, kind: &str) -> Result<Vec<String>> {
        let entries = self.post("/se/log", &json!({ "type": kind }))?;
        let entries = entries.as_array().context("the log is not a list")?;
        Ok(entries
            .iter()
            .filter_map(|entry| entry["message"].as_str())
            .map(str::to_owned)
            .collect())
    }

    fn post(&self, path: &str, body: &Value) -> Result<Value> {
        request(&self.host, "POST", &format!("{}{path}", self.session), body)
    }
}

/// chromedriver does not close the connection after a response, so the body is read by its length.
fn request(host: &Host, method: &str, path: &str, body: &Value) -> Result<Value> {
    let mut stream = host
        .netns()
        .run(|| Ok(TcpStream::connect(("127.0.0.1", DRIVER_PORT))?))?;
    stream.set_read_timeout(Some(TIMEOUT * 2))?;
    let body = body.to_string();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all((head + &body).as_bytes())?;

    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(
            reader.read_line(&mut head)? > 0,
            "chromedriver closed the connection"
        );
    }
    let length = head.lines().find_map(|line| {
        line.to_lowercase()
            .strip_prefix("content-length:")?
            .trim()
            .parse()
            .ok()
    });
    let mut reply: Value =
        serde_json::from_reader(reader.take(length.context("the response has no length")?))?;
    ensure!(
        head.starts_with("HTTP/1.1 200"),
        "{method} {path}: {}",
        reply["value"]["message"]
    );
    Ok(reply["value"].take())
}
