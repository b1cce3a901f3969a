//! A headless Chromium, driven by WebDriver (W3C) through chromedriver: the handful of commands that the tests need.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use outboxd_lab::http::HttpClient;
use outboxd_lab::process::Process;
use outboxd_lab::server::unused_port;
use outboxd_lab::wait;
use serde_json::{Value, json};

/// What the browser must not do on its own, and where it may not write.
const QUIET: [&str; 9] = [
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--hide-scrollbars",
    "--window-size=1280,900",
];

/// One browser with a profile of its own. Ends with its driver.
pub(crate) struct Browser {
    address: String,
    session: String,
    _driver: Process,
}

impl Browser {
    /// Starts it; its profile and log lie in `folder`.
    pub(crate) fn start(folder: &Path) -> Self {
        let port = unused_port().expect("a port");
        let mut command = Command::new("chromedriver");
        command.arg(format!("--port={port}")).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let driver = Process::spawn(&mut command, "chromedriver").expect("chromedriver is there: .ci/run installs it");
        let mut browser = Self { address: format!("127.0.0.1:{port}"), session: String::new(), _driver: driver };
        wait::until("chromedriver up", Duration::from_secs(30), || HttpClient::connect(&browser.address))
            .expect("it listens");
        let mut arguments: Vec<String> = QUIET.map(str::to_owned).to_vec();
        arguments.push(format!("--user-data-dir={}", folder.join("profile").display()));
        if rustix::process::geteuid().is_root() {
            arguments.push("--no-sandbox".into());
        }
        let wanted = json!({"goog:chromeOptions": {"args": arguments}, "goog:loggingPrefs": {"browser": "ALL"}});
        let session = browser.call("POST", "/session", &json!({"capabilities": {"alwaysMatch": wanted}}));
        browser.session = format!("/session/{}", session["sessionId"].as_str().expect("a session"));
        browser
    }

    /// Sends a command and answers its value.
    fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        let body = if method == "GET" { String::new() } else { body.to_string() };
        let path = format!("{}{path}", self.session);
        let answer = HttpClient::connect(&self.address)
            .and_then(|mut http| http.send(method, &path, &[("Content-Type", "application/json")], body.as_bytes()))
            .expect("chromedriver answers");
        let mut document: Value = serde_json::from_str(&answer.body).expect("WebDriver speaks JSON");
        assert_eq!(answer.status, 200, "{path}: {document}");
        document["value"].take()
    }

    pub(crate) fn open(&self, url: &str) {
        self.call("POST", "/url", &json!({"url": url}));
    }

    /// Runs a script in the page; what it returns, or what its promise comes to.
    pub(crate) fn run(&self, script: &str) -> Value {
        self.call("POST", "/execute/sync", &json!({"script": script, "args": []}))
    }

    /// Colours and width that the page meets.
    pub(crate) fn look(&self, dark: bool, width: u32) {
        let scheme = if dark { "dark" } else { "light" };
        let chromium = |command: &str, parameters: Value| {
            self.call("POST", "/goog/cdp/execute", &json!({"cmd": command, "params": parameters}));
        };
        chromium(
            "Emulation.setEmulatedMedia",
            json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]}),
        );
        let size = json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": width < 500});
        chromium("Emulation.setDeviceMetricsOverride", size);
    }

    /// Lines of the console since the last look: errors of scripts, and what the policy of the page refused.
    pub(crate) fn complaints(&self) -> Vec<String> {
        let lines = self.call("POST", "/se/log", &json!({"type": "browser"}));
        lines.as_array().into_iter().flatten().filter_map(|line| Some(line["message"].as_str()?.to_owned())).collect()
    }

    /// Waits until the page says `words` somewhere that a person sees.
    #[track_caller]
    pub(crate) fn await_text(&self, words: &str) {
        let seen = || {
            let text = self.run("return document.body.innerText").as_str().unwrap_or("").to_owned();
            if text.contains(words) { Ok(()) } else { Err(text) }
        };
        wait::until(format!("the page says {words:?}"), Duration::from_secs(30), seen)
            .unwrap_or_else(|late| panic!("{late}"));
    }

    /// Clicks on the first button or link that is called so, once it is there. Nobody can click behind an open dialog.
    #[track_caller]
    pub(crate) fn click(&self, name: &str) {
        let script = format!(
            "const place = [...document.querySelectorAll('dialog[open]')].at(-1) ?? document;
             const named = [...place.querySelectorAll('button, a, input')]
               .filter((element) => !element.disabled && (element.innerText || element.ariaLabel || '').trim() === {});
             named[0]?.click(); return named.length > 0 || document.body.innerText",
            json!(name)
        );
        let clicked = || match self.run(&script) {
            Value::Bool(true) => Ok(()),
            other => Err(other.to_string()),
        };
        wait::until(format!("{name:?} to click"), Duration::from_secs(30), clicked)
            .unwrap_or_else(|late| panic!("{late}"));
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // the browser ends with its session; the driver is ended when it is dropped
        let _ = HttpClient::connect(&self.address).and_then(|mut http| http.send("DELETE", &self.session, &[], b""));
    }
}
