//! Drives a tab of Chromium through its DevTools protocol, for tests that type into a page.

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, ChildStdout, Command, Stdio},
};

use eagle_tests::{oracles, wait::wait_for};
use serde_json::{Value, json};
use tempfile::TempDir;

/// A browser with one page.
pub(super) struct BrowserTab {
    browser: Child,
    messages: BufReader<ChildStdout>,
    /// The session of the page. Without one, a request goes to the browser.
    session: Option<Value>,
    last_id: u64,
    _profile: TempDir,
}

impl BrowserTab {
    pub(super) fn open(url: &str) -> Self {
        let profile = tempfile::tempdir().expect("a directory");
        // The browser reads requests from descriptor 3, and writes to descriptor 4.
        let mut browser = Command::new("sh")
            .args(["-c", "exec \"$0\" \"$@\" 3<&0 4>&1 </dev/null >/dev/null 2>&1"])
            .arg(oracles::installed_path("EAGLE_CHROMIUM"))
            .args(["--headless", "--no-sandbox", "--disable-gpu", "--no-first-run"])
            .args(["--disable-background-networking", "--disable-sync", "--remote-debugging-pipe"])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the browser runs");
        let messages = BufReader::new(browser.stdout.take().expect("a pipe"));
        let mut tab = Self { browser, messages, session: None, last_id: 0, _profile: profile };
        let target = tab.call("Target.createTarget", &json!({ "url": url }));
        let attach = json!({ "targetId": target["targetId"], "flatten": true });
        tab.session = Some(tab.call("Target.attachToTarget", &attach)["sessionId"].take());
        tab
    }

    /// Sends a request, and returns its result. That is null if it has failed.
    fn call(&mut self, method: &str, params: &Value) -> Value {
        self.last_id += 1;
        let mut request = json!({ "id": self.last_id, "method": method, "params": params });
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        let requests = self.browser.stdin.as_mut().expect("a pipe");
        requests.write_all(format!("{request}\0").as_bytes()).expect("the browser reads");
        loop {
            let mut message = Vec::new();
            self.messages.read_until(0, &mut message).expect("a message");
            assert_eq!(message.pop(), Some(0), "the browser has ended");
            let mut message: Value = serde_json::from_slice(&message).expect("JSON");
            if message["id"] == self.last_id {
                return message["result"].take();
            }
        }
    }

    pub(super) fn evaluate(&mut self, expression: &str) -> Value {
        self.call("Runtime.evaluate", &json!({ "expression": expression }))["result"]["value"]
            .take()
    }

    /// Types into an input field, and presses Enter.
    pub(super) fn submit(&mut self, id: &str, text: &str) {
        self.evaluate(&format!("document.getElementById('{id}').focus()"));
        self.call("Input.insertText", &json!({ "text": text }));
        let enter = json!({ "type": "keyDown", "key": "Enter", "text": "\r" });
        self.call("Input.dispatchKeyEvent", &enter);
    }

    /// Waits until the visible text has this part, and returns all of it.
    pub(super) fn wait_for_text(&mut self, part: &str) -> String {
        wait_for(|| {
            let text = self.evaluate("document.body.innerText").to_string();
            if text.contains(part) { Ok(text) } else { Err(format!("no {part} in {text}")) }
        })
    }
}

impl Drop for BrowserTab {
    fn drop(&mut self) {
        // This closes its pipe first, upon which the browser ends with all its processes.
        self.browser.wait().expect("the browser ends");
    }
}
