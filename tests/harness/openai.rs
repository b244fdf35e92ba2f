//! Reads streams through the real, unmodified `openai` packages of Python and npm, without retries.
//!
//! Each package runs in one process that handles request after request, so that a story waits only
//! once for it to start. Without Node.js only the Python package is tested, which is reported.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::Client;
use crate::prerequisites::{Download, has, packages};
use crate::program::Program;
use crate::python;

/// Both programs print `"ready"` and read requests, one on each line: `endpoints` (if a stream is
/// interrupted, the next endpoint resumes it), `key` and `body`. They print `"begun"` when the
/// first text arrives, and at the end the whole text or the exception.
///
/// Both packages load most of their code with the first request. On a busy machine that takes
/// longer than the streams of a story run, so each reads a canned stream before it is ready.
const PYTHON: &str = r#"
import json, ssl, sys, time, httpx, openai

http = httpx.Client(verify=ssl.create_default_context(cafile=sys.argv[1]))
canned = httpx.Response(200, text='data: {"choices": [{"delta": {"content": "x"}}]}\n\n')
offline = httpx.Client(transport=httpx.MockTransport(lambda _: canned))
warm = openai.OpenAI(api_key="none", http_client=offline)
list(warm.chat.completions.create(model="none", messages=[{"role": "user", "content": "x"}], stream=True))
print('"ready"', flush=True)
for line in sys.stdin:
    asked = json.loads(line)
    text, finish, last, request, raised = "", None, None, None, None
    for endpoint in asked["endpoints"]:
        api = openai.OpenAI(base_url=endpoint + "/v1", api_key=asked["key"], max_retries=0, http_client=http)
        headers = {"Last-Event-ID": last} if last else {}
        raised = None
        try:
            stream = api.chat.completions.create(**asked["body"], extra_headers=headers)
            request = stream.response.headers["x-request-id"]
            for chunk in stream:
                last = getattr(chunk, "event_id", last)
                for choice in chunk.choices:
                    if choice.delta.content:
                        if not text:
                            print('"begun"', flush=True)
                        text += choice.delta.content
                    finish = choice.finish_reason or finish
            break
        except Exception as error:
            raised = f"{type(error).__name__}: {error}"
            time.sleep(0.2)
    print(json.dumps({"text": text, "finish": finish, "request": request, "raised": raised}), flush=True)
"#;

const NODE: &str = r#"
const { OpenAI } = require("openai");
const say = (what) => process.stdout.write(JSON.stringify(what) + "\n");
(async () => {
  const warm = new OpenAI({ apiKey: "none", fetch: () => fetch("data:,data: {}%0A%0A") });
  for await (const _ of await warm.chat.completions.create({ model: "none", messages: [], stream: true }));
  say("ready");
  for await (const line of require("readline").createInterface({ input: process.stdin })) {
    const asked = JSON.parse(line);
    let text = "", finish = null, last = null, request = null, raised = null;
    for (const endpoint of asked.endpoints) {
      const api = new OpenAI({ baseURL: endpoint + "/v1", apiKey: asked.key, maxRetries: 0 });
      const headers = last ? { "Last-Event-ID": last } : {};
      raised = null;
      try {
        const { data, response } = await api.chat.completions.create(asked.body, { headers }).withResponse();
        request = response.headers.get("x-request-id");
        for await (const chunk of data) {
          last = chunk.event_id ?? last;
          for (const choice of chunk.choices) {
            if (choice.delta.content) {
              if (!text) say("begun");
              text += choice.delta.content;
            }
            finish = choice.finish_reason ?? finish;
          }
        }
        break;
      } catch (error) {
        raised = `${error.constructor.name}: ${error.message}`;
        await new Promise((done) => setTimeout(done, 200));
      }
    }
    say({ text, finish, request, raised });
  }
})();
"#;

/// What the package returned to its user.
#[derive(Debug, Clone, Deserialize)]
pub struct Heard {
    pub text: String,
    pub finish: Option<String>,
    /// The response's `x-request-id`.
    pub request: Option<String>,
    /// The exception that ended the stream.
    raised: Option<String>,
}

/// A process that uses one of the packages.
pub struct Reader {
    package: &'static str,
    program: Mutex<Program>,
}

/// Starts a reader for each package that can run here. `ca`: the CA that signed the servers'
/// certificates.
pub fn readers(ca: &Path) -> Vec<Reader> {
    let ca = ca.to_str().expect("our paths are UTF-8");
    let python = Download::Python
        .is_available()
        .then(|| Program::start(python::program(python::interpreter(), PYTHON, &[ca])));
    let node = node_modules().map(|modules| {
        let mut node = Command::new("node");
        node.args(["-e", NODE])
            .env("NODE_PATH", modules)
            .env("NODE_EXTRA_CA_CERTS", ca);
        Program::start(node)
    });
    let programs = [("openai of Python", python), ("openai of npm", node)];
    let ready = |(package, program): (&'static str, Option<Program>)| {
        let mut program = program?;
        assert_eq!(program.line(), r#""ready""#, "{package}");
        Some(Reader {
            package,
            program: Mutex::new(program),
        })
    };
    programs.into_iter().filter_map(ready).collect()
}

impl Reader {
    /// Sends a chat request, and calls `begun` when the first text arrives. If the stream is
    /// interrupted, the next of `clients` resumes it. Panics if the package raises an exception
    /// with the last one.
    pub fn read(&self, clients: &[&Client], body: &Value, begun: impl FnOnce()) -> Heard {
        let heard = self.try_read(clients, body, begun);
        heard.unwrap_or_else(|raised| panic!("{}: {raised}", self.package))
    }

    /// Like [`Reader::read`], but returns the exception, for stories in which the package may fail.
    pub fn try_read(
        &self,
        clients: &[&Client],
        body: &Value,
        begun: impl FnOnce(),
    ) -> Result<Heard, String> {
        let endpoints: Vec<String> = clients
            .iter()
            .map(|client| format!("https://{}", client.address()))
            .collect();
        let mut program = self.program.lock().unwrap_or_else(PoisonError::into_inner);
        program.tell(
            &json!({ "endpoints": endpoints, "key": clients[0].key(), "body": body }).to_string(),
        );
        let mut line = program.line();
        if line == r#""begun""# {
            begun();
            line = program.line();
        }
        let heard: Heard = serde_json::from_str(&line)
            .unwrap_or_else(|error| panic!("{}: {error}: {line}", self.package));
        match &heard.raised {
            Some(raised) => Err(format!("{raised}, after {:?}", heard.text)),
            None => Ok(heard),
        }
    }
}

/// The folder with npm's package, installed on first use; `None` if it cannot be installed.
fn node_modules() -> Option<PathBuf> {
    (has("node") && has("npm") && Download::Npm.is_available())
        .then(|| packages("npm").join("node_modules"))
}
