// Calls the controllers. If one stops answering, the page moves to the next.
//
// The key or token lives in sessionStorage, so it ends with the tab. It is only ever sent in a header.
//
// Read-only mode is enforced here: every call but a GET counts as a change, unless it is made with `get`, `consult`
// or `infer`.

import { reworded } from "./messages.js";
import { t } from "./text.js";

/** How long a controller may take to answer a question, and to commit a change. */
const READ_MS = 4_000;
const WRITE_MS = 15_000;
/** The same for long lists, and for calls that wait for agents or disks. */
export const SLOW_MS = 60_000;
/** The same for a whole file, on a slow network. */
const FILE_MS = 600_000;
/** Streams send something every 15 s. After this time without a byte, the controller is gone. */
const SILENCE_MS = 40_000;
/** How often a call is tried while it exceeds a key's requests per second. */
const ATTEMPTS = 5;

let origins = [location.origin];

/** An answer with an error status. */
export class Refusal extends Error {
  /** `error` is the admin API's text, or the ordinary API's object. */
  constructor(status, error, retryAfter) {
    const { message, original } = reworded({ status, code: error.code, message: error.message ?? error });
    super(message);
    this.original = original;
    this.english = error.message ?? error;
    this.status = status;
    this.retryAfter = retryAfter;
  }
}

export const session = {
  /** It is not stored, so every page load begins read-only. */
  allowsChanges: false,
  /** Called when a controller no longer accepts the key or token of the sign-in. */
  onExpired: () => {},
  get secret() {
    return sessionStorage.secret;
  },
  begin: (secret) => sessionStorage.setItem("secret", secret),
  end() {
    ["secret", "projectSecret", "launch"].forEach((name) => sessionStorage.removeItem(name));
    session.allowsChanges = false;
    session.onExpired = () => {};
  },
  /** The key for the ordinary API, which takes no token of the identity provider. */
  get projectSecret() {
    return sessionStorage.projectSecret ?? (sessionStorage.secret?.startsWith("sk-izar-") ? sessionStorage.secret : "");
  },
  useProjectKey: (secret) => sessionStorage.setItem("projectSecret", secret),
};

/** Throws while the console is read-only. */
export function requireChanges() {
  if (!session.allowsChanges) throw new Error(t("Read-only until you allow changes."));
}

/** The error for a refused call. It ends the session if the call used the sign-in's secret, and that no longer works. */
export function refusal(secret, status, error, retryAfter) {
  if (status === 401 && secret === session.secret) session.onExpired();
  return new Refusal(status, error, retryAfter);
}

/** The current controller. */
export const endpoint = () => origins[0];

/** Returns a pasted key, or throws if no header could carry it. */
export function checkedKey(text) {
  if (!/^[!-~]+$/.test(text.trim())) throw new Error(t("That is not an API key. Paste it again."));
  return text.trim();
}

/** Adds the site's other controllers. A page that came over HTTPS never falls back to plain HTTP. */
export function addControllers(all) {
  origins = [...new Set([...origins, ...all.filter((origin) => origin.startsWith(location.protocol))])];
}

/**
 * Sends a request to the current controller. Throws a Refusal, or whatever `fetch` throws.
 * @param {string} method @param {string} path @param {{body?: Fields | FormData, secret?: string, signal: AbortSignal}} options
 */
export async function send(method, path, { body, secret = session.secret, signal }) {
  const isJson = body && !(body instanceof FormData);
  const response = await fetch(origins[0] + path, {
    method,
    signal,
    cache: "no-store",
    headers: { Authorization: `Bearer ${secret}`, ...(isJson && { "Content-Type": "application/json" }) },
    body: isJson ? JSON.stringify(body) : body,
  });
  if (response.ok) return response;
  const { error } = await response.json().catch(() => ({}));
  // Without our own error, it came from a proxy whose controller is down.
  if (!error) throw new Error(`HTTP ${response.status}`);
  throw refusal(secret, response.status, error, response.headers.get("Retry-After"));
}

