//! A minimal W3C WebDriver client that drives headless Chromium through chromedriver.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use outboxd_lab::http::HttpClient;
use outboxd_lab::process::Process;
use outboxd_lab::server::unused_port;
use outboxd_lab::wait;
use serde_json::{Value, json};

/// Flags that run Chromium headless and disable its background network traffic.
const CHROMIUM_FLAGS: [&str; 9] = [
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

/// A browser session with its own profile. The browser and its driver exit on drop.
pub(crate) struct Browser {
    address: String,
    session: String,
    _driver: Process,
}

impl Browser {
    /// Starts a browser that keeps its profile in `dir`.
    pub(crate) fn start(dir: &Path) -> Self {
        let port = unused_port().expect("a port");
        let mut command = Command::new("chromedriver");
        command.arg(format!("--port={port}")).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let driver = Process::spawn(&mut command, "chromedriver").expect("chromedriver is installed; see .ci/run");
        let mut browser = Self { address: format!("127.0.0.1:{port}"), session: String::new(), _driver: driver };
        wait::until("chromedriver is listening", Duration::from_secs(30), || HttpClient::connect(&browser.address))
            .expect("chromedriver started");
        let mut arguments: Vec<String> = CHROMIUM_FLAGS.map(str::to_owned).to_vec();
        arguments.push(format!("--user-data-dir={}", dir.join("profile").display()));
        if rustix::process::geteuid().is_root() {
            arguments.push("--no-sandbox".into());
        }
        let capabilities = json!({"goog:chromeOptions": {"args": arguments}, "goog:loggingPrefs": {"browser": "ALL"}});
        let session = browser.call("POST", "/session", &json!({"capabilities": {"alwaysMatch": capabilities}}));
        browser.session = format!("/session/{}", session["sessionId"].as_str().expect("a session"));
        browser
    }

    /// Sends a WebDriver command and returns its value.
    fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        let body = if method == "GET" { String::new() } else { body.to_string() };
        let path = format!("{}{path}", self.session);
        let response = HttpClient::connect(&self.address)
            .and_then(|mut http| http.send(method, &path, &[("Content-Type", "application/json")], body.as_bytes()))
            .expect("a response from chromedriver");
        let mut document: Value = serde_json::from_str(&response.body).expect("a JSON response");
        assert_eq!(response.status, 200, "{path}: {document}");
        document["value"].take()
    }

    pub(crate) fn open(&self, url: &str) {
        self.call("POST", "/url", &json!({"url": url}));
    }

    /// Runs a script in the page and returns its result, awaiting it if it is a promise.
    pub(crate) fn run(&self, script: &str) -> Value {
        self.call("POST", "/execute/sync", &json!({"script": script, "args": []}))
    }

    /// Sends a command of the DevTools protocol.
    pub(crate) fn devtools(&self, command: &str, parameters: Value) {
        self.call("POST", "/goog/cdp/execute", &json!({"cmd": command, "params": parameters}));
    }

    /// Sets the preferred color scheme and the viewport width.
    pub(crate) fn emulate(&self, dark: bool, width: u32) {
        let scheme = if dark { "dark" } else { "light" };
        self.devtools(
            "Emulation.setEmulatedMedia",
            json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]}),
        );
        let size = json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": width < 500});
        self.devtools("Emulation.setDeviceMetricsOverride", size);
    }

    /// Returns the console messages since the last call, such as script errors and Content Security Policy violations.
    pub(crate) fn console_messages(&self) -> Vec<String> {
        let lines = self.call("POST", "/se/log", &json!({"type": "browser"}));
        lines.as_array().into_iter().flatten().filter_map(|line| Some(line["message"].as_str()?.to_owned())).collect()
    }

    /// Waits until the page's visible text contains `expected`.
    #[track_caller]
    pub(crate) fn await_text(&self, expected: &str) {
        let check = || {
            let text = self.run("return document.body.innerText").as_str().unwrap_or("").to_owned();
            if text.contains(expected) { Ok(()) } else { Err(text) }
        };
        wait::until(format!("the page shows {expected:?}"), Duration::from_secs(30), check)
            .unwrap_or_else(|timeout| panic!("{timeout}"));
    }

    /// Waits for an enabled button, link or input with this label, and clicks the first one. If a dialog is open, only
    /// the dialog is searched.
    #[track_caller]
    pub(crate) fn click(&self, name: &str) {
        let script = format!(
            "const root = [...document.querySelectorAll('dialog[open]')].at(-1) ?? document;
             const matches = [...root.querySelectorAll('button, a, input')]
               .filter((element) => !element.disabled && (element.innerText || element.ariaLabel || '').trim() === {});
             matches[0]?.click(); return matches.length > 0 || document.body.innerText",
            json!(name)
        );
        let clicked = || match self.run(&script) {
            Value::Bool(true) => Ok(()),
            other => Err(other.to_string()),
        };
        wait::until(format!("{name:?} is clickable"), Duration::from_secs(30), clicked)
            .unwrap_or_else(|timeout| panic!("{timeout}"));
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Deleting the session closes the browser. The driver is killed when its field is dropped.
        let _ = HttpClient::connect(&self.address).and_then(|mut http| http.send("DELETE", &self.session, &[], b""));
    }
}
