// @ts-check
// Translates a controller's English message into Chinese, with its names, numbers and causes.
//
// As in gettext, the English sentence is the key. A code would carry neither the values nor the chain of causes, and
// agents send only text. test_console_chinese.py compares the tables with the Rust source.
//
// In a translation, `{0}` repeats a name or a number, and `{*0}` translates that part in turn. Sentences that are
// joined by a colon or a semicolon need no entry of their own. Of several readings, the most complete one applies.

import { t } from "./text.js";
import { DETAILS } from "./zh-CN-details.js";
import { IMPORTS } from "./zh-CN-imports.js";
import { REFUSALS } from "./zh-CN-refusals.js";
import { FOREIGN, SENTENCES } from "./zh-CN-sentences.js";
import WORDS from "./zh-CN.js";

/**
 * `text` is empty if nothing is known. `lost` counts the English characters that it leaves out.
 * @typedef {{text: string, lost: number}} Reading
 */

/** A message may quote what a user typed. These limits keep the page responsive: its length, and the parts tried. */
const LONGEST = 4_000;
const MOST_PARTS = 500;

/** Anything in quotes, a word, an absolute path, an OIDC user, or an HTTP status. */
const ITEM = /`[^`]*`|"[^"]*"|[^\s,]+|\/[^:;,]+?|oidc:[^()]+\([^()]*\)|\d{3}(?: [A-Z][a-z]+)+/.source;
/** One item or a list. Further items can match in only one way, or a long list would take exponential time. */
const VALUE = `(?:${ITEM})(?:, (?:"[^"]*"\\]?|[^\\s,"]+))*`;
/** What can be told from a sentence without any words around it. */
const IS_NAME = /^[^\s,]+(?:, [^\s,]+)*$/;

/** The labels under which forms show the API's fields. */
const LABELS = new Map(
  Object.entries({
    burst: "Burst",
    cache_bytes: "KV cache (MiB)",
    calls_per_day: "Calls per day",
    concurrent_requests: "Requests at once",
    "constraints.labels": "Only on agents with these labels",
    context_hours: "Hours to keep conversations",
    context_mib: "Storage (MiB)",
    deadline_ms: "Deadline (ms)",
    device: "Device",
    display_name: "Display name",
    draft: "Speculative decoding",
    engine: "Engine",
    engine_options: "Engine options",
    idle_after_s: "Unload when idle for (s)",
    max_batch: "Requests at once",
    max_context: "Context",
    max_replicas: "Under load, up to",
    model: "Model",
    models: "Models",
    name: "Name",
    networks: "Networks",
    nodes: "Servers per replica",
    note: "Note",
    operations: "Operations",
    path: "Path",
    project: "Project",
    quant: "Precision",
    reason: "Reason",
    replicas: "Replicas",
    requests_per_second: "Requests per second",
    roles: "Roles",
    rounding: "Rounding to 4 bits",
    scale_down_after_s: "Drain when unneeded for (s)",
    scale_up_after_s: "Add after waiting for (s)",
    service: "Guard service",
    sites: "Sites",
    split: "GPUs or processes per replica",
    status: "Status",
    threads: "Threads",
    time_zone: "Time zone",
    tokens_per_day: "Tokens per day",
    tokens_per_month: "Tokens per month",
    weight: "Weight",
  }),
);

/** Every sentence of Izar's own. */
export const OWN = { ...SENTENCES, ...REFUSALS, ...IMPORTS, ...DETAILS };

const PATTERNS = Object.entries({ ...OWN, ...FOREIGN }).map(([english, chinese]) => {
  const source = english
    .replace(/[.*+?^$()|[\]\\]/g, "\\$&")
    .replace(/\{\d\}/g, (place) => `(${chinese.includes(place) ? VALUE : ".+?"})`);
  return { words: english.split(/\{\d\}/), pattern: new RegExp(`^${source}$`), chinese };
});

/** @param {string} message @returns {Reading} */
export function translate(message) {
  if (message.length > LONGEST) return unknown(message);
  const reader = new Reader();
  const lines = message.split("\n").map((line) => {
    // An indented line lists a name.
    if (line.startsWith("  ")) return { text: line, lost: 0 };
    const { text, lost } = reader.read(line);
    return { text: text.replace(/[^：]$/, "$&。"), lost };
  });
  return lines[0].text ? combine(lines, (texts) => texts.join("\n")) : unknown(message);
}

class Reader {
  /** @type {Map<string, Reading>} */
  #tried = new Map();

  /** @param {string} english @returns {Reading} */
  read(english) {
    let best = this.#tried.get(english);
    if (best) return best;
    best = unknown(english);
    if (this.#tried.size >= MOST_PARTS) return best;
    this.#tried.set(english, best);
    for (const reading of this.#readings(english)) {
      if (reading.lost < best.lost) best = reading;
      if (best.lost === 0) break;
    }
    this.#tried.set(english, best);
    return best;
  }

  /** @param {string} english @returns {Generator<Reading>} */
  *#readings(english) {
    for (const { words, pattern, chinese } of PATTERNS) {
      const values = words.every((word) => english.includes(word)) && pattern.exec(english)?.slice(1);
      if (!values) continue;
      const parts = values.map((text, i) => {
        if (chinese.includes(`{*${i}}`)) return this.#sentenceOrName(text);
        return chinese.includes(`{${i}}`) ? value(text) : unknown(text);
      });
      // A pattern that only extends or joins sentences, such as ", or ", says nothing without them.
      const ends = /^\{\*(\d)(?:.*\{\*(\d)\}$)?/.exec(chinese)?.slice(1) ?? [];
      if (ends.some((i) => i && !parts[Number(i)].text)) continue;
      yield combine(parts, (texts) => chinese.replace(/\{\*?(\d)\}/g, (_, i) => texts[i]));
    }
    // A state or a role.
    if (Object.hasOwn(WORDS, english)) yield value(t(english));

    for (const { 0: joint, index } of english.matchAll(/[:;] /g)) {
      if (this.#tried.size >= MOST_PARTS) return;
      const before = english.slice(0, index);
      const isSubject = joint === ": " && IS_NAME.test(before);
      const head = isSubject ? subject(before) : this.read(before);
      if (!head.text) continue;
      const tail = this.read(english.slice(index + joint.length));
      if (isSubject && !tail.text) continue;
      // The joint is lost too, so that nothing is gained by cutting an unknown cause into pieces.
      const rest = tail.text ? tail : unknown(english.slice(index));
      yield combine([head, rest], (texts) => texts.join(joint === ": " ? "：" : "；"));
    }
  }

  /** @param {string} english @returns {Reading} */
  #sentenceOrName(english) {
    const reading = this.read(english);
    return !reading.text && IS_NAME.test(english) ? value(english) : reading;
  }
}

/** @param {string} english @returns {Reading} */
const unknown = (english) => ({ text: "", lost: english.length });

/** @param {string} text @returns {Reading} */
const value = (text) => ({ text: text.replace(/^`(.*)`$/, "“$1”"), lost: 0 });

/**
 * What a sentence is about: a field, or a name.
 * @param {string} name
 */
function subject(name) {
  const label = LABELS.get(name.replace(/\[\d+\]$/, ""));
  return value(label ? t(label) : name);
}

/** @param {Reading[]} parts @param {(texts: string[]) => string} join @returns {Reading} */
function combine(parts, join) {
  return {
    text: join(parts.map((part) => part.text || t("see the original message"))),
    lost: parts.reduce((sum, part) => sum + part.lost, 0),
  };
}