/** Reads from the admin API. A question that must not appear in a URL goes into `body`. */
export const get = (path, ms = READ_MS, body) => read(`/admin/v1/${path}`, session.secret, ms, body);

/** A listing of the admin API as this controller knows it, which needs no quorum. */
export const list = async (name) => (await get(`${name}?stale=true`, SLOW_MS))[name];

/** Changes something through the admin API. */
export async function change(method, path, body, ms = WRITE_MS) {
  requireChanges();
  return ordered.change(method, path, body, ms);
}

/** Asks the admin API something that changes nothing, but that only the current controller should work on. */
export const consult = (path, body, ms = WRITE_MS) => write("POST", `/admin/v1/${path}`, body, session.secret, ms);

/** Calls the ordinary API with a project's key. */
export async function call(method, path, body, secret = session.projectSecret) {
  if (method === "GET") return withinRate(() => read(path, secret, WRITE_MS));
  requireChanges();
  return ordered.call(method, path, body, secret);
}

/** For the later steps of a download or an upload that began while changes were allowed. They are not left half done. */
export const ordered = {
  change: (method, path, body, ms) => write(method, `/admin/v1/${path}`, body, session.secret, ms),
  call: (method, path, body, secret) => withinRate(() => write(method, path, body, secret, SLOW_MS)),
};

/** Asks a model or a search, which may take as long as a recording needs. @param {string} path @param {Fields | FormData} body */
export const infer = (path, body) => withinRate(() => write("POST", path, body, session.projectSecret, FILE_MS));

/** Reads a file from the ordinary API. @returns {Promise<Blob>} */
export const download = (path) => withinRate(() => read(path, session.projectSecret, FILE_MS, undefined, "blob"));

/** All pages of a list of the ordinary API. */
export async function everything(path) {
  const rows = [];
  for (let after = ""; ; after = `&after=${rows.at(-1).id}`) {
    const page = await call("GET", `${path}?limit=1000${after}`);
    rows.push(...page.data);
    if (!page.has_more) return rows;
  }
}

/** Repeats a call that was refused for a second. A page needs several calls, and a key may allow only one a second. */
export async function withinRate(attempt) {
  for (let left = ATTEMPTS - 1; ; left--) {
    try {
      return await attempt();
    } catch (error) {
      if (left === 0 || error.status !== 429 || error.retryAfter !== "1") throw error;
      await new Promise((resolve) => setTimeout(resolve, 1_000));
    }
  }
}

/** The lines of a streamed answer. */
export async function* lines(response, controller) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const watchdog = setTimeout(() => controller.abort(new Error(t("No response from {0}.", origins[0]))), SILENCE_MS);
    const { value, done } = await reader.read().finally(() => clearTimeout(watchdog));
    if (done) return;
    const whole = (rest + value).split("\n");
    rest = whole.pop();
    yield* whole;
  }
}

/** Tries each controller once. */
async function read(path, secret, ms, body, form = "json") {
  for (let left = origins.length; left > 0; left--) {
    const [tried] = origins;
    try {
      const response = await send(body ? "POST" : "GET", path, { body, secret, signal: AbortSignal.timeout(ms) });
      return await response[form]();
    } catch (error) {
      if (error instanceof Refusal) throw error;
      if (origins[0] === tried) origins.push(origins.shift());
    }
  }
  throw new Error(t("No controller is responding. Check the network, or run izar status on a controller."));
}

/** It is never repeated at another controller, because it may have taken effect. */
async function write(method, path, body, secret, ms) {
  try {
    const response = await send(method, path, { body, secret, signal: AbortSignal.timeout(ms) });
    return await response.json();
  } catch (error) {
    if (error instanceof Refusal) throw error;
    throw new Error(t("The controller did not respond. Check whether the change took effect, then try again."));
  }
}
