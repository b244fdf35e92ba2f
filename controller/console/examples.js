// @ts-check
// Code that calls a model from curl or Python, and the CA's certificate that it needs over TLS.

import { endpoint } from "./api.js";
import { button, h, patch } from "./dom.js";
import { copyButton, inform, muted, preformatted } from "./parts.js";
import { t } from "./text.js";

/** @typedef {Record<string, string>} Snippets The code, by language. */
/** @typedef {{sha256: string} | null | undefined} Ca */

const CA_FILE = "ca.pem";
const KEY_VARIABLE = "IZAR_KEY";
/** Enough for a model that thinks first. Without a limit, a request reserves the whole context from the quota. */
const MAX_TOKENS = 512;

/**
 * For each kind: the path, the fields beside `model`, the method of OpenAI's client, and what to print.
 * @type {Record<Kind, {path: string, fields: Fields, method?: string, printed: string}>}
 */
const CALLS = {
  chat: {
    path: "/chat/completions",
    fields: { max_tokens: MAX_TOKENS, messages: [{ role: "user", content: "Hello" }] },
    method: "chat.completions.create",
    printed: "response.choices[0].message.content",
  },
  embedding: {
    path: "/embeddings",
    fields: { input: ["Cats sleep a lot."] },
    method: "embeddings.create",
    printed: "response.data[0].embedding",
  },
  rerank: {
    path: "/rerank",
    fields: { query: "Who sleeps?", documents: ["It rains.", "Cats sleep a lot."] },
    printed: 'response["results"]',
  },
  speech: {
    path: "/audio/transcriptions",
    fields: {},
    method: "audio.transcriptions.create",
    printed: "response.text",
  },
};

/** @type {Ca} */
let ca;
/** The reader's last choice, which other examples follow. */
let chosenLanguage = "curl";

/** @param {Ca} offered From the console's settings. */
export function useCa(offered) {
  ca = offered;
}

const isSecure = () => endpoint().startsWith("https:");
const needsCa = () => Boolean(ca) && isSecure();

/** What OpenAI's clients take as their base URL. */
export const baseUrl = () => `${endpoint()}/v1`;

/** The base URL, ready to be copied. */
export const address = () =>
  h(
    "div",
    { class: "address" },
    h("span", { class: "muted" }, t("Base URL")),
    h("code", null, baseUrl()),
    copyButton(baseUrl),
  );

/**
 * Calls a model. Without `secret`, the code reads the key from the environment.
 * @param {Kind} kind @param {string} model @param {string} [secret]
 * @returns {Snippets}
 */
export function modelSnippets(kind, model, secret) {
  const { path, fields, method, printed } = CALLS[kind];
  const body = { model, ...fields };
  const data =
    kind === "speech"
      ? [`--form-string ${quoted(`model=${model}`)}`, "-F file=@speech.wav"]
      : ['-H "Content-Type: application/json"', `-d ${quoted(JSON.stringify(body))}`];

  const entries = Object.entries(body).map(([name, value]) => [name, JSON.stringify(value)]);
  if (kind === "speech") entries.push(["file", 'open("speech.wav", "rb")']);
  // OpenAI's client has no method for reranking.
  const call = method
    ? [`response = client.${method}(`, ...entries.map(([name, value]) => `    ${name}=${value},`), ")"]
    : [
        `response = client.post("${path}", cast_to=object, body={`,
        ...entries.map(([name, value]) => `    "${name}": ${value},`),
        "})",
      ];
  const python = [
    ...pythonHead("from openai import OpenAI  # pip install openai", !secret),
    "client = OpenAI(",
    `    base_url="${baseUrl()}",`,
    `    api_key=${secret ? `"${secret}"` : `os.environ["${KEY_VARIABLE}"]`},`,
    ")",
    ...call,
    `print(${printed})`,
  ];
  return { curl: curl(`/v1${path}`, secret, data), Python: python.join("\n") };
}

/**
 * Shows that a key works, if it has no model to call.
 * @param {string} path @param {string} [secret]
 * @returns {Snippets}
 */
export const readSnippets = (path, secret) => ({ curl: curl(path, secret, []) });

/**
 * Uses a key pair with the signed API.
 * @param {string} accessKey @param {string} secret @param {string | null} model
 * @returns {Snippets}
 */
export function pairSnippets(accessKey, secret, model) {
  const python = [
    ...pythonHead("from izar_client import Client  # pip install ./clients/python", false),
    `client = Client("${accessKey}", "${secret}", "${endpoint()}")`,
    model ? `print(client.chat.complete(model="${model}", prompt="Hello", max_tokens=32))` : "print(client.models())",
  ];
  return { Python: python.join("\n") };
}

/** @param {string} path @param {string | undefined} secret @param {string[]} data */
function curl(path, secret, data) {
  const lines = [
    `curl ${endpoint()}${path}`,
    needsCa() && `--cacert ${CA_FILE}`,
    `-H "Authorization: Bearer ${secret ?? `$${KEY_VARIABLE}`}"`,
    ...data,
  ];
  return lines.filter(Boolean).join(" \\\n  ");
}

/** A model's name can come from a link, and must not become a command. @param {string} text */
const quoted = (text) => `'${text.replaceAll("'", "'\\''")}'`;

/** @param {string} library @param {boolean} readsEnvironment */
const pythonHead = (library, readsEnvironment) => [
  ...(readsEnvironment || needsCa() ? ["import os"] : []),
  library,
  "",
  ...(needsCa() ? [`os.environ["SSL_CERT_FILE"] = "${CA_FILE}"`] : []),
];

/**
 * The code with a switch between its languages, and what it needs.
 * @param {Snippets} snippets
 */
export function examples(snippets) {
  /** @returns {Child[]} */
  function draw() {
    const shown = chosenLanguage in snippets ? chosenLanguage : Object.keys(snippets)[0];
    /** @param {string} language */
    function tab(language) {
      /** @param {{currentTarget: HTMLElement}} event */
      function choose({ currentTarget }) {
        chosenLanguage = language;
        patch(currentTarget.closest("#snippet"), draw());
      }
      return button(language, choose, { "aria-pressed": String(language === shown) });
    }
    return [
      h(
        "div",
        { class: "codebox" },
        h(
          "div",
          { class: "row" },
          h("div", { class: "segments" }, Object.keys(snippets).map(tab)),
          copyButton(() => snippets[shown]),
        ),
        preformatted(snippets[shown]),
      ),
      snippets[shown].includes(KEY_VARIABLE) && muted(t("First set the variable {0} to an API key.", KEY_VARIABLE)),
      certificate(),
    ];
  }
  return h("div", { id: "snippet", class: "stack" }, draw());
}

/** @param {Kind} kind @param {string} model */
export const showExamples = (kind, model) =>
  inform(t("Call {0}", model), [address(), examples(modelSnippets(kind, model))]);

function certificate() {
  if (!isSecure()) return caOffer(t("Clients of the HTTPS port need this certificate of the cluster's CA."));
  return (
    caOffer(t("The cluster has its own CA. Save its certificate in the folder where you run the code.")) ??
    muted(t("If your system does not trust the cluster's CA, first set SSL_CERT_FILE to the CA's certificate file."))
  );
}

/** Lets a fingerprint wrap between its bytes. @param {string} fingerprint */
const breakable = (fingerprint) => (fingerprint.match(/[^:]+:?/g) ?? []).flatMap((byte) => [byte, h("wbr", null)]);

/** The CA's certificate and its fingerprint, if the cluster has its own CA. @param {string} advice */
export function caOffer(advice) {
  if (!ca) return null;
  return h(
    "div",
    { class: "certificate" },
    h(
      "div",
      { class: "row" },
      h("a", { class: "button small", href: `/console/${CA_FILE}`, download: CA_FILE }, t("Download {0}", CA_FILE)),
      muted(advice),
    ),
    muted(t("SHA-256 fingerprint"), " ", h("code", null, ...breakable(ca.sha256))),
  );
}
